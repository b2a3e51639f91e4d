//! The seed swarm over clusters of whole nodes. POLYFS_SEED=N runs one seed, POLYFS_SEEDS=A..B several (B excluded).

use std::ops::Range;

use parking_lot::Mutex;
use polyfs_model::failure::said;
use polyfs_model::marks::Marks;
use polyfs_seeds::SeedQueue;
use polyfs_sim_tests::cluster::{self, MARKS, Run};

use crate::support;

/// Seeds that run when none are asked for.
const DEFAULT: Range<u64> = 1..41;
/// ... and those of elastic worlds.
const ELASTIC: Range<u64> = 300..308;
/// A replica that was destroyed while it waited to apply; a split and a handing over, each of which waited for a dead mount;
/// a crash during a change of voters; a handing over to a node that had just died; the only voter cut off;
/// an election and a handing over, each of which waited for a dead mount.
const FOUND: [u64; 6] = [61, 319, 372, 415, 469, 459];
/// The default seeds have this many parts. The tests `seeds_N` share the first, and the others run nightly.
const PARTS: u64 = 4;

static REQUESTED: SeedQueue = SeedQueue::new();

/// What each part of the default seeds must have met: a seed in two does. The rest is for `cargo xtask sim` to miss.
const REQUIRED: [&str; 4] = [
    "replica born of a split",
    "founding or joining waits",
    "several faults at a time",
    "went on without some nodes",
];

/// A net with a hole catches nothing: what was never exercised is not known to hold.
fn all_marked(marks: &Marks) {
    let missing: Vec<_> = REQUIRED
        .iter()
        .filter(|mark| marks.times(mark) == 0)
        .collect();
    assert!(missing.is_empty(), "never happened: {missing:?}");
}

fn tell(seed: u64, run: &Run) {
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

fn judge(seed: u64, marks: &mut Marks) -> Result<(), String> {
    let run = std::panic::catch_unwind(|| cluster::run(seed, false));
    let run = run.map_err(|panic| said(panic.as_ref()))?;
    tell(seed, &run);
    marks.add(&run.marks);
    for failure in &run.failures {
        println!("  {failure:?}");
    }
    print!("{}", run.story);
    run.judge()
}

fn default_seeds(part: u64) -> impl Iterator<Item = u64> {
    let all = DEFAULT.chain(ELASTIC).chain(FOUND);
    all.filter(move |seed| seed % PARTS == part)
}

/// Runs the requested seeds, or else the `usual` ones.
fn run(usual: impl Iterator<Item = u64> + 'static) -> Marks {
    support::show_log();
    let (mut failed, mut marks) = (Vec::new(), Marks::of(MARKS));
    for seed in REQUESTED.or(usual) {
        if failed.len() >= support::failures_max() {
            break;
        }
        let Err(wrong) = judge(seed, &mut marks) else {
            continue;
        };
        if let Some(file) = std::env::var_os("POLYFS_EXPLAIN") {
            let left = cluster::explain(seed, file.as_ref());
            println!("{}", left.expect("the picture can be written"));
        }
        println!("seed {seed} failed: {wrong}");
        failed.push(seed);
    }
    if marks != Marks::of(MARKS) {
        println!("{marks}");
    }
    assert!(failed.is_empty(), "seeds {failed:?} failed");
    marks
}

/// None of its tests is ignored, so each of them replays any seed.
fn first_part(share: u64) {
    static FINISHED: Mutex<Vec<Marks>> = Mutex::new(Vec::new());
    let marks = run(default_seeds(0).filter(move |seed| seed / PARTS % PARTS == share));
    let mut finished = FINISHED.lock();
    finished.push(marks);
    if finished.len() as u64 == PARTS && support::requested().is_none() {
        let mut all = Marks::of(MARKS);
        finished.iter().for_each(|it| all.add(it));
        all_marked(&all);
    }
}

fn nightly_part(part: u64) {
    let marks = run(default_seeds(part));
    if support::requested().is_none() {
        all_marked(&marks);
    }
}

#[test]
fn seeds_0() {
    first_part(0);
}

#[test]
fn seeds_1() {
    first_part(1);
}

#[test]
fn seeds_2() {
    first_part(2);
}

#[test]
fn seeds_3() {
    first_part(3);
}

#[test]
#[ignore = "nightly"]
fn more_seeds_1() {
    nightly_part(1);
}

#[test]
#[ignore = "nightly"]
fn more_seeds_2() {
    nightly_part(2);
}

#[test]
#[ignore = "nightly"]
fn more_seeds_3() {
    nightly_part(3);
}

/// In a child this runs the world; in the parent it does nothing.
#[test]
fn child() {
    let Some(seed) = support::of_child() else {
        return;
    };
    support::tell(&cluster::run(seed, true).text);
}

#[test]
fn same_seed_same_trace() {
    support::assert_same_traces(support::wanted(DEFAULT), "clusters::child");
}
