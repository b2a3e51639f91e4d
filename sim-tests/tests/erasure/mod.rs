//! Sealed blocks under seeded faults.

use polyfs_model::marks::Marks;
use polyfs_sim_tests::cluster::erasure::{self, MARKS};

use crate::support;

#[test]
fn seals_and_repairs() {
    let simulate = |seed, marks: &mut Marks| {
        let run = erasure::run(seed);
        support::check(&run, &["block sealed", "block unsealed", "shard rebuilt"]);
        marks.add(&run.marks);
        Ok(())
    };
    let required = support::all_marks(if polyfs_seeds::runs_all() { MARKS } else { &[] });
    let mut marks = Marks::of(MARKS);
    // Seed 1 has the fewest nodes.
    support::sweep((1..40).chain([0]), 1).cover(&mut marks, simulate, |marks| {
        support::missing(marks, &required)
    });
    println!("{marks}");
}
