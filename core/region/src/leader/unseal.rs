//! Holds back writes to a sealed chunk until the leader has read its block and logged it as pages again.
//!
//! The block is read like the source of a copy. Apply checks its attempt and hash, so an outdated read changes nothing.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::erasure::{ErasureOp, ErasureReply};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, ChunkName, DataOp, DataQuery, DataReply, Refusal, Request, RequestBody,
};
use polyfs_schema::time::Now;

use super::port::{Asker, Token};
use super::{Job, Leader};
use crate::{data, sealed, slot};

/// Each unseal holds up to a chunk in memory. Writes that need more are refused as busy.
pub(super) const UNSEALS_MAX: usize = 32;
/// The writes that may wait for all of them together.
const WAITING_MAX: usize = 128;

type Write = (Asker, Request, Bytes);

/// The writes that wait for each chunk, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct UnsealGate(BTreeMap<ChunkName, Vec<Write>>);

impl UnsealGate {
    fn is_full(&self) -> bool {
        self.0.values().map(Vec::len).sum::<usize>() >= WAITING_MAX
    }

    /// Queues a write, and returns the request to refuse, if any. A retry takes the position of its original.
    fn enqueue(&mut self, chunk: ChunkName, write: Write) -> Option<Asker> {
        let (is_full, session, slot) =
            (self.is_full(), write.1.header.session, write.1.header.slot);
        let queue = self.0.entry(chunk).or_default();
        let original = queue.iter_mut().find(|(_, it, _)| {
            slot.is_some() && (it.header.session, it.header.slot) == (session, slot)
        });
        if let Some(original) = original {
            return Some(core::mem::replace(original, write).0);
        }
        if is_full {
            return Some(write.0);
        }
        queue.push(write);
        None
    }

    fn take(&mut self, chunk: ChunkName) -> Vec<Write> {
        self.0.remove(&chunk).unwrap_or_default()
    }
}

/// Starts an admitted data operation, after an unseal if it needs one.
pub(super) fn start(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    asker: Asker,
    request: Request,
    payload: Bytes,
) -> Result<(), KvError> {
    let RequestBody::DataOp(
        op @ (DataOp::Write { chunk, .. }
        | DataOp::Scatter { chunk, .. }
        | DataOp::Zero { chunk, .. }),
    ) = &request.body
    else {
        return leader.start_operation(now, state, asker, request, payload);
    };
    let chunk = *chunk;
    let block = sealed::must_unseal(state, op, payload.len())?;
    if leader.unseals.0.contains_key(&chunk)
        && (block.is_some() || !planted!("write_overtakes_unseal"))
    {
        if let Some(refused) = leader.unseals.enqueue(chunk, (asker, request, payload)) {
            leader.refuse(refused, Refusal::Busy);
        }
        return Ok(());
    }
    let Some((_, layout)) = block else {
        return leader.start_operation(now, state, asker, request, payload);
    };
    if let Some(answer) = slot::earlier(state, request.header.session, request.header.slot)? {
        leader.answer(asker, answer);
    } else if leader.unseals.0.len() < UNSEALS_MAX
        && !leader.unseals.is_full()
        && let Some(record) = data::chunk(state, &chunk)?
    {
        let read = DataQuery::Read {
            chunk,
            fence: record.fence,
            offset: 0,
            len: layout.length,
            absent_is_hole: false,
            led: None,
        };
        leader
            .unseals
            .0
            .insert(chunk, vec![(asker, request, payload)]);
        let token = leader.begin(Job::Unseal(chunk, layout.attempt));
        leader.source_reads.push_back((token, read));
    } else {
        leader.refuse(asker, Refusal::Busy);
    }
    Ok(())
}

/// Whether a source read belongs to an unseal.
pub(super) fn awaits(leader: &Leader, token: Token) -> bool {
    matches!(leader.jobs.get(&token), Some(Job::Unseal(..)))
}

/// Logs the block's bytes.
pub(super) fn on_block_read(leader: &mut Leader, now: Now, token: Token, bytes: Option<Bytes>) {
    let Some(job @ Job::Unseal(chunk, attempt)) = leader.jobs.remove(&token) else {
        return;
    };
    // On a full disk, the payload would stall the log ahead of the entries that free space.
    let Some(bytes) = bytes.filter(|_| !leader.directories.is_disk_full) else {
        return fail(leader, chunk);
    };
    let op = DataOp::Erasure(ErasureOp::Unseal { chunk, attempt });
    let command = leader.own_command(now, None, CommandBody::Data(op));
    leader.propose(job, command, bytes);
}

/// Admits the waiting writes again: by now they may be older than a tombstone or the end of their session.
pub(super) fn applied(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    chunk: ChunkName,
    applied: &Applied,
) -> Result<(), KvError> {
    let unsealed = Answer::Data(Ok(DataReply::Erasure(ErasureReply::Changed(vec![chunk]))));
    if !matches!(applied, Applied::Answer(answer) if *answer == unsealed) {
        fail(leader, chunk);
    }
    for (asker, request, payload) in leader.unseals.take(chunk) {
        leader.admit(now, state, asker, request, payload)?;
    }
    Ok(())
}

/// Refuses the waiting writes. Their slots are unused, so the clients retry.
pub(super) fn fail(leader: &mut Leader, chunk: ChunkName) {
    for (asker, ..) in leader.unseals.take(chunk) {
        leader.refuse(asker, Refusal::Busy);
    }
}
