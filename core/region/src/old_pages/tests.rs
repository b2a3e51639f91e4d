//! Data regions against a model that copies everything at each snapshot.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;

use bytes::Bytes;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, Fence, VolumeId};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, DataOp, Space};
use polyfs_schema::snapshot::{SnapshotList, VolumeEra};
use polyfs_schema::time::Timestamp;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::*;
use crate::mem::MemKv;
use crate::{changed_pages, garbage};

const VOLUME: VolumeId = VolumeId::DEFAULT;
/// The part of each chunk that tests use.
const SPAN: u32 = 6 * PAGE;

/// A chunk's content, and the number of the last change to each page.
#[derive(Clone)]
struct Content(Vec<u8>, [u64; 6]);
type Chunks = BTreeMap<ChunkName, Content>;

#[derive(Default)]
struct World {
    state: MemKv,
    era: Era,
    changes: u64,
    live: Chunks,
    snapshots: BTreeMap<Era, Chunks>,
    names: BTreeSet<ChunkName>,
}

fn name(number: u64) -> ChunkName {
    ChunkName {
        ino: Ino(7),
        version: 1,
        number,
    }
}

impl World {
    fn new() -> Self {
        let mut world = Self::default();
        let descriptor = Descriptor {
            space: Space::Data,
            places: Places::ALL,
            epoch: Epoch(1),
        };
        crate::bootstrap(&mut world.state, &descriptor, None).unwrap();
        world
    }

    fn stamp(&self) -> VolumeEra {
        VolumeEra {
            volume: VOLUME,
            era: self.era,
        }
    }

    /// The region is not notified.
    fn snapshot(&mut self) {
        self.snapshots.insert(self.era, self.live.clone());
        self.era = self.era.next();
    }

    fn apply(&mut self, op: &DataOp, payload: Vec<u8>) {
        let response = data::apply(&mut self.state, Timestamp::default(), op, &payload.into());
        assert_eq!(response, Ok(Answer::Data(Ok(DataReply::Done))));
    }

    fn fill(&mut self, chunk: ChunkName, parts: &[(u32, u32)], byte: u8) {
        self.changes += 1;
        self.names.insert(chunk);
        let content = self
            .live
            .entry(chunk)
            .or_insert_with(|| Content(vec![0; SPAN as usize], [0; 6]));
        let (mut bytes, fence) = (0, Fence(0));
        for (at, len) in parts.iter().map(|(at, len)| (*at as usize, *len as usize)) {
            content.0[at..at + len].copy_from_slice(&vec![byte; len]);
            content.1[at / PAGE_BYTES..(at + len).div_ceil(PAGE_BYTES)].fill(self.changes);
            bytes += len;
        }
        let op = match *parts {
            [(offset, len)] if byte == 0 => DataOp::Zero {
                chunk,
                fence,
                offset,
                len,
            },
            [(offset, _)] => DataOp::Write {
                chunk,
                fence,
                offset,
            },
            _ => DataOp::Scatter {
                chunk,
                fence,
                parts: parts.to_vec(),
            },
        };
        let stamp = self.stamp();
        era::raise(&mut self.state, stamp).unwrap();
        self.apply(&op, vec![byte; bytes]);
    }

    /// Only the metadata region that reclaims the chunk is sure to know the era.
    fn delete(&mut self, chunk: ChunkName) {
        let mut meta = MemKv::default();
        era::raise(&mut meta, self.stamp()).unwrap();
        self.live.remove(&chunk);
        self.apply(
            &DataOp::delete(vec![chunk], &garbage::eras(&meta, &[chunk]).unwrap()),
            vec![],
        );
    }

    fn deliver_list(&mut self) {
        self.changes += 1;
        let list = SnapshotList {
            revision: self.changes,
            until: self.era,
            kept: self.snapshots.keys().copied().collect(),
        };
        era::learn(&mut self.state, VOLUME, &list).unwrap();
    }

    /// Returns the number of batches.
    fn sweep(&mut self) -> usize {
        let next = |from: &Vec<u8>| sweep(&mut self.state, Places::ALL, from).unwrap();
        core::iter::successors(Some(Vec::new()), next).count()
    }

    fn read(
        &self,
        era: Era,
        chunk: ChunkName,
        (offset, len): (u32, u32),
        absent_is_hole: bool,
    ) -> DataFound {
        read(
            &self.state,
            era,
            &ChunkRead {
                chunk,
                fence: Fence(0),
                offset,
                len,
                absent_is_hole,
            },
        )
        .unwrap()
    }

    fn check_reads(&self, (offset, len): (u32, u32)) {
        let part = |it: &Content| Bytes::copy_from_slice(&it.0[offset as usize..][..len as usize]);
        for chunk in &self.names {
            assert!(
                self.state.read_chunk(chunk, offset, len).unwrap()
                    == self.live.get(chunk).map(part),
                "live data differs"
            );
            for (era, chunks) in &self.snapshots {
                let expected = chunks
                    .get(chunk)
                    .map_or(DataFound::Error(FsError::Io), |it| {
                        DataFound::Reply(DataReply::Done, part(it))
                    });
                assert!(
                    self.read(*era, *chunk, (offset, len), false) == expected,
                    "a snapshot changed: {era:?}, {chunk:?}"
                );
            }
        }
    }

    fn changed(&self, since: Era, era: Era, chunk: ChunkName) -> DataFound {
        let volume = VOLUME;
        changed_pages::query(&self.state, VolumeEra { volume, era }, &[(chunk, since)]).unwrap()
    }

