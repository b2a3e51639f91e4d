//! What a data region reports as the end of an open tail.

use bytes::Bytes;
use polyfs_schema::ids::Fence;
use polyfs_schema::request::{Answer, DataOp, DataQuery, DataReply, Refusal, Space};
use polyfs_schema::time::Timestamp;

use super::*;
use crate::data;
use crate::mem::MemKv;
use crate::query::{self, DataFound};
use crate::world::empty_region;

const CHUNK: ChunkName = ChunkName {
    ino: Ino(7),
    version: 1,
    number: 2,
};
const DONE: Answer = Answer::Data(Ok(DataReply::Done));

fn region() -> MemKv {
    empty_region(Space::Data)
}

const fn opening(change: u64) -> OpenTail {
    let fence = Fence(1);
    OpenTail {
        id: TailId { fence, change },
        session: SessionId(1),
        chunk: CHUNK,
    }
}

fn apply(state: &mut MemKv, op: &DataOp) -> Answer {
    data::apply(state, Timestamp::default(), op, &Bytes::from_static(b"abc")).unwrap()
}

fn append(state: &mut MemKv, tail: OpenTail, offset: u32) -> Answer {
    let op = DataOp::Append {
        chunk: CHUNK,
        tail: tail.id,
        offset,
        mtime: Timestamp::default(),
    };
    apply(state, &op)
}

fn size(state: &MemKv, tail: OpenTail) -> Option<u64> {
    let appended = tail.appended(end(state, &CHUNK).unwrap());
    appended.map(|(size, _)| size - 2 * CHUNK_BYTES)
}

#[test]
fn an_end_counts_only_for_its_own_opening() {
    let (mut state, first, second) = (region(), opening(5), opening(9));
    for offset in [100, 10] {
        assert_eq!(append(&mut state, first, offset), DONE);
        assert_eq!(size(&state, first), Some(103));
    }
    assert_eq!(size(&state, second), None, "a truncated file grows back");
    assert_eq!(append(&mut state, second, 20), DONE);
    assert_eq!(size(&state, second), Some(23));
    let chunks = [CHUNK].into();
    apply(&mut state, &DataOp::Delete { chunks });
    assert_eq!(end(&state, &CHUNK), Ok(None));
}

#[test]
fn no_append_follows_the_report_of_an_end() {
    let (mut state, tail) = (region(), opening(5));
    append(&mut state, tail, 100);
    let read = DataQuery::TailEnd {
        chunk: CHUNK,
        fence: Fence(2),
    };
    let Ok(DataFound::RaiseFence { chunk, fence }) = query::data(&state, &read) else {
        panic!("the end is reported while it can move");
    };
    apply(&mut state, &DataOp::RaiseFence { chunk, fence });
    let Ok(DataFound::Reply(_, stored)) = query::data(&state, &read) else {
        panic!("the end is not reported");
    };
    assert_eq!(TailEnd::from_stored(&stored).unwrap().offset, 103);
    let late = append(&mut state, tail, 103);
    assert_eq!(late, Answer::Refused(Refusal::Fenced));
    assert_eq!(size(&state, tail), Some(103));
}
