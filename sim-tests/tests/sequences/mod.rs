//! Every sequence of up to two operations with a power cut at every write and sync; POLYFS_DEPTH=3 makes it three. A
//! sequence's number stands where others have a seed: POLYFS_SEED=N tries one, POLYFS_SEEDS=A..B several (B excluded).

use polyfs_sim_tests::sequences::{Effort, Sequences};

use crate::support;

/// The sequences are shared by so many tests, which run side by side.
const PARTS: u64 = 8;
const ALL: std::ops::Range<u64> = 1..u64::MAX;

fn depth() -> usize {
    let asked = std::env::var("POLYFS_DEPTH").ok();
    asked.map_or(2, |depth| depth.parse().expect("POLYFS_DEPTH is a number"))
}

fn part(part: u64) {
    support::show_log();
    let wanted = support::wanted(ALL);
    // Who asks for some has shared them out already, and to list all costs more than to try a few.
    let parts = if wanted == ALL { PARTS } else { 1 };
    if part >= parts {
        return;
    }
    let mut sequences = Sequences::new(depth());
    let own = sequences.part(part, parts).into_iter();
    let own: Vec<u64> = own.filter(|number| wanted.contains(number)).collect();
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
    println!("{} of {} sequences: {all:?}", own.len(), sequences.count());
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
