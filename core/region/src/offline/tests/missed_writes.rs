//! Repairs of files whose data survivor may have missed writes.

use core::ops::Range;

use polyfs_schema::erasure::{ErasureOp, Stage};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::records::Inode;
use polyfs_schema::request::{ChunkRead, ChunkState, DataQuery, DataReply};
use polyfs_schema::snapshot::{Era, VolumeEra};

use super::*;
use crate::erasure::sealed;
use crate::query::{self, DataFound};
use crate::snapshot::{era, old_pages};
use crate::{blocks, clock, lost, open_tail, session};

const CHUNK: ChunkName = ChunkName {
    ino: ino(1, 2),
    version: 2,
    number: 0,
};
/// The time of the data survivor's last entry.
const LAST: u64 = 1000;

fn time(seconds: u64) -> Timestamp {
    Timestamp::default() + core::time::Duration::from_secs(seconds)
}

fn write(state: &mut MemKv, range: Range<u32>) {
    let op = DataOp::Write {
        chunk: CHUNK,
        fence: Fence(0),
        offset: range.start,
    };
    data::apply(state, time(LAST), &op, &vec![7; range.len()].into()).unwrap();
}

fn enter_era(state: &mut MemKv, era: u64) {
    let (volume, era) = (VolumeId::DEFAULT, Era(era));
    era::raise(state, VolumeEra { volume, era }).unwrap();
}

fn edit(regions: &mut [MemKv], change: impl FnOnce(&mut Inode)) {
    let mut file = inode::expect(&regions[0], CHUNK.ino).unwrap();
    change(&mut file);
    inode::put(&mut regions[0], CHUNK.ino, &file).unwrap();
}

/// A file whose data survivor holds its first 5000 bytes. `filled` was written or preallocated at `modified`.
fn with_file(size: u64, filled: Range<u64>, modified: u64) -> Vec<MemKv> {
    let mut regions = empty();
    run(&mut regions, &make(ROOT, CHUNK.ino, FileKind::Regular));
    let home = &mut regions[0];
    let mut file = inode::expect(home, CHUNK.ino).unwrap();
    blocks::track(home, CHUNK.ino, &mut file).unwrap();
    for range in [0..5000, filled] {
        blocks::fill(home, CHUNK.ino, &mut file, range).unwrap();
    }
    (file.size, file.mapped, file.change, file.content) = (size, 1, 3, 3);
    (file.mtime, file.ctime) = (time(modified), time(modified));
    inode::put(home, CHUNK.ino, &file).unwrap();
    runs::rewrite(home, CHUNK.ino, 0, 1, |_| Some((CHUNK.version, true))).unwrap();
    region::raise_level(&mut regions[DATA], Level(8)).unwrap();
    write(&mut regions[DATA], 0..5000);
    clock::stamp(&mut regions[DATA], time(LAST)).unwrap();
    regions
}

fn without_quorum(is_behind: bool) -> RepairContext {
    let mut context = RepairContext::new(Level(8));
    let survivor = DataSurvivor {
        is_behind,
        node_time: None,
    };
    context.data_survivors.insert(Place(0), survivor);
    context
}

fn lost_in(state: &MemKv, snapshot: Option<u64>) -> Vec<(u32, u32)> {
    let ranges = lost::ranges(state, &CHUNK, snapshot.map(Era), 0..1 << 20).unwrap();
    ranges.iter().map(|it| (it.start, it.end)).collect()
}

/// The lost ranges after a recovery, and whether it names the file as outdated.
fn outcome(regions: &[MemKv], context: &RepairContext) -> (Vec<(u32, u32)>, bool) {
    let (after, repairs, warnings) = repaired_with_warnings(regions, context);
    let lost = lost_in(&after[DATA], None);
    assert_eq!(repairs.incomplete.is_empty(), lost.is_empty());
    let (again, _) = repaired_with(&after, context);
    assert_eq!(lost_in(&again[DATA], None), lost, "a second recovery");
    (lost, !warnings.outdated.is_empty())
}

