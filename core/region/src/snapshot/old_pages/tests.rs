//! Data regions against a model that copies everything at each snapshot.

use alloc::collections::BTreeMap;
use alloc::vec;

use bytes::Bytes;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, VolumeId};
use polyfs_schema::level::Levels;
use polyfs_schema::request::Space;
use polyfs_schema::snapshot::VolumeEra;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::*;
use crate::mem::MemKv;
use crate::snapshot::changed_pages;
use crate::world::{PAGES, Reported, SPAN, World, name};

const VOLUME: VolumeId = VolumeId::DEFAULT;

fn new_world() -> World {
    World::new(Levels::BUILD.newest)
}

fn versions(world: &World) -> Vec<Version> {
    let (from, to) = key::all_of(Kind::OldChunk);
    scan(&world.regions[0], &from, &to, usize::MAX).unwrap()
}

/// After a sweep, each page that only snapshots read is kept once, and no other.
fn check_space(world: &mut World) {
    world.deliver_list_and_sweep();
    let (state, mut held) = (&world.regions[0], versions(world));
    held.retain(|(_, it)| *it != Record::Absent);
    let pages = held.iter().flat_map(|(_, it)| {
        it.covered()
            .within(PageMask::of(0..PAGES))
            .ranges()
            .flatten()
    });
    assert_eq!(
        (pages.count(), state.old_chunk_count()),
        (world.old_page_count(), held.len()),
        "space leaked"
    );
    assert_eq!(unneeded(state), Ok(vec![]));
}

#[test]
fn snapshots_never_change_and_keep_exactly_their_pages() {
    for seed in polyfs_seeds::wanted(0..30) {
        std::eprintln!("POLYFS_SEED={seed}");
        let (mut rng, mut world, mut first) = (SplitMix64::seed_from_u64(seed), new_world(), 0);
        let mut below = |bound: u32| rng.next_u32() % bound;
        let mut removed = BTreeMap::new();
        for _ in 0..100 {
            let parts = [(); 2].map(|()| {
                let unit = [1, PAGE][below(2) as usize];
                let start = below(SPAN / unit);
                (start * unit, (1 + below(SPAN / unit - start)) * unit)
            });
            let (chunk, byte) = (
                name(first + u64::from(below(3))),
                u8::try_from(below(256)).unwrap(),
            );
            match below(20) {
                0..6 => world.fill(chunk, &parts[..1], byte),
                6..8 => world.fill(chunk, &parts, byte),
                8 => world.fill(chunk, &parts[..1], 0),
                9 => {
                    world.delete(name(first));
                    first += 1;
                }
                10..14 => world.snapshot(),
                14..16 => removed.extend(world.snapshots.extract_if(.., |_, _| below(3) == 0)),
                // Changes and new snapshots come between a sweep's list and its batches.
                16..18 => world.deliver_list(),
                18 => assert_eq!(world.sweep(), 1),
                _ => check_space(&mut world),
            }
            world.check(parts[1]);
            world.check_changes(&world.snapshots, Reported::OnlyTouched);
            world.check_changes(&removed, Reported::Touched);
        }
        world.check((0, SPAN));
        world.snapshots.clear();
        check_space(&mut world);
        world.fill(name(first), &[(0, SPAN)], 1);
        assert_eq!(versions(&world), []);
    }
}

#[test]
fn a_delete_keeps_pages_in_a_region_unaware_of_the_snapshot() {
    let mut world = new_world();
    world.fill(name(0), &[(0, SPAN)], 1);
    world.snapshot();
    world.delete(name(0));
    world.check((0, SPAN));
}

#[test]
fn a_chunk_that_is_written_after_a_snapshot_stays_a_hole_and_leaves_nothing() {
    let mut world = new_world();
    world.snapshot();
    world.fill(name(0), &[(0, SPAN)], 1);
    assert_eq!(
        world.read(Some(Era(0)), name(0), (5, 3), true),
        DataFound::Reply(DataReply::Done, vec![0; 3].into())
    );
    assert_eq!(
        world.read(Some(Era(0)), name(0), (u32::MAX, 3), true),
        DataFound::Error(FsError::Invalid)
    );
    world.delete(name(0));
    assert_eq!(versions(&world), []);
}

