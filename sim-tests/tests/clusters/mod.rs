//! Random clusters under random faults.

use std::ops::Range;

use polyfs_model::failure::said;
use polyfs_model::marks::Marks;
use polyfs_seeds::sample;
use polyfs_sim_tests::cluster::{self, MARKS, Run};

use crate::support;

const PLAIN: Range<u64> = 1..41;
/// Seeds with splits, moves and drains.
const ELASTIC: Range<u64> = 300..308;
/// Seeds that have found bugs: a replica destroyed while it waited to apply; a split and a leadership transfer that waited
/// for a dead mount; a crash during a change of voters; a transfer to a node that had just died; a partitioned sole voter;
/// an election and a transfer that waited for a dead mount; a change of voters before the previous one was committed.
const REGRESSIONS: [u64; 7] = [61, 319, 372, 415, 469, 459, 252_730_034];

/// It reaches all required marks by itself. If that changes, the sample gets longer.
const FIRST: u64 = 302;

/// The marks that many seeds reach. `cargo xtask sim` requires all marks.
const REQUIRED: [&str; 4] = [
    "replica born of a split",
    "founding or joining waits",
    "several faults at a time",
    "went on without some nodes",
];

fn print_summary(seed: u64, run: &Run) {
    let of_lost = run.failures.iter().filter(|failure| failure.was_lost);
    println!(
        "seed {seed}: {} nodes, {} of {} calls ended, {} EIO ({} told as lost), {} faults, {} starts, formed after {:?}, \
         at the end no wait over {:?}, {:?} simulated, {} events",
        run.plan.nodes,
        run.ended,
        run.history.events().len(),
        run.failures.len(),
        of_lost.count(),
        run.struck.len(),
        run.starts,
        run.formed,
        run.served,
        run.took,
        run.trace.events
    );
}

fn check(seed: u64, marks: &mut Marks) -> Result<(), String> {
    let run = std::panic::catch_unwind(|| cluster::run(seed, false));
    let run = run.map_err(|panic| said(panic.as_ref()))?;
    print_summary(seed, &run);
    marks.add(&run.marks);
    for failure in &run.failures {
        println!("  {failure:?}");
    }
    print!("{}", run.story);
    run.judge()
}

#[test]
fn seeds() {
    let mut all = Vec::from_iter(PLAIN.chain(ELASTIC).chain(REGRESSIONS));
    // The sample has one seed of each kind, and then the kinds alternate.
    all.sort_by_key(|seed| (*seed != FIRST, *seed != PLAIN.start, seed % ELASTIC.start));
    let simulate = |seed, marks: &mut Marks| {
        check(seed, marks).inspect_err(|_| {
            if let Some(file) = std::env::var_os("POLYFS_EXPLAIN") {
                let shrunk = cluster::explain(seed, file.as_ref());
                println!("{}", shrunk.expect("the picture can be written"));
            }
        })
    };
    let mut marks = Marks::of(MARKS);
    support::sweep(all, 2).cover(&mut marks, simulate, |marks| {
        support::missing(marks, &REQUIRED)
    });
    println!("{marks}");
}

#[test]
fn same_seed_same_trace() {
    support::assert_deterministic("clusters::same_seed_same_trace", sample(1..4, 1), |seed| {
        cluster::run(seed, true).text
    });
}
