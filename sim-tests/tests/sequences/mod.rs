//! Every sequence of up to two operations with a power cut at every write and sync; POLYFS_DEPTH=3 makes it three. A
//! sequence's number stands where others have a seed: POLYFS_SEED=N tries one, POLYFS_SEEDS=A..B several (B excluded).

use std::sync::atomic::{AtomicBool, Ordering};

use polyfs_sim_tests::sequences::{Effort, Sequences};

use crate::support;

/// The sequences are shared by so many tests, which run side by side.
const PARTS: u64 = 8;

fn depth() -> usize {
    let asked = std::env::var("POLYFS_DEPTH").ok();
    asked.map_or(2, |depth| depth.parse().expect("POLYFS_DEPTH is a number"))
}

fn part(part: u64) {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);
    support::show_log();
    let requested = support::requested();
    // The first test takes all requested sequences: listing them in every test costs more than running a few.
    if requested.is_some() && IS_TAKEN.swap(true, Ordering::Relaxed) {
        return;
    }
    let mut sequences = Sequences::new(depth());
    let own = match requested {
        Some(numbers) => Vec::from_iter(
            sequences
                .part(0, 1)
                .into_iter()
                .filter(|it| numbers.contains(it)),
        ),
        None => sequences.part(part, PARTS),
    };
    let count = sequences.count();
    // `cargo xtask sim` matches this text.
    assert!(
        !own.is_empty(),
        "no such sequence: at this POLYFS_DEPTH they have the numbers 1 to {count}"
    );
    let (mut failed, mut all) = (Vec::new(), Effort::default());
    for number in &own {
        if failed.len() >= support::failures_max() {
            break;
        }
        match sequences.run(*number) {
            Ok(Effort { cuts, starts }) => {
                all.cuts += cuts;
                all.starts += starts;
            }
            Err(wrong) => {
                println!("seed {number} failed: {wrong}");
                failed.push(*number);
            }
        }
    }
    println!("{} of {count} sequences: {all:?}", own.len());
    assert!(failed.is_empty(), "sequences {failed:?} failed");
}

#[test]
fn seeds_0() {
    part(0);
}

#[test]
#[ignore = "nightly"]
fn seeds_1() {
    part(1);
}

#[test]
#[ignore = "nightly"]
fn seeds_2() {
    part(2);
}

#[test]
#[ignore = "nightly"]
fn seeds_3() {
    part(3);
}

#[test]
#[ignore = "nightly"]
fn seeds_4() {
    part(4);
}

#[test]
#[ignore = "nightly"]
fn seeds_5() {
    part(5);
}

#[test]
#[ignore = "nightly"]
fn seeds_6() {
    part(6);
}

#[test]
#[ignore = "nightly"]
fn seeds_7() {
    part(7);
}
