//! The acceptance tests that `cargo xtask nightly` runs, and how it runs one of them.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use polyfs_tooling::released;
use polyfs_tooling::workspace::Workspace;

use crate::cases::{DEFAULT, DEFERRED, LONG, find, scripted, systemd, upgrade};
use crate::runner::{self, Options};

/// The tests of one part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// Those that take too long for CI, and have no part of their own.
    Long,
    /// Those that also run with deferred metadata.
    Deferred,
    /// Those with Docker engines.
    Docker28,
}

impl Group {
    pub fn ids(self) -> Vec<&'static str> {
        let tests = match self {
            Self::Long => {
                let all = LONG.iter().copied();
                all.filter(|test| test.id != systemd::HOSTS.id).collect()
            }
            Self::Deferred => DEFERRED.to_vec(),
            Self::Docker28 => {
                let all = DEFAULT.iter().chain(LONG).copied();
                all.filter(|test| test.uses_docker()).collect()
            }
        };
        tests.iter().map(|test| test.id).collect()
    }
}

/// Each upgrade: the release that it starts from, and its test.
pub fn upgrades() -> Vec<(&'static str, &'static str)> {
    vec![
        (released::LATEST, upgrade::ROLLING.id),
        (released::LATEST, upgrade::VOLUMES.id),
        (released::LATEST, upgrade::STOPPED.id),
        (released::LAST_UNSUPPORTED, upgrade::STOPPED.id),
        (released::LAST_OPEN, scripted::CLOSED_UPGRADE.id),
    ]
}

/// How a test ended.
pub enum TestResult {
    Passed,
    /// With the cause. A missing package counts as a failure.
    Failed(String),
    /// This kind of machine cannot run it, for the given reason.
    Unsupported(&'static str),
    /// The caller's limit came before the test's own.
    Interrupted,
}

/// Runs one test, and stops it after `limit` at the latest.
pub fn run_one(
    workspace: &Workspace,
    id: &str,
    options: Options,
    limit: Duration,
) -> Result<TestResult> {
    let test = find(id).with_context(|| format!("there is no acceptance test `{id}`"))?;
    if let Some(reason) = runner::unsupported(test) {
        return Ok(TestResult::Unsupported(reason));
    }
    let options = Options {
        limit: Some(limit),
        ..options
    };
    let started = Instant::now();
    let outcomes = runner::run(workspace, &[test], &options)?;
    let timed_out = limit < test.limit && started.elapsed() >= limit;
    Ok(match outcomes[0].failure() {
        None => TestResult::Passed,
        Some(cause) if timed_out && cause.starts_with(runner::TIMED_OUT) => TestResult::Interrupted,
        Some(cause) => TestResult::Failed(cause.to_owned()),
    })
}
