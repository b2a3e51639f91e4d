//! Snapshots and clones under seeded faults. POLYFS_SEEDS=A..B runs other seeds.

use std::ops::Range;

use polyfs_sim_tests::cluster::snapshots;

use crate::support;

fn run(seeds: Range<u64>) {
    support::show_log();
    let passes = |seed: u64| {
        let run = snapshots::run(seed);
        println!(
            "seed {seed}: {:?}, {:?} simulated{}",
            run.struck, run.took, run.marks
        );
        assert_eq!(run.judge(), Ok(()), "seed {seed}\n{}", run.story);
        assert!(
            run.marks.times("snapshot amid changes") > 0,
            "seed {seed} took only idle snapshots"
        );
    };
    let failed: Vec<u64> = support::wanted(seeds)
        .filter(|seed| std::panic::catch_unwind(|| passes(*seed)).is_err())
        .collect();
    assert!(failed.is_empty(), "seeds {failed:?} failed");
}

#[test]
fn cuts_and_clones() {
    // This seed has deferred metadata, tokens and change feeds.
    run(3..4);
}

#[test]
#[ignore = "nightly"]
fn many_more() {
    run(1..20);
}
