//! Sealed blocks against a byte model, and their edge cases.

use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::erasure::ErasureOp;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, NodeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{
    Answer, ChunkName, ChunkRead, ChunkState, DataOp, DataQuery, DataReply, Refusal,
};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::erasure::sealed;
use crate::query::{self, DataFound};
use crate::world::{DONE, Entry, PAGE, SPAN, World};

/// The first chunk of a file.
fn name(file: u32) -> ChunkName {
    ChunkName {
        ino: Ino(file.into()),
        version: 1,
        number: 0,
    }
}

fn run(seed: u64) -> World {
    let (mut rng, mut world) = (SplitMix64::seed_from_u64(seed), World::new(Level(7)));
    let mut below = |bound: u32| rng.next_u32() % bound;
    // Each of these may arrive late, twice or never.
    let (mut sent, mut first) = (Vec::<Entry>::new(), 1);
    for _ in 0..120 {
        let parts = [(); 2].map(|()| {
            let unit = [1, PAGE, SPAN][below(3) as usize];
            let start = below(SPAN / unit);
            (start * unit, (1 + below(SPAN / unit - start)) * unit)
        });
        let (chunk, byte) = (name(first + below(2)), u8::try_from(below(256)).unwrap());
        let next = sent.len();
        match below(30) {
            0..5 => world.fill(chunk, &parts[..1], byte),
            5 => world.fill(chunk, &parts, byte),
            6 => world.fill(chunk, &parts[..1], 0),
            7 => {
                world.delete(name(first));
                first += 1;
            }
            8..11 => world.snapshot(),
            11 => world.snapshots.retain(|_, _| below(2) > 0),
            12..14 => assert_eq!(world.deliver_list_and_sweep(), world.regions.len()),
            14 => world.split(chunk),
            15..21 => sent.extend(world.begin_seal(chunk).into_iter().flatten()),
            21..24 => sent.extend(
                world
                    .begin_replace(
                        name(first + below(3) - 1),
                        byte % 5,
                        NodeId(below(8).into()),
                    )
                    .into_iter()
                    .flatten(),
            ),
            _ => {
                if let Some(entry) = sent.iter().rev().nth(below(9) as usize) {
                    world.deliver(entry.clone());
                }
            }
        }
        if let Some(finish) = sent.get(next).filter(|_| below(2) == 0) {
            assert!(world.deliver(finish.clone()));
        }
        world.check(parts[1]);
    }
    world.delete(name(first));
    world.delete(name(first + 1));
    for entry in sent.into_iter().filter(|_| below(2) == 0) {
        world.deliver(entry);
    }
    world.check((0, SPAN));
    world
}

#[test]
fn sealing_changes_no_read_and_leaks_no_shard() {
    let (mut covered, mut runs) = (BTreeSet::new(), 0);
    for seed in polyfs_seeds::wanted(0..40) {
        std::eprintln!("POLYFS_SEED={seed}");
        let mut world = run(seed);
        world.snapshots.clear();
        world.deliver_list_and_sweep();
        assert!(world.shards.is_empty(), "a shard leaked");
        for state in &world.regions {
            assert_eq!(sealed::blocks(state, None, 1), Ok(vec![]));
            assert_eq!(state.chunk_names().count() + state.old_chunk_count(), 0);
        }
        covered.append(&mut world.covered);
        runs += 1;
    }
    assert!(runs < 40 || covered.len() == 6, "covered only {covered:?}");
}

/// Sealed chunks of 5,000 bytes.
fn with_blocks(count: u32) -> World {
    let mut world = World::new(Level(7));
    for chunk in (0..count).map(name) {
        world.fill(chunk, &[(0, 5000)], 1);
        let [seal, ..] = world.begin_seal(chunk).unwrap();
        assert!(world.deliver(seal));
    }
    world
}

#[test]
fn a_takeover_fences_a_sealed_chunk_without_unsealing_it() {
    let (mut world, chunk, none) = (with_blocks(1), name(0), Bytes::new());
    let zero = |fence, offset| DataOp::Zero {
        chunk,
        fence: Fence(fence),
        offset,
        len: SPAN,
    };
    assert_eq!(world.apply(chunk, zero(2, 5000), &none, None), DONE);
    assert_eq!(
        sealed::must_unseal(world.state(chunk), &zero(1, 0), 0),
        Ok(None)
    );
    assert_eq!(
        world.apply(chunk, zero(1, 0), &none, None),
        Answer::Refused(Refusal::Fenced)
    );
    assert_eq!(
        world.apply(chunk, zero(2, 4999), &none, None),
        Answer::Refused(Refusal::Busy)
    );
    assert_eq!(
        world.apply(
            chunk,
            DataOp::RaiseFence {
                chunk,
                fence: Fence(3)
            },
            &none,
            None
        ),
        DONE
    );
    let state = &world.regions[0];
    let found = [2, 3, 4].map(Fence).map(|fence| {
        let read = ChunkRead {
            chunk,
            fence,
            offset: 0,
            len: 1,
            absent_is_hole: true,
        };
        query::data(
            state,
            &DataQuery::ReadAt {
                read,
                position: None,
            },
        )
        .unwrap()
    });
    assert!(matches!(
        found,
        [
            DataFound::Refused(Refusal::Fenced),
            DataFound::Reply(DataReply::Sealed(_), _),
            DataFound::RaiseFence { .. }
        ]
    ));
    let verified = DataReply::Verified(vec![ChunkState::Whole, ChunkState::Absent]);
    assert_eq!(
        query::data(
            state,
            &DataQuery::Verify {
                chunks: vec![chunk, name(1)]
            }
        ),
        Ok(DataFound::Reply(verified, none))
    );
}

