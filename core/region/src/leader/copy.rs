//! Server-side copy: the destination's leader reads the source, then logs an ordinary write under the request's slot.
//!
//! A failed read is logged too. The client goes on to write other bytes, which a delayed duplicate must not replace (P6).

use bytes::Bytes;
use polyfs_schema::clone::Borrower;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::limits::EXTENT_PAYLOAD_BYTES_MIN;
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, ChunkRange, DataOp, DataQuery, Refusal, Request, RequestBody,
};
use polyfs_schema::time::Now;

use super::port::{Asker, Token};
use super::{Job, Leader};
use crate::{data, slot};

/// Copies wait while a leader holds this many payloads, because a small request costs it up to a chunk of memory.
const PAYLOADS_MAX: usize = 48;

/// Starts to read the source of an admitted copy.
pub(super) fn start(
    leader: &mut Leader,
    state: &dyn KvRead,
    asker: Asker,
    request: Request,
    source: DataQuery,
) -> Result<(), KvError> {
    let holds_payload = |job: &&Job| {
        matches!(job, Job::Copy(..))
            || matches!(job, Job::Operation(it) if it.payload.len() >= EXTENT_PAYLOAD_BYTES_MIN)
    };
    if let Some(answer) = slot::earlier(state, request.header.session, request.header.slot)? {
        leader.answer(asker, answer);
    } else if leader.level < Level::BATCHES
        || leader.jobs.values().filter(holds_payload).count() >= PAYLOADS_MAX
    {
        leader.refuse(asker, Refusal::Busy);
    } else {
        let token = leader.begin(Job::Copy(asker, request));
        leader.source_reads.push_back((token, source));
    }
    Ok(())
}

pub(super) const fn read_of(source: ChunkRange) -> DataQuery {
    let ChunkRange {
        chunk,
        fence,
        offset,
        len,
        absent_is_hole,
    } = source;
    DataQuery::Read {
        chunk,
        fence,
        offset,
        len,
        absent_is_hole,
        led: None,
    }
}

/// Starts to read the origin of an admitted [`DataOp::Unshare`], or proposes it once it has those bytes.
pub(super) fn unshare(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    asker: Asker,
    request: Request,
    payload: Bytes,
) -> Result<(), KvError> {
    if leader.level < Level::SNAPSHOTS {
        leader.refuse(asker, Refusal::Busy);
        return Ok(());
    }
    if let RequestBody::DataOp(DataOp::Unshare {
        chunk,
        origin,
        len: len @ 1..,
        ..
    }) = request.body
        && payload.is_empty()
        && !data::chunk(state, &chunk)?.is_some_and(|it| it.written)
    {
        let borrower = Borrower {
            ino: chunk.ino,
            at: None,
        };
        return start(
            leader,
            state,
            asker,
            request,
            origin.read(borrower, chunk.number, 0, len),
        );
    }
    leader.start_operation(now, state, asker, request, payload)
}

/// Logs the source's bytes, or that they could not be read.
pub(super) fn on_source_read(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    token: Token,
    bytes: Option<Bytes>,
) -> Result<(), KvError> {
    let Some(Job::Copy(asker, mut request)) = leader.jobs.remove(&token) else {
        return Ok(());
    };
    if let RequestBody::DataOp(DataOp::Unshare { len, .. }) = request.body {
        // It is idempotent, so a failure needs no entry. The client keeps its writes and retries.
        let Some(bytes) = bytes.filter(|bytes| bytes.len() == len as usize) else {
            leader.refuse(asker, Refusal::Busy);
            return Ok(());
        };
        return leader.admit(now, state, asker, request, bytes);
    }
    if let RequestBody::DataOp(DataOp::Copy {
        chunk,
        fence,
        offset,
        source,
    }) = request.body
        && let Some(bytes) = bytes.filter(|bytes| bytes.len() == source.len as usize)
    {
        // Admitted again: by now the request may be older than the tombstone of its chunk.
        request.body = RequestBody::DataOp(DataOp::Write {
            chunk,
            fence,
            offset,
        });
        return leader.admit(now, state, asker, request, bytes);
    }
    if planted!("failed_copy_unlogged") {
        leader.answer(
            asker,
            Answer::Data(Err(polyfs_schema::error::FsError::Stale)),
        );
        return Ok(());
    }
    leader.start_operation(now, state, asker, request, Bytes::new())
}
