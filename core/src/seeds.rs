//! Which seeds a simulation among the tests runs.

use core::ops::Range;

/// The usual ones, unless `POLYFS_SEED=n` or `POLYFS_SEEDS=a..b` says others.
pub(crate) fn wanted(usual: Range<u64>) -> Range<u64> {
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
