//! Runs a simulation on its seeds, reports each failure, and checks coverage.

use core::any::Any;
use core::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::Selection;

/// A sweep stops after this many failed seeds, unless `POLYFS_FAILURES` sets another limit.
const FAILURES_MAX: usize = 5;

/// The seeds of one simulation.
#[derive(Debug)]
#[must_use]
pub struct Sweep {
    all: Vec<u64>,
    sample: usize,
    selection: Selection,
    prefix: String,
}

impl Sweep {
    /// A nightly run takes `all` seeds, and `cargo test` the first `sample` of them.
    ///
    /// # Panics
    /// As [`requested`](crate::requested), and if the sweep is empty.
    pub fn new(all: impl IntoIterator<Item = u64>, sample: usize) -> Self {
        let all = Vec::from_iter(all);
        assert!(sample > 0 && !all.is_empty(), "a sweep needs a seed");
        Self {
            all,
            sample,
            selection: Selection::from_env(),
            prefix: String::new(),
        }
    }

    /// Names the sweep in its messages, for a test that has several.
    pub fn named(mut self, name: &str) -> Self {
        self.prefix = format!("{name} ");
        self
    }

    /// Runs the seeds. A seed fails by panicking.
    ///
    /// # Panics
    /// If a seed fails.
    pub fn run(self, mut simulate: impl FnMut(u64)) {
        let simulate = |seed, (): &mut ()| {
            simulate(seed);
            Ok(())
        };
        self.cover(&mut (), simulate, |()| Vec::<()>::new());
    }

    /// Runs the seeds, which add to `coverage`, and continues beyond the sample while any mark is `missing`. A change of
    /// what a seed does can thus lengthen the test, but does not fail it. Requested seeds need not reach any mark.
    ///
    /// # Panics
    /// If a seed fails or panics, or if all seeds together miss a mark.
    pub fn cover<C, M: Debug>(
        self,
        coverage: &mut C,
        mut simulate: impl FnMut(u64, &mut C) -> Result<(), String>,
        missing: impl Fn(&C) -> Vec<M>,
    ) {
        let prefix = self.prefix;
        let seeds: Box<dyn Iterator<Item = u64>> = match &self.selection {
            Selection::Requested(seeds) => Box::new(seeds.clone()),
            Selection::Sample | Selection::All => Box::new(self.all.into_iter()),
        };
        let mut failed = Vec::new();
        for (count, seed) in (1..).zip(seeds) {
            let result = catch_unwind(AssertUnwindSafe(|| simulate(seed, coverage)));
            if let Err(error) = result.unwrap_or_else(|panic| Err(message(&*panic))) {
                // `cargo xtask sim` and `cargo xtask planted` parse this line.
                eprintln!("{prefix}seed {seed} failed: {error}");
                failed.push(seed);
                if failed.len() >= failures_max() {
                    break;
                }
            }
            let may_stop = self.selection == Selection::Sample && count >= self.sample;
            if may_stop && (!failed.is_empty() || missing(coverage).is_empty()) {
                eprintln!("{prefix}seeds run: {count}");
                break;
            }
        }
        if let Some(first) = failed.first() {
            panic!("{prefix}seeds {failed:?} failed; replay this test with POLYFS_SEED={first}");
        }
        if !matches!(self.selection, Selection::Requested(_)) {
            let missing = missing(coverage);
            assert!(missing.is_empty(), "no {prefix}seed reached {missing:?}");
        }
    }
}

fn failures_max() -> usize {
    std::env::var("POLYFS_FAILURES").map_or(FAILURES_MAX, |number| {
        number.parse().expect("POLYFS_FAILURES is a number")
    })
}

fn message(panic: &dyn Any) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seeds that run if only `marked` reaches the mark. Seed 20 panics, and seed 21 returns an error.
    fn seeds_run(selection: Selection, marked: u64) -> Vec<u64> {
        let sweep = Sweep {
            selection,
            ..Sweep::new(0..5, 2)
        };
        let simulate = |seed, run: &mut Vec<u64>| {
            assert_ne!(seed, 20);
            run.push(seed);
            (seed != 21).then_some(()).ok_or_else(String::new)
        };
        let mut run = Vec::new();
        sweep.cover(&mut run, simulate, |run| {
            Vec::from_iter((!run.contains(&marked)).then_some("mark"))
        });
        run
    }

    #[test]
    fn the_sample_grows_until_it_reaches_every_mark() {
        assert_eq!(seeds_run(Selection::Sample, 0), [0, 1]);
        assert_eq!(seeds_run(Selection::Sample, 3), [0, 1, 2, 3]);
    }

    #[test]
    fn other_selections_run_in_full() {
        assert_eq!(seeds_run(Selection::All, 0), [0, 1, 2, 3, 4]);
        assert_eq!(seeds_run(Selection::Requested(7..10), 0), [7, 8, 9]);
    }

    #[test]
    #[should_panic(expected = "no seed reached [\"mark\"]")]
    fn a_mark_that_no_seed_reaches_fails() {
        seeds_run(Selection::Sample, 5);
    }

    #[test]
    #[should_panic(expected = "seeds [20, 21] failed")]
    fn panics_and_errors_fail_their_seeds() {
        seeds_run(Selection::Requested(19..23), 0);
    }
}
