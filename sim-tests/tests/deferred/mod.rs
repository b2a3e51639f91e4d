//! Clusters with deferred metadata.

use polyfs_model::marks::Marks;
use polyfs_sim_tests::cluster::deferred;

use crate::support;

#[test]
fn crash_seeds_of_clusters() {
    let simulate = |seed, marks: &mut Marks| {
        let run = deferred::run(seed);
        support::check(&run, &[]);
        marks.add(&run.marks);
        Ok(())
    };
    let mut marks = Marks::of(deferred::MARKS);
    support::sweep(1..4, 2).cover(&mut marks, simulate, |marks| {
        support::missing(marks, &["tail lost"])
    });
    println!("{marks}");
}
