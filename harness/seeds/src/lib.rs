//! Selects the seeds of a randomised test: `POLYFS_SEED=n` requests one, and `POLYFS_SEEDS=a..b` several (b excluded).

use core::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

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
