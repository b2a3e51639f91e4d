//! The hunt for one planted bug: its finder must fail, and for the reason that the table gives.
//!
//! Owns how a test is asked for seeds and how its words are read. Building is [`build`](super::build)'s business.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_processes::{self as process, Finished};

use super::Planted;
use super::build::Broken;
use crate::sim::parse_range;
use crate::workspace::Workspace;

/// Making a seed small takes thousands of runs.
const EXPLAIN_LIMIT: Duration = Duration::from_secs(30 * 60);

/// A bug that was found.
pub(super) struct Found {
    pub(super) took: Duration,
    /// Of a randomised test: the first seed that found it, and how many were tried up to that.
    pub(super) seed: Option<(u64, u64)>,
    /// From the first seed that failed to the last, which failed for the expected reason.
    pub(super) failed_seeds: Option<Range<u64>>,
}

/// The command lines, with their environment, that have passed without a bug. Many bugs share a test.
#[derive(Default)]
pub(super) struct PassedControls(Mutex<BTreeSet<String>>);

impl PassedControls {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A bug, and the build that has it.
pub(super) struct Hunt<'a> {
    pub(super) workspace: &'a Workspace,
    pub(super) planted: &'a Planted,
    pub(super) broken: &'a Broken,
    pub(super) controls: &'a PassedControls,
}

impl Hunt<'_> {
    /// Runs the finder on as many seeds as the table gives it, so many of these ranges later.
    pub(super) fn find_after(&self, ranges: u64) -> Result<Found> {
        let seeds = self.seeds()?.map(|seeds| {
            let shift = (seeds.end - seeds.start) * ranges;
            seeds.start + shift..seeds.end + shift
        });
        let mut finder = self.broken.finder(self.workspace, self.planted)?;
        // The four parts of the seeds go on side by side, however few cores there are: the first to fail is a low one.
        finder.arg("--test-threads=4");
        let budget = Duration::from_secs(self.planted.budget_seconds);
        self.run(&mut finder, budget, seeds, |_| ())
    }

    /// What has failed must hold without the bug: else it has found something else.
    pub(super) fn control(&self, found: &Found) -> Result<()> {
        let mut finder = self.broken.finder(self.workspace, self.planted)?;
        finder.env_remove("POLYFS_PLANTED");
        if let Some(seeds) = &found.failed_seeds {
            finder.env("POLYFS_SEEDS", format!("{}..{}", seeds.start, seeds.end));
        }
        let command_line = format!("{finder:?} {:?}", Vec::from_iter(finder.get_envs()));
        if self.controls.lock().contains(&command_line) {
            return Ok(());
        }
        let budget = Duration::from_secs(self.planted.budget_seconds);
        let finished = process::run(&mut finder, budget, process::Echo::Hide)?;
        // A test may well complain that one seed alone exercises too little.
        let seed_holds = found.seed.is_some()
            && finished.status.is_some()
            && first_seed(&finished.text).is_none();
        ensure!(
            finished.success() || seed_holds,
            "its finder fails without the bug too:\n{}",
            finished.tail()
        );
        self.controls.lock().insert(command_line);
        Ok(())
    }

    /// Runs the finder, and has the first seed that fails made small and drawn.
    pub(super) fn draw(&self, picture: &Path) -> Result<Found> {
        let mut finder = self.broken.finder(self.workspace, self.planted)?;
        // One after the other: there is one picture.
        finder
            .arg("--test-threads=1")
            .env("POLYFS_EXPLAIN", picture);
        let say = |line: &str| println!("{line}");
        self.run(&mut finder, EXPLAIN_LIMIT, self.seeds()?, say)
    }

    fn seeds(&self) -> Result<Option<Range<u64>>> {
        let seeds = self.planted.seeds.as_deref().map(parse_range);
        seeds.transpose().map_err(anyhow::Error::msg)
    }

    fn run(
        &self,
        finder: &mut Command,
        limit: Duration,
        seeds: Option<Range<u64>>,
        say: impl Fn(&str),
    ) -> Result<Found> {
        let planted = self.planted;
        if let Some(seeds) = &seeds {
            // Another checker may catch the bug in an earlier seed.
            finder
                .env("POLYFS_SEEDS", format!("{}..{}", seeds.start, seeds.end))
                .env("POLYFS_FAILURES", (seeds.end - seeds.start).to_string());
        }
        let started = Instant::now();
        let (mut seen, mut said) = (false, planted.says.is_none());
        let finished = process::run_until(finder, limit, |line| {
            say(line);
            // The message of a panic precedes the line that names its seed.
            seen &= !line.contains(" panicked at ");
            seen |= first_seed(line).is_some();
            let says = planted.says.as_ref();
            said |= says.is_some_and(|says| line.contains(says));
            // With the first seed that finds it the others need not end.
            seeds.is_some() && seen && said
        })?;
        let took = started.elapsed();
        self.must_have_failed(&finished)?;
        let Some(seeds) = seeds else {
            return Ok(Found {
                took,
                seed: None,
                failed_seeds: None,
            });
        };
        let first = first_seed(&finished.text);
        let first = first.with_context(|| format!("no seed failed:\n{}", finished.tail()))?;
        let tried = first.saturating_sub(seeds.start) + 1;
        let seed = Some((first, tried));
        let last = finished
            .text
            .lines()
            .filter_map(first_seed)
            .fold(first, u64::max);
        Ok(Found {
            took,
            seed,
            failed_seeds: Some(first..last + 1),
        })
    }

    fn must_have_failed(&self, finished: &Finished) -> Result<()> {
        let planted = self.planted;
        let ran = tests_run(&finished.text);
        // A failed seed ends the test, perhaps before its count has arrived through the other pipe.
        ensure!(
            ran > 0 || first_seed(&finished.text).is_some(),
            "no test of {} is named like `{}`:\n{}",
            planted.package,
            planted.test,
            finished.tail()
        );
        match finished.status {
            None if first_seed(&finished.text).is_none() => {
                bail!("the budget of {} s is used up", planted.budget_seconds)
            }
            Some(status) if status.success() => bail!("{ran} tests ran and all passed"),
            _ => {}
        }
        if let Some(says) = &planted.says {
            ensure!(
                finished.text.contains(says),
                "it failed otherwise than by `{says}`:\n{}",
                finished.tail()
            );
        }
        Ok(())
    }
}

/// How many tests `cargo test` says it ran.
fn tests_run(text: &str) -> u32 {
    let count = |line: &str| {
        let count = line.strip_prefix("running ")?.split(' ').next()?;
        count.parse::<u32>().ok()
    };
    text.lines().filter_map(count).sum()
}

/// The lowest seed of which one of the tests says that it failed: `seed N failed: why`.
fn first_seed(text: &str) -> Option<u64> {
    let seed = |line: &str| {
        let (seed, _) = line.split_once(" failed: ")?;
        let (_, seed) = seed.rsplit_once("seed ")?;
        seed.parse::<u64>().ok()
    };
    text.lines().filter_map(seed).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_failed_seed_counts() {
        let text = "seed 7: 3 nodes\nseed 12 failed: x\nseed 9 failed: y\nrunning 4 tests\n";
        assert_eq!((first_seed(text), tests_run(text)), (Some(9), 4));
    }
}