#[test]
fn a_missed_append_or_write_into_a_hole_is_lost() {
    for (size, filled, lost) in [
        (20_000, 5000..20_000, (5000, 20_000)),
        (5100, 5000..5100, (5000, 5100)),
        (1 << 20, 40_960..45_000, (40_960, 45_056)),
    ] {
        for is_behind in [false, true] {
            let regions = with_file(size, filled.clone(), LAST + 5);
            let found = outcome(&regions, &without_quorum(is_behind));
            assert_eq!(found, (vec![lost], true), "missed bytes read as zeros");
        }
    }
}

#[test]
fn a_buffered_write_counts_only_if_the_survivor_is_known_to_lag() {
    let regions = with_file(20_000, 5000..20_000, LAST - 5);
    assert_eq!(outcome(&regions, &without_quorum(false)), (vec![], false));
    let lost = vec![(5000, 20_000)];
    assert_eq!(outcome(&regions, &without_quorum(true)), (lost, true));
    let old = with_file(20_000, 5000..20_000, LAST - 100);
    assert_eq!(outcome(&old, &without_quorum(true)), (vec![], false));
}

const WRITER: SessionId = SessionId(5);

fn open_a_tail(home: &mut MemKv) {
    let attr = inode(home, CHUNK.ino).unwrap().unwrap().attr;
    open_tail::open(home, WRITER, &attr).unwrap();
}

#[test]
fn recover_closes_an_open_tail() {
    let mut regions = with_file(5000, 0..0, LAST - 100);
    open_a_tail(&mut regions[0]);
    let (after, _) = repaired_with(&regions, &without_quorum(false));
    let tails = open_tail::list(&after[0]).unwrap();
    assert!(tails.is_empty(), "recover left the tail open");
}

#[test]
fn a_session_is_remembered_until_its_tails_are_recovered() {
    let home = &mut with_file(5000, 0..0, LAST - 100)[0];
    open_a_tail(home);
    session::end(home, WRITER, false).unwrap();
    let may_forget = session::may_forget(home, WRITER).unwrap();
    assert!(!may_forget, "a snapshot would lack appends");
    let tail = open_tail::get(home, CHUNK.ino).unwrap().unwrap();
    crate::content::recover_tail(home, CHUNK.ino, tail.id, None).unwrap();
    assert_eq!(session::may_forget(home, WRITER), Ok(true));
}

#[test]
fn a_file_with_an_open_tail_is_named_unless_its_data_has_a_quorum() {
    let mut regions = with_file(5000, 0..0, LAST - 100);
    assert_eq!(outcome(&regions, &without_quorum(false)), (vec![], false));
    open_a_tail(&mut regions[0]);
    assert_eq!(outcome(&regions, &without_quorum(false)), (vec![], true));
    let with_quorum = RepairContext::new(Level(8));
    assert_eq!(outcome(&regions, &with_quorum), (vec![], false));
}

#[test]
fn holes_preallocated_blocks_and_real_zeros_stay_readable() {
    let sparse = with_file(500_000, 0..0, LAST + 5);
    let ends_in_zeros = with_file(5100, 5000..5100, LAST);
    let mut touched = with_file(5100, 5000..5100, LAST + 5);
    edit(&mut touched, |file| file.change += 1);
    for regions in [sparse, ends_in_zeros, touched] {
        for is_behind in [false, true] {
            assert_eq!(outcome(&regions, &without_quorum(is_behind)).0, []);
        }
    }
    let mut preallocated = with_file(65_536, 5000..65_536, LAST + 5);
    clock::stamp(&mut preallocated[0], time(LAST + 5)).unwrap();
    assert_eq!(outcome(&preallocated, &without_quorum(false)).0, []);
}

#[test]
fn a_quorum_clears_a_file_and_level_7_only_names_it() {
    let regions = with_file(20_000, 5000..20_000, LAST + 5);
    let with_quorum = RepairContext::new(Level(8));
    assert_eq!(outcome(&regions, &with_quorum), (vec![], false));
    let mut old = without_quorum(true);
    old.level = Level(7);
    assert_eq!(outcome(&regions, &old), (vec![], true));
}

