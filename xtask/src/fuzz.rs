//! Fuzzing on this machine: builds the crate `fuzz` with libFuzzer and lets its targets run for a while.
//!
//! Owns the flags of that build. They are those of cargo-fuzz without a sanitizer, so neither it nor a nightly compiler is
//! needed. What is fuzzed is the crate's business.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::workspace::Workspace;
use polyfs_processes::{self as process, Echo};

/// `cargo xtask fuzz`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// A target of harness/fuzz/fuzz_targets [default: each in turn]
    target: Option<String>,
    /// How long each runs
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Targets side by side
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Add to harness/fuzz/corpus what reaches code that nothing there does
    #[arg(long)]
    keep: bool,
}

const BUILD_LIMIT: Duration = Duration::from_secs(30 * 60);
/// For starting, for the last input, and for adding to the corpus.
const SLACK: Duration = Duration::from_secs(5 * 60);
const INPUT_TIMEOUT: &str = "-timeout=20";

/// Counts edges and shows comparisons to libFuzzer.
const FLAGS: &[&str] = &[
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
    "-Ccodegen-units=1",
];

/// Runs what was asked for.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let all = targets(&workspace)?;
    let chosen: Vec<&String> = match &arguments.target {
        Some(name) => all.iter().filter(|target| *target == name).collect(),
        None => all.iter().collect(),
    };
    ensure!(!chosen.is_empty(), "the targets are {}", all.join(", "));
    let fuzzer = Fuzzer::build(&workspace)?;
    let one = |name: &String| {
        fuzzer.run(name, arguments.seconds)?;
        if arguments.keep {
            fuzzer.keep(name)?;
        }
        Ok(())
    };
    side_by_side(&chosen, arguments.jobs, one)
}

/// The built targets. Each of these directories has an entry for every target.
pub(crate) struct Fuzzer {
    binaries: PathBuf,
    corpus: PathBuf,
    /// The inputs that earlier runs added. Those that failed are beside them, as `TARGET.found-*`.
    grown: PathBuf,
}

impl Fuzzer {
    pub(crate) fn build(workspace: &Workspace) -> Result<Self> {
        Ok(Self {
            corpus: folder(workspace)?.join("corpus"),
            grown: workspace.target.join("fuzz/grown"),
            binaries: build(workspace)?,
        })
    }

    /// Replays the inputs on which a target failed before, then fuzzes it.
    pub(crate) fn run(&self, name: &str, seconds: u64) -> Result<()> {
        let (binary, grown) = (self.binaries.join(name), self.grown.join(name));
        std::fs::create_dir_all(&grown)?;
        let prefix = format!("{name}.found-");
        for entry in std::fs::read_dir(&self.grown)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                let mut replay = process::command(&binary);
                replay.arg(INPUT_TIMEOUT).arg(entry.path());
                process::check(&entry.path().display().to_string(), &mut replay, SLACK)?;
            }
        }
        fuzz(&binary, seconds, &[&grown, &self.corpus.join(name)])
    }

    fn keep(&self, name: &str) -> Result<()> {
        let mut merge = process::command(self.binaries.join(name));
        merge.arg("-merge=1");
        merge.args([self.corpus.join(name), self.grown.join(name)]);
        process::check("adding to the corpus", &mut merge, SLACK).map(drop)
    }
}

/// Does something with every target, also after a failure: `jobs` of them at a time.
fn side_by_side(
    targets: &[&String],
    jobs: usize,
    one: impl Fn(&String) -> Result<()> + Sync,
) -> Result<()> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mine = std::iter::from_fn(|| targets.get(next.fetch_add(1, Ordering::Relaxed)));
        let failed = mine.filter_map(|name| one(name).err());
        failed.map(|error| format!("{error:#}")).collect::<Vec<_>>()
    };
    let failed: Vec<String> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(work)).collect();
        let ended = workers.into_iter().map(std::thread::ScopedJoinHandle::join);
        ended
            .flat_map(|failed| failed.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    });
    ensure!(failed.is_empty(), "{}", failed.join("; "));
    Ok(())
}

fn folder(workspace: &Workspace) -> Result<&Path> {
    let package = workspace.package("polyfs-fuzz").context("no fuzz crate")?;
    Ok(package.folder())
}

/// The names of all targets.
pub(crate) fn targets(workspace: &Workspace) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for file in std::fs::read_dir(folder(workspace)?.join("fuzz_targets"))? {
        let path = file?.path();
        let name = path.file_stem().and_then(|name| name.to_str());
        names.extend(name.map(str::to_owned));
    }
    names.sort();
    Ok(names)
}

/// Builds all targets; where their binaries are.
fn build(workspace: &Workspace) -> Result<PathBuf> {
    let mut rustc = process::command("rustc");
    let version = process::check("rustc", rustc.arg("-vV"), BUILD_LIMIT)?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.context("rustc did not say for which machine it builds")?;
    let target = workspace.target.join("fuzz");
    // Named, so that build scripts are built without the flags.
    let mut command = workspace.cargo(&["build", "--locked", "--bins", "--target", host]);
    command.args(["--package", "polyfs-fuzz", "--features", "libfuzzer"]);
    command
        .arg("--config")
        .arg(format!("build.rustflags={FLAGS:?}"));
    command.env("CARGO_TARGET_DIR", &target);
    let built = process::run(&mut command, BUILD_LIMIT, Echo::Show)?;
    ensure!(built.success(), "the build failed");
    Ok(target.join(host).join("debug"))
}

/// One target; the first folder takes what it finds interesting.
fn fuzz(binary: &Path, seconds: u64, corpora: &[&Path]) -> Result<()> {
    let found = corpora[0].with_extension("found-");
    let mut command = process::command(binary);
    command.arg(format!("-max_total_time={seconds}"));
    command.arg(format!("-artifact_prefix={}", found.display()));
    command
        .args([INPUT_TIMEOUT, "-print_final_stats=1"])
        .args(corpora);
    let limit = Duration::from_secs(seconds) + SLACK;
    let name = binary.file_name().unwrap_or_default().display();
    let show = |line: &str| {
        println!("{name}: {line}");
        false
    };
    let held = process::run_until(&mut command, limit, show)?.success();
    ensure!(
        held,
        "{name} failed on an input {}*; fix the cause, and put the input into {}",
        found.display(),
        corpora[corpora.len() - 1].display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use anyhow::bail;

    use super::*;

    #[test]
    fn every_target_has_its_turn_also_after_a_failure() {
        let names: Vec<String> = ["a", "b", "c", "d", "e"].map(String::from).into();
        let targets: Vec<&String> = names.iter().collect();
        let done = Mutex::new(Vec::new());
        let one = |name: &String| {
            done.lock().expect("nobody panics").push(name.clone());
            if name == "b" {
                bail!("b does not hold");
            }
            Ok(())
        };
        let said = side_by_side(&targets, 2, one).expect_err("one failed");
        assert_eq!(said.to_string(), "b does not hold");
        let mut done = done.into_inner().expect("nobody panics");
        done.sort();
        assert_eq!(done, names);
    }
}
