//! Runs each acceptance test in a process of its own, and cleans up after it whatever its result.
//!
//! A mount that hangs can hang whoever touches it, so the line's process touches it and this one only waits: at the
//! line's limit it is killed, then what it had started (by the ids it noted), then what it had mounted.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Serialize;

use super::{Context, Figure, Line, Needs, find, schedule, suites};
use crate::verify::Counts;
use crate::workspace::Workspace;
use crate::{install, jepsen};
use polyfs_processes::metadata::Metadata;
use polyfs_processes::{self as process, Echo, inspect, ledger, orphans};

const RESULT: &str = "result.json";
/// A run's work directory is called this and its process id. Short, as are the names below it: the path of a socket
/// on a mount has room for 107 bytes, and suites make deep ones.
const PREFIX: &str = "pfs-";
/// How the failure of a test that reached its limit begins.
pub(super) const TIMED_OUT: &str = "no end within";
const BUILD_LIMIT: Duration = Duration::from_secs(25 * 60);

/// How lines are run.
#[derive(Clone, Default)]
pub(crate) struct Options {
    /// Instead of building polyfs.
    pub(crate) binary: Option<PathBuf>,
    /// The previous release, for the upgrade test.
    pub(crate) old_binary: Option<PathBuf>,
    /// The mode of each new default volume.
    pub(crate) metadata: Metadata,
    /// Where Docker 28 is unpacked, if the test hosts are to run it instead of the installed engine.
    pub(crate) docker28: Option<PathBuf>,
    /// Leave work directories.
    pub(crate) keep: bool,
    /// Print nothing while running.
    pub(crate) quiet: bool,
    /// How many tests run at a time; 0 counts as 1.
    pub(crate) jobs: usize,
    /// Stop a test after this time, if its own limit is longer.
    pub(crate) limit: Option<Duration>,
}

/// What became of a line.
#[derive(Serialize)]
pub(super) struct Outcome {
    id: &'static str,
    title: &'static str,
    result: Verdict,
    figure: Option<Figure>,
    detail: String,
    seconds: f64,
}

impl Outcome {
    /// Why the test did not pass, unless it did.
    pub(super) fn failure(&self) -> Option<&str> {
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
    fn word(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "FAILED",
            Self::Skipped => "skipped",
        }
    }
}

/// `accept-line`: one line, in this process.
#[derive(clap::Args)]
pub(crate) struct LineArguments {
    id: String,
    #[arg(long)]
    binary: PathBuf,
    #[arg(long)]
    scratch: PathBuf,
    #[arg(long)]
    old_binary: Option<PathBuf>,
}

/// Carries out one line; its figure goes to a file in its work directory.
pub(crate) fn run_line(arguments: &LineArguments) -> Result<()> {
    let line = find(&arguments.id).context("no such line")?;
    let workspace = Workspace::load()?;
    let context = Context {
        target: workspace.target,
        root: workspace.root,
        binary: arguments.binary.clone(),
        old_binary: arguments.old_binary.clone(),
        scratch: arguments.scratch.clone(),
    };
    let figure = (line.run)(&context)?;
    std::fs::write(
        context.scratch.join(RESULT),
        serde_json::to_string(&figure)?,
    )?;
    Ok(())
}

