//! Selects the seeds of a randomised unit test.

use core::ops::Range;

/// Returns `usual`, unless `POLYFS_SEED=n` or `POLYFS_SEEDS=a..b` overrides it.
///
/// # Panics
/// When one of these variables is malformed.
#[must_use]
pub fn wanted(usual: Range<u64>) -> Range<u64> {
    if let Ok(asked) = std::env::var("POLYFS_SEED") {
        let seed: u64 = asked.parse().expect("POLYFS_SEED is a number");
        return seed..seed + 1;
    }
    let Ok(asked) = std::env::var("POLYFS_SEEDS") else {
        return usual;
    };
    let (from, to) = asked.split_once("..").expect("POLYFS_SEEDS is a..b");
    from.parse().expect("a number")..to.parse().expect("a number")
}