#[test]
fn missed_bytes_fail_until_written_and_snapshots_keep_their_result() {
    let mut regions = with_file(20_000, 5000..20_000, LAST + 5);
    enter_era(&mut regions[DATA], 1);
    let (mut after, _) = repaired_with(&regions, &without_quorum(true));
    let state = &mut after[DATA];
    let read = |offset, len| ChunkRead {
        chunk: CHUNK,
        fence: Fence(0),
        offset,
        len,
        absent_is_hole: false,
    };
    let live = |state: &MemKv, read| {
        let position = None;
        query::data(state, &DataQuery::ReadAt { read, position }).unwrap()
    };
    let held = DataFound::Reply(DataReply::Done, vec![7; 5000].into());
    let failed = DataFound::Error(FsError::Io);
    assert_eq!(live(state, read(0, 5000)), held);
    assert_eq!(live(state, read(4999, 2)), failed);
    let chunks = vec![CHUNK];
    assert_eq!(
        query::data(state, &DataQuery::Verify { chunks }).unwrap(),
        DataFound::Reply(DataReply::Verified(vec![ChunkState::Absent]), Bytes::new())
    );
    write(state, 6000..7000);
    enter_era(state, 2);
    write(state, 5000..19_000);
    assert_eq!(lost_in(state, None), [(19_000, 20_000)]);
    assert_eq!(lost_in(state, Some(0)), []);
    let at_1 = [(5000, 6000), (7000, 19_000), (19_000, 20_000)];
    assert_eq!(lost_in(state, Some(1)), at_1);
    let probe = |era| old_pages::read(state, Era(era), &read(0, 0)).unwrap();
    assert_eq!((probe(0) == failed, probe(1) == failed), (false, true));
}

#[test]
fn a_chunk_with_missed_bytes_is_not_sealed_until_it_is_repaired_or_deleted() {
    let mut regions = with_file(400_000, 5000..400_000, LAST + 5);
    write(&mut regions[DATA], 0..300_000);
    let (chunks, nodes) = (vec![CHUNK], [1, 2].map(polyfs_schema::ids::NodeId).into());
    let idle = ErasureOp::MarkIdle {
        chunks: chunks.clone(),
    };
    for op in [idle, ErasureOp::BeginSeal { chunks, nodes }] {
        let op = DataOp::Erasure(op);
        data::apply(&mut regions[DATA], time(LAST), &op, &Bytes::new()).unwrap();
    }
    assert!(sealed::block(&regions[DATA], &CHUNK).unwrap().is_some());
    let (mut after, _) = repaired_with(&regions, &without_quorum(true));
    let (mut deleted, state) = (after[DATA].clone(), &mut after[DATA]);
    let stage = data::chunk(state, &CHUNK).unwrap().unwrap().stage;
    assert_eq!(stage, Stage::Active);
    assert_eq!(sealed::block(state, &CHUNK), Ok(None));
    let candidates = |state: &MemKv| sealed::candidates(state, None, 9, &|_| true).unwrap().0;
    assert_eq!(candidates(state), []);
    write(state, 300_000..400_000);
    assert_eq!(candidates(state).len(), 1);
    let op = DataOp::delete(vec![CHUNK], &[]);
    data::apply(&mut deleted, time(LAST), &op, &Bytes::new()).unwrap();
    assert_eq!(lost_in(&deleted, None), []);
}

#[test]
fn a_file_dated_by_a_wrong_clock_keeps_its_final_zeros() {
    for (modified, lost) in [(LAST * 1000, vec![]), (LAST + 5, vec![(5000, 5100)])] {
        let mut regions = with_file(5100, 5000..5100, modified);
        for region in [0, DATA] {
            clock::stamp(&mut regions[region], clock::in_generation(1, time(LAST))).unwrap();
        }
        let found = outcome(&regions, &without_quorum(false));
        assert_eq!(found, (lost, true), "the wrong bytes are lost");
    }
}