#[test]
fn invalid_entries_change_nothing() {
    let chunk = name(0);
    let answer = World::new(Level(6)).propose(ErasureOp::MarkIdle {
        chunks: vec![chunk],
    });
    assert_eq!(answer, Answer::Data(Err(FsError::Unsupported)));

    let mut world = World::new(Level(7));
    world.fill(chunk, &[(0, 5000)], 1);
    let [seal, _, (unseal, _)] = world.begin_seal(chunk).unwrap();
    let (before, invalid) = (world.regions.clone(), Answer::Data(Err(FsError::Invalid)));
    assert_eq!(
        world.propose(ErasureOp::BeginSeal {
            chunks: vec![chunk],
            nodes: vec![NodeId(1); 4]
        }),
        invalid
    );
    let ErasureOp::Seal { mut blocks } = seal.0.clone() else {
        panic!("not a seal");
    };
    blocks[0].1.shards[0].node = NodeId(9);
    assert!(!world.deliver((
        ErasureOp::Seal {
            blocks: blocks.clone()
        },
        Bytes::new()
    )));
    blocks[0].1.length = u32::MAX;
    assert_eq!(world.propose(ErasureOp::Seal { blocks }), invalid);
    assert!(world.regions == before);

    assert!(world.deliver(seal));
    assert!(!world.deliver((unseal, vec![2; 5000].into())));
    world.check((0, SPAN));
}

#[test]
fn candidates_are_large_and_dense_and_lose_their_mark_when_written() {
    let mut world = World::new(Level(7));
    for (file, first, pages) in [(0, 0, 64), (1, 0, 63), (2, 100, 100)] {
        let write = DataOp::Write {
            chunk: name(file),
            fence: Fence(0),
            offset: first * PAGE,
        };
        world.apply(
            name(file),
            write,
            &vec![1; pages * PAGE as usize].into(),
            None,
        );
    }
    let (chunk, marked) = (name(0), world.time);
    let scan = |world: &World, wanted: bool| {
        let (first, after) = sealed::candidates(&world.regions[0], None, 2, &|_| wanted).unwrap();
        let (rest, end) =
            sealed::candidates(&world.regions[0], after.as_ref(), 2, &|_| wanted).unwrap();
        assert_eq!(end, None);
        Vec::from_iter(
            first
                .iter()
                .chain(&rest)
                .map(|it| (it.chunk, it.idle_since)),
        )
    };
    assert!(scan(&world, false).is_empty());
    assert_eq!(scan(&world, true), [(chunk, None)]);
    for _ in 0..2 {
        let [_, cancel, _] = world.begin_seal(chunk).unwrap();
        assert!(world.deliver(cancel));
        assert_eq!(scan(&world, true), [(chunk, Some(marked))]);
        world.time.seconds += 1;
    }
    world.fill(chunk, &[(0, 1)], 2);
    assert_eq!(scan(&world, true), [(chunk, None)]);
}

#[test]
fn deleted_blocks_outlive_their_tombstones_and_are_swept_in_batches() {
    let count = u32::try_from(sealed::changes::SWEEP_BATCH).unwrap() + 1;
    let (mut world, chunk) = (with_blocks(count), name(0));
    world.snapshot();
    for file in 0..count {
        world.delete(name(file));
        world.time.seconds += 86_400;
    }
    let late = DataOp::Write {
        chunk,
        fence: Fence(0),
        offset: 0,
    };
    assert_eq!(
        world.apply(chunk, late, &"late".into(), None),
        Answer::Refused(Refusal::Fenced)
    );
    assert_eq!(world.deliver_list_and_sweep(), 2);
    world.check((0, SPAN));
    assert_eq!(world.shards.len(), 4 * count as usize);
    world.snapshots.clear();
    assert_eq!((world.deliver_list_and_sweep(), world.shards.len()), (2, 0));
}
