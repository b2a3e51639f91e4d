//! Seeded chaos simulations of whole clusters, for plain `cargo test`. `sim-tests` has the full suite.
//!
//! A seed draws a cluster of real nodes and mounts, their calls, and power, network, clock and disk faults. The run ends
//! with a power cut of all machines. Its history must be linearizable, and no acknowledged change may be lost.

#![allow(clippy::print_stdout, reason = "tests print their measurements")]

use std::ops::Range;

use polyfs_seeds::Sweep;
use polyfs_sim_tests::{cluster, logging};

/// Runs at least `sample` of the seeds, and more until a replicated cluster has reached `mark`.
fn simulate(seeds: Range<u64>, sample: usize, mark: &str) {
    logging::show_log();
    let check = |seed, is_reached: &mut bool| {
        let run = cluster::run(seed, false);
        println!(
            "seed {seed}: {} nodes, {} calls, faults: {:?}\n{}",
            run.plan.nodes, run.ended, run.struck, run.story
        );
        *is_reached |= run.plan.nodes >= 3 && run.marks.times(mark) > 0;
        run.judge()
    };
    Sweep::new(seeds, sample).cover(&mut false, check, |is_reached| {
        Vec::from_iter((!is_reached).then_some(mark))
    });
}

#[test]
fn clusters_under_random_faults_stay_linearizable() {
    simulate(41..61, 3, "several faults at a time");
}

#[test]
fn clusters_that_split_and_move_regions_stay_linearizable() {
    simulate(308..318, 1, "replica born of a split");
}
