//! Snapshots and clones under seeded faults.

use polyfs_sim_tests::cluster::snapshots;

use crate::support;

#[test]
fn cuts_and_clones() {
    // Seed 3 has deferred metadata, tokens and change feeds.
    support::sweep((3..20).chain(1..3), 1).run(|seed| {
        let run = snapshots::run(seed);
        println!("{}", run.marks);
        support::check(&run, &["snapshot amid changes"]);
    });
}
