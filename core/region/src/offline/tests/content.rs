//! Repairs of files, clones and snapshots whose metadata and chunks disagree.

use polyfs_schema::clone::{Base, Origin};
use polyfs_schema::request::{Answer, DataReply};
use polyfs_schema::snapshot::{Era, RegionEra, SnapshotList, VolumeEra};
use polyfs_schema::volume::chunk_version;

use super::*;
use crate::lost;
use crate::snapshot::old_pages;
use crate::snapshot::old_records::SnapshotView;

const FILE: Ino = ino(1, 2);
const DONE: Answer = Answer::Data(Ok(DataReply::Done));
const ORIGIN: Origin = Origin {
    snapshot: VolumeEra {
        volume: VolumeId::DEFAULT,
        era: Era(0),
    },
    ino: ino(2, 9),
    version: 2,
    written: true,
};

/// A cluster with one file of 5000 bytes, whose chunk the data region lacks.
fn with_file(version: u64, written: bool) -> Vec<MemKv> {
    let mut regions = empty();
    run(&mut regions, &make(ROOT, FILE, FileKind::Regular));
    let mut file = inode::expect(&regions[0], FILE).unwrap();
    (file.size, file.mapped) = (5000, 1);
    inode::put(&mut regions[0], FILE, &file).unwrap();
    runs::rewrite(&mut regions[0], FILE, 0, 1, |_| Some((version, written))).unwrap();
    regions
}

/// The same with a file that borrows its chunk from [`ORIGIN`], whose inode is lost.
fn with_clone() -> Vec<MemKv> {
    let mut regions = with_file(chunk_version(VolumeId(2), 0), false);
    let base = Base {
        first: 0,
        end: 1,
        origin: ORIGIN,
    };
    region::write(&mut regions[0], &key::base(FILE, 0), &base).unwrap();
    write(&mut regions[DATA], ORIGIN.chunk(0), "origin");
    regions
}

/// The volume has had snapshot 0, and no region knows.
fn after_snapshot() -> RepairContext {
    let mut context = RepairContext::new(Level(8));
    let known = RegionEra {
        era: Era(1),
        ..RegionEra::default()
    };
    context.eras.insert(VolumeId::DEFAULT, known);
    context
}

fn apply(state: &mut MemKv, op: &DataOp, payload: &'static str) -> Answer {
    data::apply(state, Timestamp::default(), op, &payload.into()).unwrap()
}

fn write(state: &mut MemKv, chunk: ChunkName, payload: &'static str) -> Answer {
    let (fence, offset) = (Fence(0), 0);
    apply(
        state,
        &DataOp::Write {
            chunk,
            fence,
            offset,
        },
        payload,
    )
}

/// The file's chunk, and whether it is marked as written.
fn mapped(state: &dyn KvRead) -> (ChunkName, bool) {
    let run = chunk_runs(state, FILE, 0, 1).unwrap()[0];
    let chunk = ChunkName {
        ino: FILE,
        version: run.version,
        number: 0,
    };
    (chunk, run.written)
}

#[test]
fn borrowed_data_outlives_the_lost_inode_of_its_source() {
    let (mut after, repairs) = repaired_with(&with_clone(), &after_snapshot());
    assert!(repairs.incomplete.is_empty());
    let chunks = garbage::list(&after[1], 9).unwrap();
    assert_eq!(chunks, [ORIGIN.chunk(0)]);
    let eras = garbage::eras(&after[1], &chunks).unwrap();
    apply(&mut after[DATA], &DataOp::delete(chunks, &eras), "");
    let borrower = polyfs_schema::clone::Borrower {
        ino: FILE,
        at: None,
    };
    let read = ORIGIN.read(borrower, 0, 0, 6).chunk_read().unwrap();
    assert_eq!(
        old_pages::read(&after[DATA], Era(0), &read).unwrap(),
        crate::query::DataFound::Reply(DataReply::Done, "origin".into()),
        "borrowed data was deleted"
    );
}

#[test]
fn a_missing_chunk_gets_a_new_placeholder_in_each_recovery() {
    let (mut after, repairs) = repaired(&with_file(2, true));
    let (first, written) = mapped(&after[0]);
    assert!(
        lost::is_placeholder(&first),
        "an append would hide the loss"
    );
    assert!(written && repairs.incomplete.len() == 1);
    region::raise_level(&mut after[DATA], Level(8)).unwrap();
    write(&mut after[DATA], first, "x");
    let (mut again, repairs) = repaired(&after);
    assert_eq!((mapped(&again[0]).0, repairs.incomplete.len()), (first, 1));
    assert!(inode::expect(&again[0], FILE).unwrap().change < 9);
    apply(&mut again[DATA], &DataOp::delete(vec![first], &[]), "");
    let (mut last, _) = repaired(&again);
    let (second, _) = mapped(&last[0]);
    assert!(lost::is_placeholder(&second) && second != first);
    assert_eq!(write(&mut last[DATA], second, "x"), DONE);
}

#[test]
fn below_level_8_a_fence_guards_the_placeholder_and_is_never_issued() {
    let context = RepairContext::new(Level(7));
    let (once, _) = repaired_with(&with_file(2, true), &context);
    let (mut twice, repairs) = repaired_with(&once, &context);
    assert_eq!((repairs.incomplete.len(), repairs.freed_chunks), (1, 0));
    let (chunk, _) = mapped(&twice[0]);
    assert_ne!(write(&mut twice[DATA], chunk, "x"), DONE);
    assert!(fences::last(&twice[0]).unwrap() < Fence(9));
}

