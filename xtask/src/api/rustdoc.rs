//! Runs rustdoc for its JSON output, on the working tree and on releases.
//!
//! All trees share one target directory, so third-party crates are checked once. A release's output is cached.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::{self as process, Echo};
use rustdoc_types::{Crate, FORMAT_VERSION};
use serde::Deserialize;

use super::index::{Api, Features};
use crate::workspace::Workspace;
use crate::{install, released};

/// Makes rustdoc write JSON. The flags are unstable, and need `RUSTC_BOOTSTRAP=1`.
pub(super) const FLAGS: [&str; 4] = [
    "-Zunstable-options",
    "--output-format=json",
    "--document-hidden-items",
    "--cap-lints=allow",
];
/// Gives every tree the same profile, so that they share their dependencies.
const PROFILE: [&str; 7] = [
    "profile.dev.codegen-units=16",
    r#"profile.dev.lto="off""#,
    r#"profile.dev.package."*".debug-assertions=false"#,
    "profile.dev.opt-level=0",
    "profile.dev.debug=false",
    r#"profile.dev.package."*".opt-level=0"#,
    r#"profile.dev.package."*".debug=false"#,
];
/// Features that only add binaries, and are expensive to build.
const SKIPPED_FEATURES: &[&str] = &["libfuzzer"];
const METADATA: &str = "cargo-metadata.json";
const LIMIT: Duration = Duration::from_secs(4 * 3600);

/// The output of `cargo metadata`, as far as it describes the API.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    features: BTreeMap<String, Vec<String>>,
    targets: Vec<Target>,
    /// The manifest's `[package.metadata]`, or null.
    metadata: serde_json::Value,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

impl Metadata {
    fn read(directory: &Path) -> Result<Self> {
        Ok(serde_json::from_slice(&fs::read(
            directory.join(METADATA),
        )?)?)
    }

    /// Each package that has a library, and the name of that library's description.
    fn libraries(&self) -> impl Iterator<Item = (&Package, String)> {
        self.packages.iter().filter_map(|package| {
            let mut targets = package.targets.iter();
            let library = targets.find(|it| it.kind.iter().any(|kind| kind == "lib"))?;
            Some((package, format!("{}.json", library.name)))
        })
    }

    fn features(&self) -> Features {
        let names = |package: &Package| package.features.keys().cloned().collect();
        let libraries = self.libraries().map(|(it, _)| (it.name.clone(), names(it)));
        libraries.collect()
    }
}

/// Exclusive use of the cache.
pub(super) struct Rustdoc {
    home: PathBuf,
    /// The output of this compiler version. The paths of the standard library's items depend on it.
    output: PathBuf,
    _lock: File,
}

impl Rustdoc {
    pub(super) fn open() -> Result<Self> {
        let home = std::path::absolute(install::cache().join("api"))?;
        fs::create_dir_all(home.join("wrappers"))?;
        let lock = File::create(home.join("lock"))?;
        lock.lock()?;
        let version = process::check("rustc", process::command("rustc").arg("-V"), LIMIT)?;
        let version = version.split(' ').nth(1).context("rustc has no version")?;
        Ok(Self {
            output: home.join(version),
            home,
            _lock: lock,
        })
    }

    pub(super) fn working_tree(&self, workspace: &Workspace) -> Result<Api> {
        let mut hasher = DefaultHasher::new();
        workspace.root.hash(&mut hasher);
        let name = format!("tree-{:016x}", hasher.finish());
        self.document(&workspace.root, &name)?;
        load(&self.output.join(name))
    }

    pub(super) fn release(&self, workspace: &Workspace, commit: &str) -> Result<Api> {
        if !self.output.join(commit).is_dir() {
            let source = self.home.join("source");
            released::check_out(workspace, commit, &source)?;
            self.document(&source, commit)?;
            fs::remove_dir_all(source)?;
        }
        load(&self.output.join(commit))
    }

