//! Server-side copy: the destination's leader reads the source, then logs an ordinary write under the request's slot.
//!
//! A failed read is logged too. The client goes on to write other bytes, which a delayed duplicate must not replace (P6).

use bytes::Bytes;
use polyfs_schema::clone::Borrower;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::EXTENT_PAYLOAD_BYTES_MIN;
use polyfs_schema::request::{
    Answer, ChunkRange, DataOp, DataQuery, Refusal, Request, RequestBody,
};

use super::env::Env;
use super::pending::{Incoming, Job};
use super::port::Asker;
use crate::{data, slot};

/// Copies wait while a leader holds this many payloads, because a small request costs it up to a chunk of memory.
const PAYLOADS_MAX: usize = 48;

/// How a copy continues after its source was read.
pub(super) enum Next {
    /// It has its bytes and must be admitted again: by now it may be older than the tombstone of its chunk.
    Admit(Incoming),
    /// The read failed, and the request is proposed without bytes.
    LogFailure(Incoming),
    /// It has got its response.
    Done,
}

/// Starts to read the source of an admitted copy.
pub(super) fn start(
    env: &mut Env,
    state: &dyn KvRead,
    Incoming { asker, request, .. }: Incoming,
    source: DataQuery,
) -> Result<(), KvError> {
    let holds_payload = |job: &&Job| {
        matches!(job, Job::Copy(..))
            || matches!(job, Job::Operation(it) if it.payload.len() >= EXTENT_PAYLOAD_BYTES_MIN)
    };
    if let Some(answer) = slot::recorded(state, request.header.session, request.header.slot)? {
        env.respond(asker, answer);
    } else if env.jobs().filter(holds_payload).count() >= PAYLOADS_MAX {
        env.refuse(asker, Refusal::Busy);
    } else {
        env.read_source(Job::Copy(asker, request), source);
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

/// Starts to read the origin of an admitted [`DataOp::Unshare`], or returns the request if it is ready to be proposed.
pub(super) fn unshare(
    env: &mut Env,
    state: &dyn KvRead,
    incoming: Incoming,
) -> Result<Option<Incoming>, KvError> {
    if let RequestBody::DataOp(DataOp::Unshare {
        chunk,
        origin,
        len: len @ 1..,
        ..
    }) = incoming.request.body
        && incoming.payload.is_empty()
        && !data::chunk(state, &chunk)?.is_some_and(|it| it.written)
    {
        let borrower = Borrower {
            ino: chunk.ino,
            at: None,
        };
        let read = origin.read(borrower, chunk.number, 0, len);
        start(env, state, incoming, read)?;
        return Ok(None);
    }
    Ok(Some(incoming))
}

/// Takes the source's bytes, or `None` if they could not be read.
pub(super) fn on_source_read(
    env: &mut Env,
    asker: Asker,
    mut request: Request,
    bytes: Option<Bytes>,
) -> Next {
    let incoming = |request, payload| Incoming {
        asker,
        request,
        payload,
    };
    if let RequestBody::DataOp(DataOp::Unshare { len, .. }) = request.body {
        if bytes.as_ref().is_some_and(Bytes::is_empty) {
            env.respond(asker, Answer::Data(Err(FsError::Io)));
            return Next::Done;
        }
        // It is idempotent, so a failure needs no entry. The client keeps its writes and retries.
        let Some(bytes) = bytes.filter(|bytes| bytes.len() == len as usize) else {
            env.refuse(asker, Refusal::Busy);
            return Next::Done;
        };
        return Next::Admit(incoming(request, bytes));
    }
    if let RequestBody::DataOp(DataOp::Copy {
        chunk,
        fence,
        offset,
        source,
    }) = request.body
        && let Some(bytes) = bytes.filter(|bytes| bytes.len() == source.len as usize)
    {
        request.body = RequestBody::DataOp(DataOp::Write {
            chunk,
            fence,
            offset,
        });
        return Next::Admit(incoming(request, bytes));
    }
    Next::LogFailure(incoming(request, Bytes::new()))
}