/// Runs `lines`; the outcomes are in the same order.
pub(super) fn run(
    workspace: &Workspace,
    lines: &[&'static Line],
    options: &Options,
) -> Result<Vec<Outcome>> {
    let binary = match &options.binary {
        Some(path) => path.canonicalize().context("--binary")?,
        None => build(workspace)?,
    };
    let home = tempdir()?;
    let ids: Vec<&str> = lines.iter().map(|line| line.id).collect();
    let jobs = if schedule::can_isolate() {
        options.jobs
    } else {
        1
    };
    let outcomes = schedule::run(&ids, jobs, |number| {
        let line = lines[number];
        let started = Instant::now();
        let scratch = home.join(number.to_string());
        let (result, figure, detail) = judge(workspace, line, &binary, &scratch, options);
        let outcome = Outcome {
            id: line.id,
            title: line.title,
            result,
            figure,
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
    let figure = outcome
        .figure
        .as_ref()
        .map_or("", |figure| figure.text.as_str());
    let mut text = format!(
        "{:<16} {:<8} {:>4.0} s  {figure}{}",
        outcome.id,
        outcome.result.word(),
        outcome.seconds,
        outcome.detail.lines().next().unwrap_or_default()
    );
    if outcome.result == Verdict::Failed {
        for line in outcome.detail.lines().skip(1) {
            text.push_str("\n    ");
            text.push_str(line);
        }
    }
    text
}

/// What line, result and figure, one row each.
pub(super) fn print_table(outcomes: &[Outcome]) {
    println!("\n{:<16} {:<8} figure", "line", "result");
    for outcome in outcomes {
        let figure = match &outcome.figure {
            Some(figure) => figure.text.as_str(),
            None => outcome.detail.lines().next().unwrap_or_default(),
        };
        println!("{:<16} {:<8} {figure}", outcome.id, outcome.result.word());
    }
    let Counts { passed, failed } = counts(outcomes);
    let result = if failed == 0 { "ok" } else { "FAILED" };
    println!("\naccept result: {result}. {passed} passed; {failed} failed");
}

/// Skipped tests count as neither. CI skips only those that are [`unsupported`].
pub(super) fn counts(outcomes: &[Outcome]) -> Counts {
    let count = |verdict| {
        let same = outcomes.iter().filter(|outcome| outcome.result == verdict);
        u64::try_from(same.count()).unwrap_or(u64::MAX)
    };
    Counts {
        passed: count(Verdict::Passed),
        failed: count(Verdict::Failed),
    }
}

/// Whether a missing condition is a failure.
fn in_ci() -> bool {
    std::env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false")
}

fn judge(
    workspace: &Workspace,
    line: &Line,
    binary: &Path,
    scratch: &Path,
    options: &Options,
) -> (Verdict, Option<Figure>, String) {
    if let Some(reason) = unsupported(line) {
        return (Verdict::Skipped, None, reason.to_owned());
    }
    if let Some(missing) = unmet(line) {
        let verdict = if in_ci() {
            Verdict::Failed
        } else {
            Verdict::Skipped
        };
        return (verdict, None, missing);
    }
    match prepare(workspace, line).and_then(|()| attempt(line, binary, scratch, options)) {
        Ok(figure) => (Verdict::Passed, Some(figure), String::new()),
        Err(error) => (Verdict::Failed, None, format!("{error:#}")),
    }
}

/// Does what may need a package registry, which a test cannot reach from its network namespace.
fn prepare(workspace: &Workspace, line: &Line) -> Result<()> {
    if line.id.starts_with("jepsen-") {
        jepsen::build(&workspace.root, &workspace.target)?;
    }
    if line.id == super::console::CONSOLE.id {
        install::npm_packages(workspace)?;
    }
    if line.id.starts_with("kubernetes-") {
        crate::kubernetes::install(&workspace.root)?;
    }
    suites::install(line.id, &workspace.root)
}

/// Why this kind of machine cannot run the test. Unlike a missing package, that is no failure in CI.
pub(super) fn unsupported(line: &Line) -> Option<&'static str> {
    let is_kubernetes = line.id.starts_with("kubernetes-");
    is_kubernetes.then(crate::kubernetes::unsupported)?
}

fn unmet(line: &Line) -> Option<String> {
    if line.needs == Needs::Mount {
        if !nix::unistd::geteuid().is_root() {
            return Some("needs root".to_owned());
        }
        if !Path::new("/dev/fuse").exists() {
            return Some("needs /dev/fuse".to_owned());
        }
    }
    let packages = install::missing(line.packages);
    if !packages.is_empty() {
        return Some(format!("needs: apt-get install {}", packages.join(" ")));
    }
    None
}

fn attempt(line: &Line, binary: &Path, scratch: &Path, options: &Options) -> Result<Figure> {
    std::fs::create_dir_all(scratch)?;
    std::fs::set_permissions(scratch, std::fs::Permissions::from_mode(0o755))?;
    // By process id: the file itself may be replaced by a build while lines run.
    let own = format!("/proc/{}/exe", std::process::id());
    let mut command = schedule::command(line.id, &own);
    command
        .args(["accept-line", line.id])
        .arg("--binary")
        .arg(binary)
        .arg("--scratch")
        .arg(scratch)
        .env(Metadata::VARIABLE, options.metadata.name())
        .env(orphans::MARK, scratch);
    if let Some(root) = &options.docker28 {
        command.env(crate::docker28::VARIABLE, root);
    }
    if let Some(old) = &options.old_binary {
        command.arg("--old-binary").arg(old);
    }
    let limit = line.limit.min(options.limit.unwrap_or(Duration::MAX));
    let finished = process::run(&mut command, limit, Echo::Hide)?;
    match finished.status {
        Some(status) if status.success() => {}
        Some(_) => bail!("{}", finished.text.trim().trim_start_matches("error: ")),
        None => bail!("{TIMED_OUT} {} s\n{}", limit.as_secs(), finished.tail()),
    }
    let text = std::fs::read_to_string(scratch.join(RESULT))?;
    Ok(serde_json::from_str(&text)?)
}

/// Ends what the line left running, unmounts what it left mounted, removes its work directory.
fn clean(scratch: &Path, keep: bool) {
    ledger::kill_all(scratch);
    orphans::end(scratch);
    for point in inspect::mounts().iter().rev() {
        if point.starts_with(scratch) {
            let mut command = process::command("umount");
            command.arg("-l").arg(point);
            let _said_below = process::run(&mut command, Duration::from_secs(10), Echo::Hide);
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
fn sweep(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_string_lossy();
        let Some(id) = owner.strip_prefix(PREFIX) else {
            continue;
        };
        if id.parse::<u32>().is_err() || Path::new("/proc").join(id).exists() {
            continue;
        }
        for line in std::fs::read_dir(entry.path())
            .into_iter()
            .flatten()
            .flatten()
        {
            clean(&line.path(), false);
        }
        let _not_empty = std::fs::remove_dir(entry.path());
    }
}

/// A work directory on a real disk (not a tmpfs, which knows no O_DIRECT), which any user may enter.
fn tempdir() -> Result<PathBuf> {
    let parent = std::env::var_os("POLYFS_ACCEPT_DIR")
        .map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
        // As /proc/self/mounts spells it: nothing mounted below must be overlooked.
        .canonicalize()
        .context("POLYFS_ACCEPT_DIR")?;
    sweep(&parent);
    let path = parent.join(format!("{PREFIX}{}", std::process::id()));
    std::fs::create_dir_all(&path).with_context(|| format!("{}", path.display()))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    Ok(path)
}