    /// Describes the libraries of the workspace at `root` in the output directory `name`, which appears atomically.
    fn document(&self, root: &Path, name: &str) -> Result<()> {
        let (partial, complete) = (self.output.join("partial"), self.output.join(name));
        let target = self.home.join("target");
        for stale in [&partial, &complete, &target.join("doc")] {
            if stale.exists() {
                fs::remove_dir_all(stale)?;
            }
        }
        fs::create_dir_all(&partial)?;
        let mut command = process::command("cargo");
        command.args(["metadata", "--no-deps", "--format-version", "1"]);
        let output = command.current_dir(root).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cargo metadata failed: {errors}");
        fs::write(partial.join(METADATA), output.stdout)?;
        let metadata = Metadata::read(&partial)?;

        let mut command = process::command("cargo");
        command.args(["doc", "--locked", "--workspace", "--lib", "--no-deps"]);
        for (package, features) in metadata.features() {
            let wanted = |feature: &&String| !SKIPPED_FEATURES.contains(&feature.as_str());
            for feature in features.iter().filter(wanted) {
                command.arg(format!("--features={package}/{feature}"));
            }
        }
        // Unlike RUSTDOCFLAGS, this adds to the flags in .cargo/config.toml.
        let flags = format!("build.rustdocflags={FLAGS:?}");
        for setting in PROFILE.into_iter().chain([flags.as_str()]) {
            command.args(["--config", setting]);
        }
        command
            .current_dir(root)
            .env("CARGO_INCREMENTAL", "0")
            .env("CARGO_TARGET_DIR", &target)
            .env("RUSTC_BOOTSTRAP", "1")
            .env("RUSTC_WORKSPACE_WRAPPER", self.wrapper(name)?);
        let finished = process::run(&mut command, LIMIT, Echo::Show)?;
        ensure!(finished.success(), "rustdoc failed in {}", root.display());
        for (_, file) in metadata.libraries() {
            fs::rename(target.join("doc").join(&file), partial.join(&file))
                .with_context(|| format!("rustdoc did not write {file}"))?;
        }
        Ok(fs::rename(partial, complete)?)
    }

    /// A compiler wrapper that changes nothing. Cargo keeps the workspace's artifacts apart for each wrapper's path;
    /// otherwise it would take one tree's crates for another's, if their sources were older.
    fn wrapper(&self, name: &str) -> Result<PathBuf> {
        let path = self.home.join("wrappers").join(name);
        if !path.exists() {
            fs::write(&path, "#!/bin/sh\nexec \"$@\"\n")?;
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        Ok(path)
    }
}

fn load(directory: &Path) -> Result<Api> {
    let metadata = Metadata::read(directory)?;
    let files = metadata.libraries().map(|(_, file)| directory.join(file));
    let crates = files.map(|file| read_crate(&file)).collect::<Result<_>>()?;
    let mut api = Api::new(crates, metadata.features());
    // Each commit's own manifest decides, so a released package cannot become internal.
    for package in &metadata.packages {
        if package.metadata["internal"] == true {
            api.exclude(&package.name);
        }
    }
    Ok(api)
}

/// The version of the format of a crate's description.
pub(super) fn format_version(json: &[u8]) -> Result<u32> {
    #[derive(Deserialize)]
    struct Header {
        format_version: u32,
    }
    Ok(serde_json::from_slice::<Header>(json)?.format_version)
}

pub(super) fn read_crate(file: &Path) -> Result<Crate> {
    let json = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let parsed = serde_json::from_slice::<Crate>(&json);
    let version = match &parsed {
        Ok(description) => description.format_version,
        Err(_) => format_version(&json)?,
    };
    ensure!(
        version == FORMAT_VERSION,
        "rustdoc wrote format {version} instead of {FORMAT_VERSION}; use Rust {}, or update rustdoc-types",
        env!("CARGO_PKG_RUST_VERSION")
    );
    parsed.with_context(|| format!("cannot parse {}", file.display()))
}
