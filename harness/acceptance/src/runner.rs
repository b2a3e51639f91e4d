//! Runs each acceptance test in a worker process, and cleans up after it whatever its result.
//!
//! A hung mount blocks every process that uses it, so only the worker does. At the time limit, the runner kills the worker
//! and the processes that it recorded, and unmounts its mounts.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_processes::metadata::Metadata;
use polyfs_processes::{self as process, Echo, inspect, ledger, orphans};
use polyfs_tooling::workspace::Workspace;
use polyfs_tooling::{docker28, install, jepsen, kubernetes, released};
use serde::Serialize;

use crate::cases::{console, find, scripted, suites, systemd};
use crate::context::{Context, Measurement};
use crate::schedule;
use crate::test_case::{Requires, TestCase};

const RESULT: &str = "result.json";
/// A run's work directory is this prefix and its process ID. It is short because a socket's path is limited to 107 bytes,
/// and the suites create deep ones.
const PREFIX: &str = "pfs-";
/// How the failure of a test that reached its limit begins.
pub(crate) const TIMED_OUT: &str = "timed out after";
/// Marks the output of a worker's commands, which is shown only after a timeout.
const ECHO_PREFIX: &str = "[output] ";
const BUILD_LIMIT: Duration = Duration::from_secs(25 * 60);

/// How tests are run.
#[derive(Clone, Default)]
pub struct Options {
    /// Instead of building polyfs.
    pub binary: Option<PathBuf>,
    /// The previous release, for the upgrade test.
    pub old_binary: Option<PathBuf>,
    /// The mode of each new default volume.
    pub metadata: Metadata,
    /// Where Docker 28 is unpacked, if the test hosts are to run it instead of the installed engine.
    pub docker28: Option<PathBuf>,
    /// Leave work directories.
    pub keep: bool,
    /// Print nothing while running.
    pub quiet: bool,
    /// How many tests run at a time; 0 counts as 1.
    pub jobs: usize,
    /// Stop a test after this time, if its own limit is longer.
    pub limit: Option<Duration>,
}

/// The result of a test, as `--json` prints it.
#[derive(Serialize)]
pub(crate) struct Outcome {
    id: &'static str,
    title: &'static str,
    result: Verdict,
    #[serde(rename = "figure")]
    measurement: Option<Measurement>,
    detail: String,
    seconds: f64,
}

impl Outcome {
    /// Why the test did not pass, unless it did.
    pub(crate) fn failure(&self) -> Option<&str> {
        (self.result != Verdict::Passed).then_some(&self.detail)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Passed,
    Failed,
    Skipped,
}

impl Verdict {
    fn label(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "FAILED",
            Self::Skipped => "skipped",
        }
    }
}

/// `accept-worker`: one test, in this process.
#[derive(clap::Args)]
pub struct WorkerArguments {
    id: String,
    #[arg(long)]
    binary: PathBuf,
    #[arg(long)]
    scratch: PathBuf,
    #[arg(long)]
    old_binary: Option<PathBuf>,
}

/// Runs one test, and writes its measurement to a file in its work directory.
pub fn run_worker(arguments: &WorkerArguments) -> Result<()> {
    let test = find(&arguments.id).context("no such test")?;
    let workspace = Workspace::load()?;
    let context = Context {
        target: workspace.target,
        root: workspace.root,
        binary: arguments.binary.clone(),
        old_binary: arguments.old_binary.clone(),
        scratch: arguments.scratch.clone(),
    };
    process::echo_all(ECHO_PREFIX);
    let measurement = (test.run)(&context)?;
    std::fs::write(
        context.scratch.join(RESULT),
        serde_json::to_string(&measurement)?,
    )?;
    Ok(())
}

