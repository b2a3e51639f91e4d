//! One node under power cuts.

use polyfs_seeds::sample;
use polyfs_sim_tests::cluster::single_node;

use crate::support;

#[test]
fn seeds() {
    support::sweep(1..21, 2).run(|seed| {
        let run = single_node::run(seed, false);
        println!(
            "seed {seed}: {} of {} calls ended, {} starts, {:?} simulated, {} events",
            run.ended,
            run.history.events().len(),
            run.starts,
            run.took,
            run.trace.events
        );
        run.judge().unwrap_or_else(|error| panic!("{error}"));
    });
}

#[test]
fn same_seed_same_trace() {
    support::assert_deterministic(
        "single_node::same_seed_same_trace",
        sample(1..4, 1),
        |seed| single_node::run(seed, true).text,
    );
}