    /// Between two snapshots that exist, exactly the touched pages are reported. After a removed one, at least those.
    fn check_changes(&self, removed: &BTreeMap<Era, Chunks>) {
        let used = PageMask::of(0..6);
        for (since, earlier) in self.snapshots.iter().chain(removed) {
            for (era, later) in self.snapshots.range(since.next()..) {
                for (chunk, content) in later {
                    let is_touched = |page: &u32| {
                        let change = |it: &Content| it.1[*page as usize];
                        earlier.get(chunk).map(change) != Some(change(content))
                    };
                    let touched = (0..6).filter(is_touched);
                    let touched = touched.fold(PageMask::NONE, |all, page| {
                        all.with(PageMask::of(page..page + 1))
                    });
                    let DataFound::Reply(DataReply::Changed(masks), _) =
                        self.changed(*since, *era, *chunk)
                    else {
                        panic!("no response for {chunk:?}");
                    };
                    let is_covered = touched.without(masks[0]) == PageMask::NONE;
                    assert!(is_covered, "a change is missed: {since:?} to {era:?}");
                    if !removed.contains_key(since) {
                        assert_eq!(masks[0].within(used), touched, "{since:?} to {era:?}");
                    }
                }
            }
        }
    }

    fn versions(&self) -> Vec<Version> {
        let (from, to) = key::all_of(Kind::OldChunk);
        scan(&self.state, &from, &to, usize::MAX).unwrap()
    }

    /// After a sweep, each page that only snapshots read is kept once, and no other.
    fn check_space(&mut self) {
        self.deliver_list();
        self.sweep();
        let mut needed = BTreeSet::new();
        for (chunk, content) in self.snapshots.values().flatten() {
            let is_old = |page: &usize| {
                self.live
                    .get(chunk)
                    .is_none_or(|it| it.1[*page] != content.1[*page])
            };
            needed.extend(
                (0..6)
                    .filter(is_old)
                    .map(|page| (chunk, page, content.1[page])),
            );
        }
        let mut held = self.versions();
        held.retain(|(_, it)| *it != Record::Absent);
        let pages = held
            .iter()
            .flat_map(|(_, it)| it.covered().within(PageMask::of(0..6)).ranges().flatten());
        assert_eq!(
            (pages.count(), self.state.old_chunk_count()),
            (needed.len(), held.len()),
            "space leaked"
        );
        assert_eq!(unneeded(&self.state), Ok(vec![]));
    }
}

#[test]
fn snapshots_never_change_and_keep_exactly_their_pages() {
    for seed in polyfs_seeds::wanted(0..30) {
        std::eprintln!("POLYFS_SEED={seed}");
        let (mut rng, mut world, mut first) = (SplitMix64::seed_from_u64(seed), World::new(), 0);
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
                _ => world.check_space(),
            }
            world.check_reads(parts[1]);
            world.check_changes(&removed);
        }
        world.check_reads((0, SPAN));
        world.snapshots.clear();
        world.check_space();
        world.fill(name(first), &[(0, SPAN)], 1);
        assert_eq!(world.versions(), []);
    }
}

#[test]
fn a_delete_keeps_pages_in_a_region_unaware_of_the_snapshot() {
    let mut world = World::new();
    world.fill(name(0), &[(0, SPAN)], 1);
    world.snapshot();
    world.delete(name(0));
    world.check_reads((0, SPAN));
}

#[test]
fn a_chunk_that_is_written_after_a_snapshot_stays_a_hole_and_leaves_nothing() {
    let mut world = World::new();
    world.snapshot();
    world.fill(name(0), &[(0, SPAN)], 1);
    assert_eq!(
        world.read(Era(0), name(0), (5, 3), true),
        DataFound::Reply(DataReply::Done, vec![0; 3].into())
    );
    assert_eq!(
        world.read(Era(0), name(0), (u32::MAX, 3), true),
        DataFound::Error(FsError::Invalid)
    );
    world.delete(name(0));
    assert_eq!(world.versions(), []);
}

#[test]
fn a_sweep_merges_versions_across_its_batches() {
    let mut world = World::new();
    world.fill(name(0), &[(0, SPAN)], 1);
    for step in 0..600 {
        world.snapshot();
        world.fill(name(0), &[(step / 100 * PAGE, PAGE)], 2);
    }
    world.snapshots.retain(|era, _| *era == Era(0));
    world.deliver_list();
    assert_eq!((world.sweep(), world.versions().len()), (3, 1));
    world.check_reads((0, SPAN));
}

#[test]
fn lost_old_pages_are_an_error_and_a_finding() {
    let mut world = World::new();
    world.fill(name(0), &[(0, SPAN)], 1);
    world.snapshot();
    world.fill(name(0), &[(0, 1)], 2);
    let old = world.versions()[0].0;
    world.state.delete_old_pages(&old).unwrap();
    assert_eq!(
        world.read(Era(0), name(0), (0, SPAN), true),
        DataFound::Error(FsError::Io)
    );
    assert_eq!(
        verify(&world.state, None),
        Ok(vec![(old, ChunkState::Absent)])
    );
    assert_eq!(verify(&world.state, Some(&old)), Ok(vec![]));
}

#[test]
fn only_zeroing_a_partial_page_under_a_snapshot_needs_space() {
    let mut world = World::new();
    assert_eq!(
        zeroing_allocates(&world.state, &name(0), 1, PAGE),
        Ok(false)
    );
    world.snapshot();
    world.fill(name(0), &[(0, SPAN)], 1);
    assert_eq!(
        [0, 1].map(|at| zeroing_allocates(&world.state, &name(0), at, PAGE).unwrap()),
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
    let mut world = World::new();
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