/// Runs `tests`; the outcomes are in the same order.
pub(crate) fn run(
    workspace: &Workspace,
    tests: &[&'static TestCase],
    options: &Options,
) -> Result<Vec<Outcome>> {
    let binary = match &options.binary {
        Some(path) => path.canonicalize().context("--binary")?,
        None => build(workspace)?,
    };
    let home = tempdir()?;
    let ids: Vec<&str> = tests.iter().map(|test| test.id).collect();
    let jobs = if schedule::can_isolate() {
        options.jobs
    } else {
        1
    };
    let outcomes = schedule::run(&ids, jobs, |number| {
        let test = tests[number];
        let started = Instant::now();
        let scratch = home.join(number.to_string());
        let (result, measurement, detail) =
            run_or_skip(workspace, test, &binary, &scratch, options);
        let outcome = Outcome {
            id: test.id,
            title: test.title,
            result,
            measurement,
            detail,
            seconds: started.elapsed().as_secs_f64(),
        };
        if !options.quiet {
            println!("{}", describe(&outcome));
        }
        clean(&scratch, options.keep);
        outcome
    });
    if options.keep {
        eprintln!("kept {}", home.display());
    } else {
        let _not_empty = std::fs::remove_dir(&home);
    }
    Ok(outcomes)
}

fn describe(outcome: &Outcome) -> String {
    let measurement = outcome
        .measurement
        .as_ref()
        .map_or("", |measurement| measurement.text.as_str());
    let mut text = format!(
        "{:<16} {:<8} {:>4.0} s  {measurement}{}",
        outcome.id,
        outcome.result.label(),
        outcome.seconds,
        outcome.detail.lines().next().unwrap_or_default()
    );
    if outcome.result == Verdict::Failed {
        for row in outcome.detail.lines().skip(1) {
            text.push_str("\n    ");
            text.push_str(row);
        }
    }
    text
}

/// Prints a row for each test, and the totals.
pub(crate) fn print_table(outcomes: &[Outcome]) {
    println!("\n{:<16} {:<8} measurement", "test", "result");
    for outcome in outcomes {
        let measurement = match &outcome.measurement {
            Some(measurement) => measurement.text.as_str(),
            None => outcome.detail.lines().next().unwrap_or_default(),
        };
        println!(
            "{:<16} {:<8} {measurement}",
            outcome.id,
            outcome.result.label()
        );
    }
    let Counts { passed, failed } = counts(outcomes);
    let result = if failed == 0 { "ok" } else { "FAILED" };
    println!("\naccept result: {result}. {passed} passed; {failed} failed");
}

pub(crate) struct Counts {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
}

/// Skipped tests count as neither. CI skips only those that are [`unsupported`].
pub(crate) fn counts(outcomes: &[Outcome]) -> Counts {
    let count = |verdict| outcomes.iter().filter(|it| it.result == verdict).count();
    Counts {
        passed: count(Verdict::Passed),
        failed: count(Verdict::Failed),
    }
}

/// Whether a missing prerequisite is a failure.
fn in_ci() -> bool {
    std::env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false")
}

fn run_or_skip(
    workspace: &Workspace,
    test: &TestCase,
    binary: &Path,
    scratch: &Path,
    options: &Options,
) -> (Verdict, Option<Measurement>, String) {
    if let Some(reason) = unsupported(test) {
        return (Verdict::Skipped, None, reason.to_owned());
    }
    if let Some(missing) = missing_prerequisite(test) {
        let verdict = if in_ci() {
            Verdict::Failed
        } else {
            Verdict::Skipped
        };
        return (verdict, None, missing);
    }
    match prepare(workspace, test).and_then(|()| spawn_worker(test, binary, scratch, options)) {
        Ok(measurement) => (Verdict::Passed, Some(measurement), String::new()),
        Err(error) => (Verdict::Failed, None, format!("{error:#}")),
    }
}

/// Does what may need a package registry, which a test cannot reach from its network namespace.
fn prepare(workspace: &Workspace, test: &TestCase) -> Result<()> {
    if test.id.starts_with("jepsen-") || test.id.starts_with("gray-") {
        jepsen::build(&workspace.root, &workspace.target)?;
    }
    if test.id == console::CONSOLE.id {
        install::npm_packages(workspace)?;
    }
    if test.id.starts_with("kubernetes-") {
        kubernetes::install(&workspace.root)?;
    }
    if test.id.starts_with("kubernetes-upgrade-") {
        released::binary(workspace, released::LATEST)?;
    }
    if test.id.starts_with("takeover-")
        || test.id == "swarm-defaults"
        || test.id == scripted::DATABASE_FAULTS.id
    {
        install::databases()?;
    }
    if ["boot-units", "closed-packages", systemd::HOSTS.id].contains(&test.id) {
        systemd::install(&workspace.root)?;
    }
    if test.id == "notify-programs" {
        install::watchers()?;
    }
    if test.id == "backup-bench" {
        install::restic()?;
    }
    suites::install(test.id, &workspace.root)
}

/// Why this kind of machine cannot run the test. Unlike a missing package, that is no failure in CI.
pub(crate) fn unsupported(test: &TestCase) -> Option<&'static str> {
    let is_kubernetes = test.id.starts_with("kubernetes-");
    is_kubernetes.then(kubernetes::unsupported)?
}

