//! Runs and checks seeds.

use polyfs_seeds::Sweep;
pub(crate) use polyfs_seeds::wanted;
use polyfs_sim_tests::cluster::Run;
pub(crate) use polyfs_sim_tests::logging::show_log;
pub(crate) use polyfs_sim_tests::runs::{all_marks, assert_deterministic, missing};

/// A [`Sweep`] that prints the log which `POLYFS_LOG` selects.
pub(crate) fn sweep(all: impl IntoIterator<Item = u64>, sample: usize) -> Sweep {
    show_log();
    Sweep::new(all, sample)
}

/// Panics unless the run passes its checkers and has reached the `required` marks.
pub(crate) fn check(run: &Run, required: &[&str]) {
    println!(
        "{} nodes, {:?}, {:?} simulated",
        run.plan.nodes, run.struck, run.took
    );
    if let Err(error) = run.judge() {
        panic!("{error}\n{}", run.story);
    }
    let missing = missing(&run.marks, required);
    assert!(missing.is_empty(), "never happened: {missing:?}");
}