#[test]
fn a_stale_map_adopts_the_chunk_that_its_file_has_written() {
    for mut regions in [with_clone(), with_file(2, false)] {
        let (chunk, _) = mapped(&regions[0]);
        write(&mut regions[DATA], chunk, "newer");
        let (after, repairs) = repaired_with(&regions, &after_snapshot());
        assert_eq!(
            mapped(&after[0]),
            (chunk, true),
            "a write would change other bytes"
        );
        assert!(repairs.incomplete.is_empty());
    }
}

#[test]
fn a_stale_map_can_write_the_chunk_that_its_file_has_deleted() {
    let mut regions = with_clone();
    let (chunk, _) = mapped(&regions[0]);
    apply(&mut regions[DATA], &DataOp::delete(vec![chunk], &[]), "");
    let (mut after, _) = repaired_with(&regions, &after_snapshot());
    assert_eq!(mapped(&after[0]), (chunk, false));
    assert_eq!(write(&mut after[DATA], chunk, "x"), DONE);
}

#[test]
fn a_lost_or_swept_origin_becomes_a_placeholder() {
    let (mut without_data, mut swept) = (with_clone(), after_snapshot());
    without_data[DATA] = MemKv::default();
    swept.eras.get_mut(&VolumeId::DEFAULT).unwrap().list = SnapshotList {
        revision: 1,
        until: Era(1),
        kept: [].into(),
    };
    for (regions, context) in [(without_data, after_snapshot()), (with_clone(), swept)] {
        let (after, repairs) = repaired_with(&regions, &context);
        let (chunk, written) = mapped(&after[0]);
        assert!(lost::is_placeholder(&chunk) && written && repairs.incomplete.len() == 1);
    }
}

#[test]
fn an_unwritten_chunk_is_lost_only_if_its_file_reads_it_and_no_replica_survives() {
    for (size, inline, has_replica, is_lost) in [
        (5000, "", false, true),
        (5000, "", true, false),
        (0, "", false, false),
        (1, "", false, true),
        (1, "x", false, false),
    ] {
        let mut regions = with_file(2, false);
        let mut file = inode::expect(&regions[0], FILE).unwrap();
        file.size = size;
        inode::put(&mut regions[0], FILE, &file).unwrap();
        let key = key::of_inode(Kind::Inline, FILE);
        regions[0].put(&key, inline.as_bytes()).unwrap();
        if !has_replica {
            regions[DATA] = MemKv::default();
        }
        let (after, repairs) = repaired(&regions);
        assert_eq!(lost::is_placeholder(&mapped(&after[0]).0), is_lost);
        assert_eq!(repairs.incomplete.len(), usize::from(is_lost));
    }
}

#[test]
fn the_loss_of_an_unwritten_chunk_is_recorded_until_its_snapshot_is_removed() {
    let (mut state, chunk) = {
        let mut regions = with_file(2, false);
        let (chunk, _) = mapped(&regions[0]);
        // In the second recovery, only the snapshot names the chunk.
        for _ in 0..2 {
            regions[DATA] = MemKv::default();
            regions = repaired_with(&regions, &after_snapshot()).0;
        }
        (regions.remove(DATA), chunk)
    };
    apply(&mut state, &DataOp::delete(vec![chunk], &[]), "");
    old_pages::sweep(&mut state, Places::ALL, &[]).unwrap();
    assert_eq!(
        lost::ranges(&state, &chunk, Some(Era(0)), 0..1)
            .unwrap()
            .len(),
        1
    );
    let none = SnapshotList {
        revision: 1,
        until: Era(1),
        kept: [].into(),
    };
    crate::snapshot::era::learn(&mut state, VolumeId::DEFAULT, &none).unwrap();
    old_pages::sweep(&mut state, Places::ALL, &[]).unwrap();
    assert_eq!(lost::is_affected(&state, &chunk), Ok(false));
}

fn snapshot_of(state: &MemKv) -> Vec<Pair> {
    let view = SnapshotView::new(state, ORIGIN.snapshot);
    view.scan(&[0], &[u8::MAX], usize::MAX).unwrap()
}

#[test]
fn no_repair_alters_a_snapshot() {
    let mut regions = with_file(2, true);
    let (dir, child) = (ino(2, 1), ino(3, 1));
    run(&mut regions, &make(ROOT, dir, FileKind::Directory));
    run(&mut regions, &make(dir, child, FileKind::Regular));
    regions[1] = MemKv::default();
    let (after, repairs) = repaired_with(&regions, &after_snapshot());
    let listed = [&repairs.removed, &repairs.adopted, &repairs.incomplete];
    assert_eq!(listed.map(Vec::len), [1; 3]);
    for (before, after) in regions.iter().zip(&after) {
        assert!(
            snapshot_of(before) == snapshot_of(after),
            "a snapshot changed"
        );
    }
}

#[test]
fn a_replica_that_missed_a_split_keeps_its_snapshots_listable() {
    let regions = with_file(2, false);
    let source = Extract::of(&regions[0]).unwrap();
    let [first, .., data] = descriptors();
    let at = ROOT.place().0 + 1;
    let parts = [(0, at), (at, first.places.end)].map(|(start, end)| Descriptor {
        places: Places { start, end },
        ..first.clone()
    });
    let mut drafts = Vec::from(parts.map(|it| Draft::new(it, &source)));
    let no_chunks = Extract::default();
    drafts.push(Draft::new(data, &no_chunks));
    let scratch = Scratch::in_memory();
    repair_spilling(&mut drafts, &[], &after_snapshot(), SALT.0, &scratch).unwrap();
    let entries = drafts[..2].iter().map(|draft| {
        let view = SnapshotView::new(&draft.state, ORIGIN.snapshot);
        let fragment = entry::fragment(&view, draft.region.places, ROOT).unwrap();
        fragment.expect("each part has a fragment").entries
    });
    assert_eq!(entries.sum::<u64>(), 1);
}
