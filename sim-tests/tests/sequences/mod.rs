//! Every sequence of up to two operations, with a power cut at every write and sync. `POLYFS_DEPTH=3` allows three. A
//! sequence's number serves as its seed.

use polyfs_sim_tests::sequences::{Effort, Sequences};

use crate::support;

/// The distance between the sampled sequences. It is prime, so that both operations vary.
const STRIDE: u64 = 89;

fn depth() -> usize {
    let asked = std::env::var("POLYFS_DEPTH").ok();
    asked.map_or(2, |depth| depth.parse().expect("POLYFS_DEPTH is a number"))
}

#[test]
fn seeds() {
    let mut sequences = Sequences::new(depth());
    let count = sequences.count();
    let existing = 1..=count as u64;
    let is_selected = |number: &u64| polyfs_seeds::runs_all() || number % STRIDE == 1;
    let (mut ran, mut total) = (0, Effort::default());
    support::sweep(existing.clone().filter(is_selected), count).run(|number| {
        if existing.contains(&number) {
            let effort = sequences
                .run(number)
                .unwrap_or_else(|error| panic!("{error}"));
            ran += 1;
            total.cuts += effort.cuts;
            total.starts += effort.starts;
        }
    });
    // `cargo xtask sim` matches both texts.
    assert!(
        ran > 0,
        "no such sequence: at this POLYFS_DEPTH they have the numbers 1 to {count}"
    );
    println!("{ran} of {count} sequences: {total:?}");
}