#[test]
fn a_sweep_merges_versions_across_its_batches() {
    let mut world = new_world();
    world.fill(name(0), &[(0, SPAN)], 1);
    for step in 0..600 {
        world.snapshot();
        world.fill(name(0), &[(step / 100 * PAGE, PAGE)], 2);
    }
    world.snapshots.retain(|era, _| *era == Era(0));
    world.deliver_list();
    assert_eq!((world.sweep(), versions(&world).len()), (3, 1));
    world.check((0, SPAN));
}

#[test]
fn lost_old_pages_are_an_error_and_a_finding() {
    let mut world = new_world();
    world.fill(name(0), &[(0, SPAN)], 1);
    world.snapshot();
    world.fill(name(0), &[(0, 1)], 2);
    let old = versions(&world)[0].0;
    world.regions[0].delete_old_pages(&old).unwrap();
    assert_eq!(
        world.read(Some(Era(0)), name(0), (0, SPAN), true),
        DataFound::Error(FsError::Io)
    );
    assert_eq!(
        verify(&world.regions[0], None),
        Ok(vec![(old, ChunkState::Absent)])
    );
    assert_eq!(verify(&world.regions[0], Some(&old)), Ok(vec![]));
}

#[test]
fn only_zeroing_a_partial_page_under_a_snapshot_needs_space() {
    let mut world = new_world();
    assert_eq!(
        zeroing_allocates(&world.regions[0], &name(0), 1, PAGE),
        Ok(false)
    );
    world.snapshot();
    world.fill(name(0), &[(0, SPAN)], 1);
    assert_eq!(
        [0, 1].map(|at| zeroing_allocates(&world.regions[0], &name(0), at, PAGE).unwrap()),
        [false, true]
    );
}

#[test]
fn page_masks_cross_their_word_boundary() {
    let mask = PageMask::of(0..1)
        .with(PageMask::of(120..130))
        .with(PageMask::of(255..999));
    assert_eq!(Vec::from_iter(mask.ranges()), [0..1, 120..130, 255..256]);
    assert_eq!(
        Vec::from_iter(PageMask::ALL.without(mask).ranges()),
        [1..120, 130..255]
    );
}

#[test]
fn changes_are_reported_only_for_this_region_and_existing_snapshots() {
    let mut world = new_world();
    world.snapshot();
    world.snapshot();
    let at = VolumeEra {
        volume: VOLUME,
        era: Era(1),
    };
    let (here, elsewhere) = (name(0), name(16));
    let descriptor = Descriptor {
        space: Space::Data,
        places: Places {
            start: here.place().0,
            end: here.place().0 + 1,
        },
        epoch: Epoch(2),
    };
    let mut split = MemKv::default();
    crate::bootstrap(&mut split, &descriptor, None).unwrap();
    let query = |chunks: &[ChunkName]| {
        let chunks = Vec::from_iter(chunks.iter().map(|it| (*it, Era(0))));
        changed_pages::query(&split, at, &chunks).unwrap()
    };
    assert_eq!(
        query(&[here, elsewhere, here]),
        DataFound::Reply(DataReply::Changed(vec![PageMask::NONE]), Bytes::new())
    );
    assert_eq!(
        query(&[elsewhere, here]),
        DataFound::Refused(Refusal::NoRegion)
    );
    assert_eq!(
        world.changed(Era(2), Era(1), here),
        DataFound::Error(FsError::Invalid)
    );
    world.snapshots.remove(&Era(1));
    world.deliver_list();
    assert_eq!(
        world.changed(Era(0), Era(1), here),
        DataFound::Error(FsError::Stale)
    );
}
