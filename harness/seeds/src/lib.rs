//! Selects and runs the seeds of a randomised test: a [`Sweep`] for a simulation, and [`check_property`] for pure code.
//!
//! | environment | seeds |
//! |---|---|
//! | none | a sample of the test's seeds |
//! | `POLYFS_ALL_SEEDS=1`, as in `cargo xtask nightly tests` | all of them |
//! | `POLYFS_SEED=n`, or `POLYFS_SEEDS=a..b` (b excluded) | the requested ones |

mod property;
mod skip;
pub mod strategies;
mod sweep;

use core::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

pub use self::property::check_property;
pub use self::skip::skip;
pub use self::sweep::Sweep;

#[derive(Debug, PartialEq, Eq)]
enum Selection {
    Sample,
    All,
    Requested(Range<u64>),
}

impl Selection {
    fn from_env() -> Self {
        match requested() {
            Some(seeds) => Self::Requested(seeds),
            None if runs_all() => Self::All,
            None => Self::Sample,
        }
    }
}

/// Whether tests run all their seeds and cases instead of a sample.
#[must_use]
pub fn runs_all() -> bool {
    std::env::var_os("POLYFS_ALL_SEEDS").is_some_and(|it| !it.is_empty() && it != "0")
}

/// The seeds that a [`Sweep`] without coverage marks would run, for a test with a loop of its own.
///
/// # Panics
/// As [`requested`].
#[must_use]
pub fn sample(all: Range<u64>, count: u64) -> Range<u64> {
    match Selection::from_env() {
        Selection::Sample => all.start..all.end.min(all.start + count),
        Selection::All => all,
        Selection::Requested(seeds) => seeds,
    }
}

/// The seeds that the environment requests, if any. The range is never empty.
///
/// # Panics
/// When the request is malformed or empty.
#[must_use]
pub fn requested() -> Option<Range<u64>> {
    let read = |name| std::env::var_os(name).map(|it| it.to_string_lossy().into_owned());
    let (one, several) = (read("POLYFS_SEED"), read("POLYFS_SEEDS"));
    parse(one.as_deref(), several.as_deref()).unwrap_or_else(|error| panic!("{error}"))
}

fn parse(one: Option<&str>, several: Option<&str>) -> Result<Option<Range<u64>>, String> {
    let number = |text: &str| text.trim().parse::<u64>().ok();
    match (one, several) {
        (Some(text), _) => {
            let range = number(text).and_then(|seed| Some(seed..seed.checked_add(1)?));
            let error = || format!("POLYFS_SEED={text} is not a seed; write a number");
            range.map(Some).ok_or_else(error)
        }
        (None, Some(text)) => {
            let ends = text.split_once("..");
            let range = ends.and_then(|(start, end)| Some(number(start)?..number(end)?));
            let error =
                || format!("POLYFS_SEEDS={text} selects no seed; write A..B, where B is excluded");
            range
                .filter(|it| !it.is_empty())
                .map(Some)
                .ok_or_else(error)
        }
        (None, None) => Ok(None),
    }
}

/// The requested seeds, or else `usual`.
///
/// # Panics
/// As [`requested`].
#[must_use]
pub fn wanted(usual: Range<u64>) -> Range<u64> {
    requested().unwrap_or(usual)
}

/// The requested seeds of a simulation that is divided into several tests. Each seed runs once, whichever of them run.
#[derive(Debug, Default)]
pub struct SeedQueue {
    taken: AtomicU64,
}

impl SeedQueue {
    /// A queue for a `static` that the tests share.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            taken: AtomicU64::new(0),
        }
    }

    /// The requested seeds that no other test takes first, or else this test's `usual` ones.
    ///
    /// # Panics
    /// As [`requested`].
    pub fn or<'a>(
        &'a self,
        usual: impl Iterator<Item = u64> + 'a,
    ) -> Box<dyn Iterator<Item = u64> + 'a> {
        match requested() {
            Some(seeds) => Box::new(self.take(seeds)),
            None => Box::new(usual),
        }
    }

    fn take(&self, seeds: Range<u64>) -> impl Iterator<Item = u64> {
        core::iter::from_fn(move || {
            let seed = seeds
                .start
                .checked_add(self.taken.fetch_add(1, Ordering::Relaxed));
            seed.filter(|it| *it < seeds.end)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_selects_seeds_or_fails() {
        assert_eq!(parse(None, None), Ok(None));
        assert_eq!(parse(Some("7"), Some("1")), Ok(Some(7..8)));
        assert_eq!(parse(None, Some("3..5")), Ok(Some(3..5)));
        for text in ["", "x", "5..5", "5..3", "1..=2", "18446744073709551615"] {
            assert!(parse(Some(text), None).is_err(), "{text}");
            assert!(parse(None, Some(text)).is_err(), "{text}");
        }
    }

    #[test]
    fn any_test_of_a_simulation_takes_the_seeds_that_are_left() {
        let queue = SeedQueue::new();
        let mut first = queue.take(7309..7312);
        assert_eq!(first.next(), Some(7309));
        assert_eq!(Vec::from_iter(queue.take(7309..7312)), [7310, 7311]);
        assert_eq!(first.next(), None);
    }
}
