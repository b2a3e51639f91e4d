//! Runs the state machine against a model of Linux's `fs/fuse`, with requests, replies, wake-ups and notifications reordered.
//!
//! `inode`, `pages` and `file` are the kernel; `adapter` and `client` are the mount. `POLYFS_SEED=n` prints one run's trace.

mod adapter;
mod client;
mod file;
mod inode;
mod marks;
mod pages;
mod scheduler;
mod scripts;
mod workloads;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use crate::marks::{MARKS, Mark};
use crate::workloads::{Programs, Workload};
use crate::world::World;

const SEEDS: u64 = 1000;

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("files are small")
}

/// Runs the seeds, which must reach all coverage marks but `rare`.
fn run(workload: Workload, rare: &[Mark]) {
    let seeds = polyfs_seeds::wanted(0..SEEDS);
    let count = seeds.end - seeds.start;
    let mut marks = BTreeSet::from_iter(rare.iter().copied());
    let (mut races, mut failures) = (BTreeMap::<_, u64>::new(), Vec::new());
    for seed in seeds {
        let world = World::new(seed, workload == Workload::Locked, count == 1);
        world.spawn("main", async move |world| {
            Programs::run(world, workload).await
        });
        let end = world.tasks.run(|| world.tick());
        if let Some(failure) = world.violation.take().or(end.err()) {
            // `cargo xtask planted` parses this line.
            eprintln!(
                "{workload:?} seed {seed} failed: {:?} {failure}",
                world.linux
            );
            failures.push(seed);
        }
        match world.race.get() {
            Some(race) => *races.entry(race).or_default() += 1,
            None => marks.extend(world.marks.take()),
        }
    }
    eprintln!("{workload:?}: {count} seeds, with excluded races in {races:?}");
    assert!(
        failures.is_empty(),
        "seeds {failures:?} failed; replay one with POLYFS_SEED"
    );
    if count >= SEEDS {
        let missed = Vec::from_iter(MARKS.iter().filter(|it| !marks.contains(it)));
        assert!(missed.is_empty(), "no seed reached {missed:?}");
        assert!(
            races.values().sum::<u64>() < count / 20,
            "too many seeds are excluded"
        );
    }
}

#[test]
fn locked_writers_see_a_local_file() {
    run(
        Workload::Locked,
        &[
            Mark::AppendMisplaced,
            Mark::ShortReadLoweredSize,
            Mark::ParallelWrites,
            Mark::RequestZeroed,
        ],
    );
}

#[test]
fn unlocked_writers_keep_their_stripes() {
    run(
        Workload::Stripes,
        &[
            Mark::RequestZeroed,
            Mark::ShortReadLoweredSize,
            Mark::RefreshIgnored,
            Mark::TruncationAwaited,
            Mark::AppendMisplaced,
        ],
    );
}

#[test]
fn writes_beyond_the_end_zero_no_bytes_of_another_mount() {
    run(
        Workload::Growth,
        &[
            Mark::RequestZeroed,
            Mark::ShortReadLoweredSize,
            Mark::RefreshIgnored,
            Mark::TruncationAwaited,
            Mark::AppendMisplaced,
        ],
    );
}

#[test]
fn write_back_zeroes_no_bytes_that_extend_a_dirty_page() {
    run(
        Workload::DirtyEnd,
        &[
            Mark::InodeLocked,
            Mark::ParallelWrites,
            Mark::ShortReadLoweredSize,
            Mark::RefreshIgnored,
            Mark::TruncationAwaited,
            Mark::AppendMisplaced,
        ],
    );
}

#[test]
fn followers_read_what_was_appended() {
    run(
        Workload::Log,
        &[
            Mark::RequestZeroed,
            Mark::ShortReadLoweredSize,
            Mark::RefreshIgnored,
            Mark::TruncationAwaited,
            Mark::PageLaundered,
            Mark::WriteBackMasked,
            Mark::WriteBackDrained,
            Mark::WriteBackHeldByTruncation,
            Mark::ParallelWrites,
        ],
    );
}

#[test]
fn the_kernel_converges_after_conflicts() {
    run(Workload::Conflicts, &[Mark::RequestZeroed]);
}
