//! The acceptance tests that `cargo xtask nightly` runs, and how it runs one of them.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::runner::{self, Options};
use super::{DEFERRED, LONG, TABLE, find, upgrade, uses_docker};
use crate::released;
use crate::workspace::Workspace;

/// The tests of one part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Group {
    /// Those that take too long for CI.
    Long,
    /// Those that also run with deferred metadata.
    Deferred,
    /// Those with Docker engines.
    Docker28,
}

impl Group {
    pub(crate) fn ids(self) -> Vec<&'static str> {
        let lines = match self {
            Self::Long => LONG.to_vec(),
            Self::Deferred => DEFERRED.to_vec(),
            Self::Docker28 => {
                let all = TABLE.iter().chain(LONG).copied();
                all.filter(|line| uses_docker(line)).collect()
            }
        };
        lines.iter().map(|line| line.id).collect()
    }
}

/// Each rolling upgrade: the release that it starts from, and its test.
pub(crate) fn upgrades() -> Vec<(&'static str, &'static str)> {
    let releases = released::EARLIER.iter().chain([&released::LATEST]);
    let basic = releases.map(|it| (*it, upgrade::ROLLING.id));
    basic
        .chain([(released::LATEST, upgrade::VOLUMES.id)])
        .collect()
}

/// How a test ended.
pub(crate) enum Ending {
    Passed,
    /// With the cause. A missing package counts as a failure.
    Failed(String),
    /// This kind of machine cannot run it, for the given reason.
    Unsupported(&'static str),
    /// The caller's limit came before the test's own.
    Interrupted,
}

/// Runs one test, and stops it after `limit` at the latest.
pub(crate) fn run_one(
    workspace: &Workspace,
    id: &str,
    options: Options,
    limit: Duration,
) -> Result<Ending> {
    let line = find(id).with_context(|| format!("there is no acceptance test `{id}`"))?;
    if let Some(reason) = runner::unsupported(line) {
        return Ok(Ending::Unsupported(reason));
    }
    let options = Options {
        limit: Some(limit),
        ..options
    };
    let started = Instant::now();
    let outcomes = runner::run(workspace, &[line], &options)?;
    let timed_out = limit < line.limit && started.elapsed() >= limit;
    Ok(match outcomes[0].failure() {
        None => Ending::Passed,
        Some(cause) if timed_out && cause.starts_with(runner::TIMED_OUT) => Ending::Interrupted,
        Some(cause) => Ending::Failed(cause.to_owned()),
    })
}
