//! Sealed blocks under seeded faults. POLYFS_SEEDS=A..B runs other seeds.

use std::ops::Range;

use polyfs_model::marks::Marks;
use polyfs_sim_tests::cluster::erasure::{self, MARKS};

use crate::support;

fn run(seeds: Range<u64>) -> Marks {
    support::show_log();
    let check = |seed: u64| {
        let run = erasure::run(seed);
        println!(
            "seed {seed}: {} nodes, {:?}, {:?} simulated{}",
            run.plan.nodes, run.struck, run.took, run.marks
        );
        assert_eq!(run.judge(), Ok(()), "seed {seed}\n{}", run.story);
        for mark in ["block sealed", "block unsealed", "shard rebuilt"] {
            assert!(
                run.marks.times(mark) > 0,
                "seed {seed} lacks the mark {mark:?}"
            );
        }
        run.marks
    };
    let (mut marks, mut failed) = (Marks::of(MARKS), Vec::new());
    for seed in seeds {
        match std::panic::catch_unwind(|| check(seed)) {
            Ok(met) => marks.add(&met),
            Err(_) => failed.push(seed),
        }
        if failed.len() >= support::failures_max() {
            break;
        }
    }
    assert!(failed.is_empty(), "seeds {failed:?} failed");
    marks
}

#[test]
fn seals_and_repairs() {
    run(support::wanted(1..3));
}

#[test]
#[ignore = "nightly"]
fn many_more() {
    let marks = run(support::wanted(0..40));
    if support::requested().is_some() {
        return;
    }
    for mark in MARKS.iter().flat_map(|(_, marks)| *marks) {
        assert!(marks.times(mark) > 0, "no seed has the mark {mark:?}");
    }
}
