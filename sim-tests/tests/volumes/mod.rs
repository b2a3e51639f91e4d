//! Volumes and quotas under seeded faults. POLYFS_SEEDS=A..B runs other seeds.

use std::ops::Range;

use polyfs_sim_tests::cluster::volumes;

use crate::support;

fn run(seeds: Range<u64>) {
    support::show_log();
    let passes = |seed: u64| {
        let run = volumes::run(seed);
        println!("seed {seed}: {:?}, {:?} simulated", run.struck, run.took);
        assert_eq!(run.judge(), Ok(()), "seed {seed}\n{}", run.story);
    };
    let failed: Vec<u64> = support::wanted(seeds)
        .filter(|seed| std::panic::catch_unwind(|| passes(*seed)).is_err())
        .collect();
    assert!(failed.is_empty(), "seeds {failed:?} failed");
}

#[test]
fn isolation_and_accounting() {
    run(1..3);
}

#[test]
#[ignore = "nightly"]
fn more_seeds() {
    run(3..20);
}
