//! Acceptance tests: each runs the real binary, checks one behaviour, and returns a measurement.
//!
//! `cases` has the tests and their lists, and `scripts/` their Python and shell parts. `runner` gives each test a process
//! of its own, and `schedule` decides which run concurrently. `cargo xtask accept` is the command line.
#![expect(clippy::print_stdout, reason = "the results are the output")]

mod cases;
mod context;
mod group;
mod runner;
mod schedule;
mod test_case;

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use polyfs_processes::metadata::Metadata;
use polyfs_tooling::docker28;
use polyfs_tooling::workspace::Workspace;

pub use crate::cases::systemd::run_systemd_hosts;
use crate::cases::{DEFAULT, DEFERRED, LONG, fixture, format};
pub use crate::group::{Group, TestResult, run_one, upgrades};
pub use crate::runner::{Options, WorkerArguments, run_worker};
use crate::test_case::TestCase;

/// `cargo xtask accept`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Only list the tests
    #[arg(long)]
    list: bool,
    /// Only the long test with this ID, or else all tests whose ID contains it
    #[arg(long, value_name = "PATTERN")]
    only: Option<String>,
    /// Print results as JSON
    #[arg(long)]
    json: bool,
    /// Use this binary instead of building polyfs in release
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Leave the work directory in place
    #[arg(long)]
    keep: bool,
    /// How many tests run at a time
    #[arg(long, default_value_t = schedule::JOBS)]
    jobs: usize,
    /// The volume's metadata mode: replicated, or deferred, which runs only the suites and mount tests
    #[arg(long, default_value = "replicated", value_name = "MODE")]
    metadata: Metadata,
    /// Run only the tests with Docker engines, on Docker 28, which is downloaded if necessary
    #[arg(long)]
    docker28: bool,
}

/// The Debian packages that the tests use.
pub fn packages() -> Vec<&'static str> {
    let used = DEFAULT.iter().chain(LONG).flat_map(|test| test.packages);
    let mut packages: Vec<&str> = used.copied().collect();
    packages.sort_unstable();
    packages.dedup();
    packages
}

fn all_pass(tests: &[&'static TestCase], options: &Options) -> Result<()> {
    let workspace = Workspace::load()?;
    let outcomes = runner::run(&workspace, tests, options)?;
    runner::print_table(&outcomes);
    let supported = tests.iter().filter(|it| runner::unsupported(it).is_none());
    let (passed, all) = (runner::counts(&outcomes).passed, supported.count());
    ensure!(passed == all, "{passed} of {all} tests passed");
    Ok(())
}

/// Opens the stored fixtures with `binary`.
pub fn open_fixtures(binary: PathBuf) -> Result<()> {
    let options = Options {
        binary: Some(binary),
        jobs: 1,
        ..Options::default()
    };
    all_pass(
        &[
            &format::OLD,
            &format::RELEASED,
            &fixture::RELEASED_VOLUMES,
            &fixture::RELEASED_BACKUPS,
            &fixture::RELEASED_POOLS,
            &fixture::RELEASED_BASE,
            &format::ENCRYPTED,
        ],
        &options,
    )
}

/// `cargo xtask fixture`: has `binary`, a build of the latest release, write that release's fixture.
pub fn generate_fixture(binary: PathBuf) -> Result<()> {
    let options = Options {
        binary: Some(binary),
        ..Options::default()
    };
    let outcomes = runner::run(&Workspace::load()?, &[&fixture::GENERATE], &options)?;
    ensure!(
        runner::counts(&outcomes).passed == 1,
        "the fixture was not written"
    );
    Ok(())
}

/// The tests that `--only` selects.
fn selected(pattern: &str) -> Vec<&'static TestCase> {
    if let Some(test) = LONG.iter().find(|test| test.id == pattern) {
        return vec![test];
    }
    let long = LONG.iter().filter(|_| !pattern.is_empty());
    let selected = DEFAULT
        .iter()
        .chain(long)
        .filter(|test| test.id.contains(pattern));
    selected.copied().collect()
}

/// `cargo xtask accept`.
pub fn run(arguments: &Arguments) -> Result<()> {
    let pattern = arguments.only.as_deref().unwrap_or_default();
    let applies = |test: &&TestCase| {
        let is_deferred = DEFERRED.iter().any(|it| it.id == test.id);
        (arguments.metadata == Metadata::Replicated || is_deferred)
            && (!arguments.docker28 || test.uses_docker())
    };
    let mut tests = selected(pattern);
    tests.retain(applies);
    if tests.is_empty() {
        bail!("no test matches; --list shows all");
    }
    if arguments.list {
        for test in tests {
            println!("{:<16} {}", test.id, test.title);
        }
        for test in LONG
            .iter()
            .filter(|test| pattern.is_empty() && applies(test))
        {
            println!("{:<16} (long) {}", test.id, test.title);
        }
        return Ok(());
    }
    let options = Options {
        binary: arguments.binary.clone(),
        old_binary: None,
        limit: None,
        metadata: arguments.metadata,
        docker28: arguments.docker28.then(docker28::install).transpose()?,
        keep: arguments.keep,
        quiet: arguments.json,
        // Long tests measure, so each needs the machine to itself.
        jobs: if tests
            .iter()
            .any(|test| LONG.iter().any(|long| long.id == test.id))
        {
            1
        } else {
            arguments.jobs
        },
    };
    let outcomes = runner::run(&Workspace::load()?, &tests, &options)?;
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&outcomes)?);
    } else {
        runner::print_table(&outcomes);
    }
    let failed = runner::counts(&outcomes).failed;
    ensure!(failed == 0, "{failed} of {} tests failed", outcomes.len());
    Ok(())
}
