//! Tests that the allocator never hands out a block that may still be referred to.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::weighted;
use proptest::collection::vec;
use proptest::prelude::{Strategy, any};
use proptest::sample::Index;

use super::allocator::{Allocator, Changes, Counts};
use super::run::BlockRun;

type Blocks = BTreeSet<(u32, u32)>;

fn blocks(run: BlockRun) -> impl Iterator<Item = (u32, u32)> {
    run.each().map(|one| (one.file, one.first))
}

/// The counts of a file of 60 blocks in which none is retired.
fn settled(used: u64) -> Counts {
    Counts {
        free: 60 - used,
        total: 60,
        retired: 0,
    }
}

/// A naive model of all references to blocks.
#[derive(Default)]
struct Oracle {
    /// What page maps refer to now, and did at each commit since.
    maps: Vec<BlockRun>,
    durable: Blocks,
    readers: Vec<(u64, Blocks)>,
    pins: Vec<BlockRun>,
}

impl Oracle {
    fn mapped(&self) -> Blocks {
        self.maps.iter().flat_map(|run| blocks(*run)).collect()
    }

    fn referred(&self) -> Blocks {
        let mut all = self.mapped();
        all.extend(&self.durable);
        all.extend(self.readers.iter().flat_map(|reader| &reader.1));
        all.extend(self.pins.iter().flat_map(|run| blocks(*run)));
        all
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Op {
    /// Allocates a run, and maps it in a batch that commits or aborts.
    Map {
        pins: bool,
        aborts: bool,
    },
    /// Allocates a run, and only pins it.
    Pin,
    /// Drops the end of a mapped run, or all of it.
    Truncate,
    Checkpoint,
    Enter,
    Leave,
    Unpin,
}

/// An operation, the run, reader or pin that it applies to, and its length.
type Step = (Op, Index, Index);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let map = |pins, aborts| Op::Map { pins, aborts };
    let op = weighted(&[
        (16, map(false, false)),
        (4, map(false, true)),
        (4, map(true, false)),
        (1, map(true, true)),
        (5, Op::Pin),
        (20, Op::Truncate),
        (10, Op::Checkpoint),
        (10, Op::Enter),
        (10, Op::Leave),
        (10, Op::Unpin),
    ]);
    vec((op, any::<Index>(), any::<Index>()), 0..300)
}

fn apply((op, target, length): Step, space: &mut Allocator, oracle: &mut Oracle) {
    let length_below = |bound: u32| u32::try_from(length.index(bound as usize)).unwrap();
    match op {
        Op::Map { .. } | Op::Pin => {
            let count = 1 + length_below(8);
            let Some(run) = space.take(count).or_else(|| space.take_some(count)) else {
                return;
            };
            let referred = oracle.referred();
            assert!(
                blocks(run).all(|block| !referred.contains(&block)),
                "{run:?} is referred to"
            );
            let mut changes = Changes::default();
            if matches!(op, Op::Pin | Op::Map { pins: true, .. }) {
                space.pin(run);
                oracle.pins.push(run);
                if op == Op::Pin {
                    return;
                }
            }
            space.map(run);
            changes.mapped.push(run);
            if matches!(op, Op::Map { aborts: true, .. }) {
                return space.abort(changes);
            }
            oracle.maps.push(run);
            space.commit(changes);
        }
        Op::Truncate if !oracle.maps.is_empty() => {
            let whole = oracle.maps.swap_remove(target.index(oracle.maps.len()));
            let cut = whole.first + length_below(whole.count);
            let kept = BlockRun {
                count: cut - whole.first,
                ..whole
            };
            let dropped = BlockRun {
                first: cut,
                count: whole.end() - cut,
                ..whole
            };
            if kept.count > 0 {
                oracle.maps.push(kept);
            }
            space.commit(Changes {
                mapped: vec![],
                dropped: vec![dropped],
            });
        }
        Op::Checkpoint => {
            let epoch = space.freeze();
            oracle.durable = oracle.mapped();
            space.durable_through(epoch);
        }
        Op::Enter => oracle.readers.push((space.enter(), oracle.mapped())),
        Op::Leave if !oracle.readers.is_empty() => {
            let reader = oracle
                .readers
                .swap_remove(target.index(oracle.readers.len()));
            space.leave(reader.0);
        }
        Op::Unpin if !oracle.pins.is_empty() => {
            let pin = oracle.pins.swap_remove(target.index(oracle.pins.len()));
            space.unpin(pin);
        }
        Op::Truncate | Op::Leave | Op::Unpin => {}
    }
}

#[test]
fn referenced_blocks_are_never_allocated_and_no_block_leaks() {
    check_property(400, steps(), |steps| {
        let (mut space, mut oracle) = (Allocator::default(), Oracle::default());
        space.grow(0, 40);
        space.grow(1, 20);
        for step in steps {
            apply(step, &mut space, &mut oracle);
        }
        for (epoch, _) in std::mem::take(&mut oracle.readers) {
            space.leave(epoch);
        }
        for pin in std::mem::take(&mut oracle.pins) {
            space.unpin(pin);
        }
        let epoch = space.freeze();
        space.durable_through(epoch);
        let used = oracle.mapped().len() as u64;
        space.check_invariants();
        assert_eq!(space.counts(), settled(used));
    });
}

#[test]
fn the_free_map_is_rebuilt_at_open() {
    check_property(100, steps(), |steps| {
        let (mut space, mut oracle) = (Allocator::default(), Oracle::default());
        space.grow(0, 60);
        for step in steps {
            apply(step, &mut space, &mut oracle);
        }
        let mut derived = Allocator::default();
        derived.add_file(0, 60);
        assert!(oracle.maps.iter().all(|run| derived.try_map(*run)));
        let pins: BTreeMap<u32, BlockRun> =
            oracle.pins.iter().map(|run| (run.first, *run)).collect();
        for pin in pins.values() {
            assert!(derived.pin_fits(*pin));
            derived.pin(*pin);
        }
        derived.derive_free();
        let mut used = oracle.mapped();
        used.extend(oracle.pins.iter().flat_map(|run| blocks(*run)));
        assert_eq!(derived.counts(), settled(used.len() as u64));
        while let Some(run) = derived.take(1) {
            assert!(blocks(run).all(|block| !used.contains(&block)));
        }
    });
}

#[test]
fn two_page_maps_never_share_a_block() {
    let mut space = Allocator::default();
    space.add_file(0, 8);
    assert!(space.try_map(BlockRun {
        file: 0,
        first: 2,
        count: 3
    }));
    assert!(!space.try_map(BlockRun {
        file: 0,
        first: 4,
        count: 1
    }));
    assert!(
        !space.try_map(BlockRun {
            file: 0,
            first: 7,
            count: 2
        }),
        "nor lie past the end"
    );
    assert!(!space.try_map(BlockRun {
        file: 1,
        first: 0,
        count: 1
    }));
}

#[test]
fn small_runs_are_adjacent_and_avoid_holes() {
    let mut space = Allocator::default();
    space.grow(0, 1024);
    space.take(512).unwrap();
    for first in [10, 20, 30] {
        space.put_back(BlockRun {
            file: 0,
            first,
            count: 1,
        });
    }
    let runs: Vec<BlockRun> = (0..40).map(|_| space.take(2).unwrap()).collect();
    let adjacent = |pair: &[BlockRun]| pair[0].end() == pair[1].first;
    assert!(runs.windows(2).all(adjacent), "{runs:?}");
    let rest = space.take_some(1024).unwrap();
    assert_eq!(rest.first, runs[39].end());
    space.put_hole(rest);
    let singles: Vec<u32> = (0..3).map(|_| space.take(1).unwrap().first).collect();
    assert_eq!(singles, [10, 20, 30], "what is backed");
    assert_eq!(
        space.take(1).unwrap().first,
        rest.first,
        "and then what is not"
    );
}

#[test]
fn small_runs_fill_gaps_when_free_space_is_fragmented() {
    let mut space = Allocator::default();
    space.grow(0, 1024);
    space.take(512).unwrap();
    for number in 0..130 {
        space.put_back(BlockRun {
            file: 0,
            first: number * 2,
            count: 1,
        });
    }
    let taken: Vec<u32> = (0..4).map(|_| space.take(1).unwrap().first).collect();
    assert_eq!(taken, [0, 2, 512, 513], "until an eighth is left");
}

#[test]
fn the_unused_end_of_a_grown_file_can_be_punched() {
    let mut space = Allocator::default();
    space.grow(0, 100);
    space.take(30).unwrap();
    let run = space.take_unpunched(u32::MAX, 1).unwrap();
    assert_eq!((run.first, run.count), (30, 70));
}