fn missing_prerequisite(test: &TestCase) -> Option<String> {
    if test.requires == Requires::Mount {
        if !nix::unistd::geteuid().is_root() {
            return Some("needs root".to_owned());
        }
        if !Path::new("/dev/fuse").exists() {
            return Some("needs /dev/fuse".to_owned());
        }
    }
    let packages = install::missing(test.packages);
    if !packages.is_empty() {
        return Some(format!("needs: apt-get install {}", packages.join(" ")));
    }
    None
}

fn spawn_worker(
    test: &TestCase,
    binary: &Path,
    scratch: &Path,
    options: &Options,
) -> Result<Measurement> {
    std::fs::create_dir_all(scratch)?;
    std::fs::set_permissions(scratch, std::fs::Permissions::from_mode(0o755))?;
    // By process id: the file itself may be replaced by a build while tests run.
    let own = format!("/proc/{}/exe", std::process::id());
    let mut command = schedule::command(test.id, &own);
    command
        .args(["accept-worker", test.id])
        .arg("--binary")
        .arg(binary)
        .arg("--scratch")
        .arg(scratch)
        .env(Metadata::VARIABLE, options.metadata.name())
        .env(orphans::MARK, scratch);
    if let Some(root) = &options.docker28 {
        command.env(docker28::VARIABLE, root);
    }
    if let Some(old) = &options.old_binary {
        command.arg("--old-binary").arg(old);
    }
    let limit = test.limit.min(options.limit.unwrap_or(Duration::MAX));
    let finished = process::run(&mut command, limit, Echo::Hide)?;
    match finished.status {
        Some(status) if status.success() => {}
        Some(_) => {
            let own = finished
                .text
                .lines()
                .filter(|line| !line.starts_with(ECHO_PREFIX.trim_end()));
            let text = Vec::from_iter(own).join("\n");
            bail!("{}", text.trim().trim_start_matches("error: "))
        }
        None => bail!("{TIMED_OUT} {} s\n{}", limit.as_secs(), finished.tail()),
    }
    let text = std::fs::read_to_string(scratch.join(RESULT))?;
    Ok(serde_json::from_str(&text)?)
}

/// Kills the test's remaining processes, unmounts its mounts, and removes its work directory.
fn clean(scratch: &Path, keep: bool) {
    ledger::kill_all(scratch);
    orphans::end(scratch);
    for point in inspect::mounts().iter().rev() {
        if point.starts_with(scratch) {
            let mut command = process::command("umount");
            command.arg("-l").arg(point);
            let _checked_below = process::run(&mut command, Duration::from_secs(10), Echo::Hide);
        }
    }
    let still = inspect::mounts()
        .iter()
        .any(|point| point.starts_with(scratch));
    if still {
        eprintln!("{} is still mounted and was left alone", scratch.display());
    } else if !keep {
        let _left_behind = std::fs::remove_dir_all(scratch);
    }
}

/// Builds the release binary.
fn build(workspace: &Workspace) -> Result<PathBuf> {
    let arguments = ["build", "--locked", "--release", "--package", "polyfs-cli"];
    let mut command = workspace.cargo(&arguments);
    process::check("the release build", &mut command, BUILD_LIMIT)?;
    let binary = workspace.target.join("release/polyfs");
    ensure!(binary.is_file(), "{} was not built", binary.display());
    Ok(binary)
}

/// Cleans up after runs that were killed themselves.
fn clean_stale_runs(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_string_lossy();
        let Some(id) = owner.strip_prefix(PREFIX) else {
            continue;
        };
        if id.parse::<u32>().is_err() || Path::new("/proc").join(id).exists() {
            continue;
        }
        for test in std::fs::read_dir(entry.path())
            .into_iter()
            .flatten()
            .flatten()
        {
            clean(&test.path(), false);
        }
        let _not_empty = std::fs::remove_dir(entry.path());
    }
}

/// A work directory on a real disk (not a tmpfs, which lacks O_DIRECT), which any user may enter.
fn tempdir() -> Result<PathBuf> {
    let parent = std::env::var_os("POLYFS_ACCEPT_DIR")
        .map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
        // As /proc/self/mounts spells it: nothing mounted below must be overlooked.
        .canonicalize()
        .context("POLYFS_ACCEPT_DIR")?;
    clean_stale_runs(&parent);
    let path = parent.join(format!("{PREFIX}{}", std::process::id()));
    std::fs::create_dir_all(&path).with_context(|| format!("{}", path.display()))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    Ok(path)
}
