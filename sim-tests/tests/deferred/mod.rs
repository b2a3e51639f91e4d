//! Clusters with deferred metadata. POLYFS_SEEDS=A..B runs other seeds.

use std::ops::Range;

use polyfs_model::failure::said;
use polyfs_model::marks::Marks;
use polyfs_sim_tests::cluster::deferred;

use crate::support;

const DEFAULT: Range<u64> = 1..4;

#[test]
fn crash_seeds_of_clusters() {
    support::show_log();
    let (mut failed, mut marks) = (Vec::new(), Marks::of(deferred::MARKS));
    for seed in support::wanted(DEFAULT) {
        let run = std::panic::catch_unwind(|| deferred::run(seed));
        let judged = run.map_err(|panic| said(panic.as_ref())).and_then(|run| {
            marks.add(&run.marks);
            run.judge()
                .map_err(|wrong| format!("{wrong}\n{}", run.story))
        });
        if let Err(wrong) = judged {
            println!("seed {seed} failed: {wrong}");
            failed.push(seed);
        }
    }
    println!("{marks}");
    assert!(failed.is_empty(), "seeds {failed:?} failed");
    assert!(
        support::requested().is_some() || marks.times("tail lost") > 0,
        "no tail was lost"
    );
}
