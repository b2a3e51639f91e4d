//! Holds back writes to a sealed chunk until the leader has read its block and logged it as pages again.
//!
//! The block is read like the source of a copy. Apply checks its attempt and hash, so an outdated read changes nothing.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::erasure::{AttemptId, ErasureOp, ErasureQuery, ErasureReply};
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::{
    Answer, ChunkName, DataOp, DataQuery, DataReply, Header, Refusal, RequestBody,
};

use super::env::Env;
use super::pending::{Incoming, Job};
use super::port::Asker;
use crate::erasure::sealed;
use crate::{data, lost, slot};

/// Each unseal holds up to a chunk in memory. Writes that need more are refused as busy.
pub(super) const UNSEALS_MAX: usize = 32;
/// The writes that may wait for all of them together.
const WAITING_MAX: usize = 128;

/// The writes that wait for each chunk, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct UnsealGate(SortedMap<ChunkName, Vec<Incoming>>);

impl UnsealGate {
    /// Returns an admitted data operation, unless it waits for an unseal or has got its response.
    pub(super) fn check(
        &mut self,
        env: &mut Env,
        state: &dyn KvRead,
        write: Incoming,
    ) -> Result<Option<Incoming>, KvError> {
        // It starts no unseal, since apply declines it on a sealed chunk. It must not overtake the waiting writes either.
        if let RequestBody::DataOp(DataOp::ScatterChunks { chunk, others, .. }) =
            &write.request.body
            && (self.0.contains_key(chunk) || others.iter().any(|it| self.0.contains_key(&it.0)))
        {
            env.refuse(write.asker, Refusal::Busy);
            return Ok(None);
        }
        let RequestBody::DataOp(
            op @ (DataOp::Write { chunk, .. }
            | DataOp::Append { chunk, .. }
            | DataOp::Scatter { chunk, .. }
            | DataOp::Zero { chunk, .. }
            | DataOp::ClearTail { chunk, .. }),
        ) = &write.request.body
        else {
            return Ok(Some(write));
        };
        let chunk = *chunk;
        let block = sealed::must_unseal(state, op, write.payload.len())?;
        if self.0.contains_key(&chunk) {
            if let Some(refused) = self.enqueue(chunk, write) {
                env.refuse(refused, Refusal::Busy);
            }
            return Ok(None);
        }
        let Some((_, layout)) = block else {
            return Ok(Some(write));
        };
        let Header { session, slot, .. } = write.request.header;
        if let Some(answer) = slot::recorded(state, session, slot)? {
            env.respond(write.asker, answer);
        } else if self.0.len() < UNSEALS_MAX
            && !self.is_full()
            && let Some(record) = data::chunk(state, &chunk)?
        {
            // An ordinary read fails if a recovery has marked some of the block's bytes as lost. They stay marked.
            let read = match lost::is_affected(state, &chunk)? {
                true => DataQuery::Erasure(ErasureQuery::ReadBlock { chunk }),
                false => DataQuery::Read {
                    chunk,
                    fence: record.fence,
                    offset: 0,
                    len: layout.length,
                    absent_is_hole: false,
                    led: None,
                },
            };
            self.0.insert(chunk, vec![write]);
            env.read_source(Job::Unseal(chunk, layout.attempt), read);
        } else {
            env.refuse(write.asker, Refusal::Busy);
        }
        Ok(None)
    }

    fn is_full(&self) -> bool {
        self.0.values().map(Vec::len).sum::<usize>() >= WAITING_MAX
    }

    /// Queues a write, and returns the request to refuse, if any. A retry takes the position of its original.
    fn enqueue(&mut self, chunk: ChunkName, write: Incoming) -> Option<Asker> {
        let is_full = self.is_full();
        let Header { session, slot, .. } = write.request.header;
        let queue = self.0.entry(chunk).or_default();
        let original = queue.iter_mut().find(|it| {
            slot.is_some() && (it.request.header.session, it.request.header.slot) == (session, slot)
        });
        if let Some(original) = original {
            return Some(core::mem::replace(original, write).asker);
        }
        if is_full {
            return Some(write.asker);
        }
        queue.push(write);
        None
    }

    /// Logs the block's bytes.
    pub(super) fn on_block_read(
        &mut self,
        env: &mut Env,
        chunk: ChunkName,
        attempt: AttemptId,
        bytes: Option<Bytes>,
    ) {
        if bytes.as_ref().is_some_and(Bytes::is_empty) {
            return self.fail_for_good(env, chunk);
        }
        // On a full disk, the payload would stall the log ahead of the entries that free space.
        let Some(bytes) = bytes.filter(|_| !env.is_disk_full) else {
            return self.fail(env, chunk);
        };
        let op = DataOp::Erasure(ErasureOp::Unseal { chunk, attempt });
        let command = env.own_command(CommandBody::Data(op));
        env.propose(Job::Unseal(chunk, attempt), command, bytes);
    }

    /// Returns the waiting writes, to be admitted again: by now they may be older than a tombstone or the end of their session.
    pub(super) fn on_applied(
        &mut self,
        env: &mut Env,
        chunk: ChunkName,
        applied: &Applied,
    ) -> Vec<Incoming> {
        let unsealed = Answer::Data(Ok(DataReply::Erasure(ErasureReply::Changed(vec![chunk]))));
        if !matches!(applied, Applied::Answer(answer) if *answer == unsealed) {
            self.fail(env, chunk);
        }
        self.take(chunk)
    }

    /// Refuses the waiting writes. Their slots are unused, so the clients retry.
    pub(super) fn fail(&mut self, env: &mut Env, chunk: ChunkName) {
        for write in self.take(chunk) {
            env.refuse(write.asker, Refusal::Busy);
        }
    }

    /// The block is lost, so the write that needed it fails. The others are retried, since they may replace all of it.
    fn fail_for_good(&mut self, env: &mut Env, chunk: ChunkName) {
        let mut writes = self.take(chunk).into_iter();
        if let Some(first) = writes.next() {
            env.respond(first.asker, Answer::Data(Err(FsError::Io)));
        }
        for write in writes {
            env.refuse(write.asker, Refusal::Busy);
        }
    }

    fn take(&mut self, chunk: ChunkName) -> Vec<Incoming> {
        self.0.remove(&chunk).unwrap_or_default()
    }
}
