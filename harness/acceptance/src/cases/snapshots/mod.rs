//! Acceptance tests for snapshots, clones and schedules.

mod benchmark;
mod commands;
mod postgres;
mod space;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

pub(super) use self::benchmark::BENCHMARK;
pub(super) use self::commands::{COMMANDS, DIRECTORY, SCHEDULE};
pub(super) use self::postgres::POSTGRES;
pub(super) use self::space::FULL;

/// For each command, and for each state to be reached.
const LIMIT: Duration = Duration::from_secs(240);

/// Repeats a check until it passes. Returns the time that took.
fn eventually(mut check: impl FnMut() -> Result<()>) -> Result<Duration> {
    let started = Instant::now();
    while let Err(error) = check() {
        ensure!(
            started.elapsed() < LIMIT / 2,
            "after {:.0?}: {error:#}",
            started.elapsed()
        );
        std::thread::sleep(Duration::from_millis(300));
    }
    Ok(started.elapsed())
}
