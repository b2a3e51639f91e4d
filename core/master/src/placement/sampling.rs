//! Bounds the number of nodes that one placement decision considers, so that a controller pass stays linear in large clusters.

/// Up to this many nodes, every decision considers all of them.
pub(super) const EXHAUSTIVE_MAX: usize = 1024;
/// The size of a sample.
const SAMPLE: u64 = 128;
/// A prime above any node count. It scatters a sample over nodes that joined at different times.
const STRIDE: u64 = 2_654_435_761;

/// A sample of the indexes below `count`, which must not be 0. Consecutive turns cover all indexes.
pub(super) fn sample(count: usize, turn: usize) -> impl Iterator<Item = usize> {
    let (first, count) = ((turn % count) as u64 * SAMPLE, count as u64);
    (first..first + SAMPLE)
        .map(move |nth| usize::try_from(nth % count * STRIDE % count).expect("below a usize"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeSet;

    #[test]
    fn consecutive_samples_cover_every_node() {
        for count in [1025_usize, 4096, 10_000] {
            let turns = count - 3..count - 3 + count.div_ceil(128);
            let seen: BTreeSet<usize> = turns.flat_map(|turn| sample(count, turn)).collect();
            assert!(seen.into_iter().eq(0..count), "{count} nodes");
        }
    }
}
