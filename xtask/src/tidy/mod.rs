//! The rules of style that no compiler checks: who may depend on whom, what may be named where, how long things are.
//!
//! Owns the list of checks and how a finding is shown: the file and line, what is wrong, what to do.
//! `xtask/tidy-exceptions.toml` lists what is known and why; an exception that is no longer needed is a finding too,
//! so that the list only shrinks.

mod crates;
mod cycles;
mod dependencies;
mod exceptions;
mod names;
mod schema;
mod shared_build;
mod source;
mod targets;

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::workspace::Workspace;
use exceptions::Exceptions;

/// One thing to mend.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    /// Relative to the workspace's root.
    pub(crate) file: String,
    /// From 1.
    pub(crate) line: usize,
    /// What is wrong and what to do.
    pub(crate) text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file, self.line, self.text)
    }
}

/// A Rust file of the workspace, as every check sees it.
pub(crate) struct Source {
    /// Relative to the workspace's root, with forward slashes.
    pub(crate) path: String,
    /// Its text.
    pub(crate) text: String,
    /// Parsed.
    pub(crate) syntax: syn::File,
}

impl Source {
    /// Parses a file's text.
    pub(crate) fn parse(path: String, text: String) -> Result<Self> {
        let syntax = syn::parse_file(&text).with_context(|| path.clone())?;
        Ok(Self { path, text, syntax })
    }

    /// The folder of the crate it belongs to: `core/schema` of `core/schema/src/lib.rs`.
    pub(crate) fn package(&self) -> &str {
        let folders = [
            "/src/",
            "/tests/",
            "/benches/",
            "/examples/",
            "/fuzz_targets/",
        ];
        let end = folders.iter().filter_map(|it| self.path.find(it)).min();
        &self.path[..end.unwrap_or_default()]
    }

    /// The top-level folder: `core` of `core/schema/src/lib.rs`.
    pub(crate) fn top_folder(&self) -> &str {
        self.path.split('/').next().unwrap_or_default()
    }

    /// Whether all of it is test code, or a benchmark: cargo builds neither into a library.
    pub(crate) fn is_test(&self) -> bool {
        let benchmarks = format!("{}/benches/", self.package());
        self.path.ends_with("tests.rs")
            || self.path.split('/').skip(1).any(|it| it.ends_with("tests"))
            || self.path.starts_with(&benchmarks)
    }

    /// A finding at a line of it.
    pub(crate) fn at(&self, line: usize, text: impl Into<String>) -> Finding {
        Finding {
            file: self.path.clone(),
            line,
            text: text.into(),
        }
    }
}

/// `cargo xtask tidy`.
pub(crate) fn run() -> Result<()> {
    check(&Workspace::load()?)?;
    println!("tidy: ok");
    Ok(())
}

/// Prints every finding; an error when there is one.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut exceptions = Exceptions::load(&workspace.root)?;
    let mut findings = dependencies::check(workspace);
    shared_build::check(workspace, &mut findings)?;
    let sources = sources(workspace)?;
    crates::check(&sources, &mut findings);
    cycles::check(&sources, &mut exceptions, &mut findings);
    for source in &sources {
        schema::check(source, &mut findings);
        names::check(source, &mut findings);
        targets::check(workspace, source, &mut findings);
        source::check(source, &mut findings);
    }
    exceptions.report_unused(&mut findings);
    for finding in &findings {
        println!("{finding}");
    }
    if !findings.is_empty() {
        bail!("{} findings", findings.len());
    }
    Ok(())
}

/// Every Rust file that git knows or would add.
fn sources(workspace: &Workspace) -> Result<Vec<Source>> {
    let listing = workspace.git(&[
        "ls-files",
        "--cached",
        "--others",
        "--exclude-standard",
        "--",
        "*.rs",
    ])?;
    let mut paths: Vec<&str> = listing.lines().collect();
    paths.sort_unstable();
    paths.dedup();
    let mut sources = Vec::new();
    for path in paths {
        let file: PathBuf = workspace.root.join(Path::new(path));
        // A file that was deleted but not yet committed is still listed.
        if file.is_file() {
            let text = std::fs::read_to_string(&file).with_context(|| path.to_owned())?;
            sources.push(Source::parse(path.to_owned(), text)?);
        }
    }
    Ok(sources)
}
