//! The part that runs the quick generic tests of an installed xfstests, each on a new cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::cluster::Cluster;
use polyfs_processes::{self as process, Echo, mount};

use super::setup::Setup;
use super::suite::{Outcome, Suite};

/// Where xfstests installs itself.
const DIRECTORY: &str = "/var/lib/xfstests";
const TEST_LIMIT: Duration = Duration::from_mins(30);
const COMMAND_LIMIT: Duration = Duration::from_secs(30);
/// Each line names a test that must fail, and the reason.
const EXPECTED_FAILURES: &str = include_str!("xfstests-failures.txt");

/// Lists the tests. No package registry has them.
pub(super) fn installed_tests() -> Result<Vec<String>> {
    let list = std::fs::read_to_string(Path::new(DIRECTORY).join("tests/generic/group.list"));
    let list = list.with_context(|| format!("xfstests is not installed in {DIRECTORY}"))?;
    Ok(quick_tests(&list))
}

/// Each line has a test's number and its groups. Dangerous tests may crash the kernel.
fn quick_tests(list: &str) -> Vec<String> {
    let lines = list
        .lines()
        .filter(|it| !it.starts_with('#') && !it.contains("dangerous"));
    let tests = lines.filter_map(|it| it.split_once(' '));
    let quick = tests.filter(|(_, groups)| groups.split(' ').any(|it| it == "quick"));
    quick.map(|(test, _)| format!("generic/{test}")).collect()
}

pub(super) fn open(setup: Setup<'_>) -> Result<Suite<'_>> {
    let replay = move |test: &str| {
        format!(
            "cargo xtask nightly xfstests --only {test}{}",
            setup.binary_flag()
        )
    };
    Ok(Suite::new("tests", installed_tests()?, replay, move || {
        ensure!(nix::unistd::geteuid().is_root(), "xfstests needs root");
        let binary = setup.binary()?;
        Ok(move |test: &str, left: Duration| {
            let outcome = run(setup, &binary, test, left);
            Ok(judge(
                test,
                outcome.unwrap_or_else(|error| Err(error).into()),
            ))
        })
    }))
}

fn run(setup: Setup<'_>, binary: &Path, test: &str, left: Duration) -> Result<Outcome> {
    // Tests switch to other users, who must reach the mounts.
    let mut builder = tempfile::Builder::new();
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o755));
    let work = builder.tempdir_in("/var/tmp")?;
    let cluster = Cluster::start(binary, &work.path().join("cluster"), 1)?;
    let volumes = ["test", "scratch"];
    for volume in volumes {
        cluster.ask(&["volume", "create", volume], COMMAND_LIMIT)?;
    }
    let (_, port) = cluster.waypoint.rsplit_once(':').context("no port")?;
    let mut command = process::command("bash");
    command.arg(setup.workspace.root.join("xtask/src/nightly/xfstests.sh"));
    command
        .arg(DIRECTORY)
        .arg(binary)
        .arg(port)
        .arg(work.path())
        .arg(test);
    let finished = process::run(&mut command, left.min(TEST_LIMIT), Echo::Hide);
    for volume in volumes {
        mount::unmount(&work.path().join(volume));
    }
    let finished = finished?;
    let excuse = std::fs::read_to_string(work.path().join(format!("results/{test}.notrun")));
    Ok(match (finished.status, excuse) {
        (None, _) if left < TEST_LIMIT => Outcome::Interrupted,
        _ if !finished.success() => Outcome::Failed(finished.tail()),
        (_, Ok(excuse)) => Outcome::Skipped(excuse.trim().to_owned()),
        (_, Err(_)) => cluster.fsck().into(),
    })
}

/// An expected failure passes, and the list must not outlive its reasons.
fn judge(test: &str, outcome: Outcome) -> Outcome {
    let mut lines = EXPECTED_FAILURES.lines();
    if !lines.any(|it| it.split(' ').next() == Some(test)) {
        return outcome;
    }
    match outcome {
        Outcome::Failed(text) if text.contains(&format!("Failures: {test}")) => Outcome::passed(1),
        Outcome::Passed { .. } => Outcome::Failed("it passes, but is listed as failing".into()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_quick_and_harmless_tests_are_listed() {
        let list = "# auto quick\n\n001 rw auto quick\n002 auto\n003 quick dangerous_fuzzers\n";
        assert_eq!(quick_tests(list), ["generic/001"]);
    }

    #[test]
    fn a_listed_test_must_run_and_fail() {
        let passes = |test, outcome| matches!(judge(test, outcome), Outcome::Passed { .. });
        let failure = |test| Outcome::Failed(format!("Ran: {test}\nFailures: {test}\n"));
        assert!(passes("generic/003", failure("generic/003")));
        assert!(!passes(
            "generic/003",
            Outcome::Failed("could not mount".into())
        ));
        assert!(!passes("generic/003", Outcome::passed(1)));
        assert!(!passes("generic/001", failure("generic/001")));
    }
}
