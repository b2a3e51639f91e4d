//! Acceptance tests that run independent test suites on a mount of three nodes.
//!
//! Each suite has an `install.sh` and a `run.sh MOUNTPOINT OUTDIR` in `xtask/suites/`. What it must reach is a constant here.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_tooling::install;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase, up};
use polyfs_processes as process;

/// One suite, and what it must reach.
struct Suite {
    /// The ID of its acceptance test.
    id: &'static str,
    /// Its directory in `xtask/suites/`.
    name: &'static str,
    /// How many cases must run rather than be skipped.
    cases_min: u32,
    /// The only failures allowed: the first words of their lines in `failed.txt`.
    known_failures: &'static [&'static str],
    limit: Duration,
}

const FSX_SUITE: Suite = Suite {
    id: "suite-fsx",
    name: "fsx",
    cases_min: 14,
    known_failures: &[],
    limit: Duration::from_secs(10 * 60),
};
const PJDFSTEST_SUITE: Suite = Suite {
    id: "suite-pjdfstest",
    name: "pjdfstest",
    cases_min: 384,
    // Below a long mount point their socket paths exceed the 107 bytes of unix(7), on any filesystem.
    known_failures: &[
        "rename::eexist_enotempty_to_non_empty::socket",
        "unlink::update_mtime_ctime_success_folder::socket",
    ],
    limit: Duration::from_secs(10 * 60),
};
const APPS_SUITE: Suite = Suite {
    id: "suite-apps",
    name: "apps",
    cases_min: 7,
    // CPython's tests of symbolic link loops exceed the suite's time limit (docs/reference/semantics.md).
    known_failures: &["python rc=124"],
    limit: Duration::from_secs(12 * 60),
};
/// Processes of their own, as everybody runs it.
const NODES: usize = 3;
const INSTALL_LIMIT: Duration = Duration::from_secs(10 * 60);
/// Includes the cluster's start and stop.
const TEST_LIMIT: Duration = Duration::from_secs(25 * 60);

/// fsx.
pub(super) const FSX: TestCase = TestCase {
    id: FSX_SUITE.id,
    title: "fsx: random reads, writes, mappings, truncations and holes against a copy",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: TEST_LIMIT,
    run: |context| suite(context, &FSX_SUITE),
};

/// pjdfstest.
pub(super) const PJDFSTEST: TestCase = TestCase {
    id: PJDFSTEST_SUITE.id,
    title: "pjdfstest: POSIX semantics, case by case",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: TEST_LIMIT,
    run: |context| suite(context, &PJDFSTEST_SUITE),
};

/// Programs people run.
pub(super) const APPS: TestCase = TestCase {
    id: APPS_SUITE.id,
    title: "git, tar, rsync, SQLite, RocksDB, PostgreSQL, make and Python's own file tests",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: TEST_LIMIT,
    run: |context| suite(context, &APPS_SUITE),
};

impl Suite {
    fn of(id: &str) -> Option<&'static Self> {
        [&FSX_SUITE, &PJDFSTEST_SUITE, &APPS_SUITE]
            .into_iter()
            .find(|suite| suite.id == id)
    }

    fn run(
        &self,
        root: &Path,
        script: &str,
        arguments: &[&Path],
        limit: Duration,
    ) -> Result<String> {
        let mut command = process::command("bash");
        command
            .arg(root.join("xtask/suites").join(self.name).join(script))
            .args(arguments)
            .env("POLYFS_SUITES_DIR", install::cache().join("suites"))
            // What a suite builds has nothing to do with our flags and target directory.
            .env_remove("CARGO_TARGET_DIR")
            .env("RUNLEVEL", "1")
            .current_dir("/");
        process::check(&format!("{}/{script}", self.name), &mut command, limit)
    }

    /// Passes if enough cases ran and each failed one is a known failure. `failures` has one line per case, name first.
    fn check(&self, passed: u32, failed: u32, failures: &str) -> Result<()> {
        let is_known = |line: &&str| {
            let mut rests = self
                .known_failures
                .iter()
                .filter_map(|known| line.strip_prefix(known));
            rests.any(|rest| rest.is_empty() || rest.starts_with(' '))
        };
        let known = failures.lines().filter(is_known);
        ensure!(
            u32::try_from(known.count())? == failed,
            "{failed} cases failed, and only {:?} may:\n{failures}",
            self.known_failures
        );
        let (ran, least) = (passed + failed, self.cases_min);
        ensure!(ran >= least, "only {ran} of {least} cases ran");
        Ok(())
    }
}

/// Installs the suite that the test `id` runs, if it runs one.
pub(crate) fn install(id: &str, root: &Path) -> Result<()> {
    Suite::of(id).map_or(Ok(()), |suite| {
        suite.run(root, "install.sh", &[], INSTALL_LIMIT).map(drop)
    })
}

fn suite(context: &Context, suite: &Suite) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    let mount = cluster.mount("m")?;
    let results = context.directory("results")?;
    let output = suite.run(
        &context.root,
        "run.sh",
        &[&mount.point, &results],
        suite.limit,
    )?;
    let (passed, failed, skipped) = totals(&output).with_context(|| {
        format!(
            "its last line counts nothing:\n{}",
            process::tail(&output, 10)
        )
    })?;
    let failures = std::fs::read_to_string(results.join("failed.txt")).unwrap_or_default();
    suite.check(passed, failed, &failures)?;
    mount.stop()?;
    cluster.fsck()?;
    let names: Vec<&str> = failures
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .take(4)
        .collect();
    let more = format!("{failed} failed, {skipped} skipped {}", names.join(" "));
    Ok(Measurement::new(f64::from(passed), "passed", more.trim()))
}

/// Reads the last `passed N failed M skipped K`.
fn totals(output: &str) -> Option<(u32, u32, u32)> {
    let line = output.lines().rfind(|line| line.starts_with("passed "))?;
    let words: Vec<&str> = line.split_whitespace().collect();
    match words.as_slice() {
        ["passed", passed, "failed", failed, "skipped", skipped] => Some((
            passed.parse().ok()?,
            failed.parse().ok()?,
            skipped.parse().ok()?,
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_named_case_may_fail() {
        assert!(APPS_SUITE.check(7, 0, "").is_ok());
        assert!(APPS_SUITE.check(6, 1, "python rc=124\n").is_ok());
        assert!(APPS_SUITE.check(6, 1, "sqlite rc=124\n").is_err());
        assert!(APPS_SUITE.check(6, 1, "python rc=1\n").is_err());
        assert!(APPS_SUITE.check(6, 1, "").is_err(), "an unnamed failure");
        assert!(APPS_SUITE.check(6, 0, "").is_err(), "a skipped case");
    }

    #[test]
    fn the_closing_line_is_read() {
        let output = "noise\npassed 14 failed 0 skipped 2\nmore noise";
        assert_eq!(totals(output), Some((14, 0, 2)));
        assert_eq!(totals("passed some failed none"), None);
    }
}
