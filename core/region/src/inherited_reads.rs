//! Reads that a data region's leader serves before it has committed an entry of its term (P2).
//!
//! Such a leader has every committed entry, but does not know which of its unapplied ones those are. A chunk that none of
//! them changes has the same content either way. The caller must confirm the leadership after the read has arrived.

use bytes::Bytes;
use polyfs_collections::SortedSet;
use polyfs_schema::command::{Command, CommandBody};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::{Answer, ChunkName, DataOp, DataQuery, Request, RequestBody};
use polyfs_schema::security::Rights;

use crate::authorize::{self, Verdict};
use crate::query::{self, DataFound};
use crate::record;

/// What the unapplied entries of a leader's log may change.
#[derive(Debug, Default)]
pub struct Unapplied {
    chunks: SortedSet<ChunkName>,
    changes_any: bool,
}

impl Unapplied {
    /// Adds an entry. `None` stands for a split.
    pub fn add(&mut self, command: Option<&Command>) {
        let op = match command.map(|it| &it.body) {
            Some(CommandBody::Data(op)) => op,
            // In a data region, these only end sessions and follow snapshots.
            Some(CommandBody::Meta(_)) => return,
            Some(_) | None => return self.changes_any = true,
        };
        match op {
            DataOp::Write { chunk, .. }
            | DataOp::Zero { chunk, .. }
            | DataOp::RaiseFence { chunk, .. }
            | DataOp::Scatter { chunk, .. }
            | DataOp::Copy { chunk, .. }
            | DataOp::Unshare { chunk, .. }
            | DataOp::ClearTail { chunk, .. }
            | DataOp::Append { chunk, .. } => self.chunks.extend([*chunk]),
            DataOp::ScatterChunks { chunk, others, .. } => {
                self.chunks.extend([*chunk]);
                self.chunks.extend(others.iter().map(|it| it.0));
            }
            DataOp::Delete { chunks } | DataOp::DeleteInEras { chunks, .. } => {
                self.chunks.extend(chunks.iter().copied());
            }
            // It may replace the layout of a whole block.
            DataOp::Erasure(_) => self.changes_any = true,
        }
    }

    fn may_change(&self, chunk: &ChunkName) -> bool {
        self.changes_any || self.chunks.contains(chunk)
    }
}

/// Whether the request reads current file data, or is a client's probe for the leader.
#[must_use]
pub fn is_candidate(body: &RequestBody) -> bool {
    let RequestBody::DataQuery(query) = body else {
        return false;
    };
    matches!(query, DataQuery::Read { .. } | DataQuery::ReadAt { .. })
        || matches!(query, DataQuery::Verify { chunks } if chunks.is_empty())
}

/// The response to a request, or `None` if it must wait for a commit. It names no log position, from which the client
/// would read other chunks at followers.
///
/// # Errors
/// When the state cannot be read.
pub fn respond(
    state: &dyn KvRead,
    unapplied: &Unapplied,
    rights: Option<Rights>,
    request: &Request,
) -> Result<Option<(Answer, Bytes)>, KvError> {
    let RequestBody::DataQuery(query) = &request.body else {
        return Ok(None);
    };
    let is_in_doubt = (query.chunk_read()).is_some_and(|it| unapplied.may_change(&it.chunk));
    if is_in_doubt
        || !is_candidate(&request.body)
        || request.header.epoch != record::descriptor(state)?.epoch
    {
        return Ok(None);
    }
    if let Some(rights) = rights
        && authorize::check(state, rights, request)? != Verdict::Allow
    {
        return Ok(None);
    }
    Ok(match query::data(state, query)? {
        DataFound::Reply(reply, bytes) => Some((Answer::Data(Ok(reply)), bytes)),
        DataFound::Error(error) => Some((Answer::Data(Err(error)), Bytes::new())),
        DataFound::Refused(refusal) => Some((Answer::Refused(refusal), Bytes::new())),
        DataFound::RaiseFence { .. } => None,
    })
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use polyfs_schema::ids::{Fence, Renewal, SessionId, VolumeId};
    use polyfs_schema::time::Timestamp;

    use super::*;
    use crate::replica_read::tests::{AT, CHUNK, replica_and_read};

    fn after(op: DataOp) -> Unapplied {
        let mut unapplied = Unapplied::default();
        unapplied.add(Some(&Command {
            epoch: AT.epoch,
            session: SessionId(1),
            renewal: Renewal(1),
            slot: None,
            time: Timestamp::default(),
            unseen: Vec::new(),
            body: CommandBody::Data(op),
        }));
        unapplied
    }

    /// The chunk has the fence 1.
    fn serves(unapplied: &Unapplied, fence: u64, volume: Option<VolumeId>) -> bool {
        let (state, request) = replica_and_read(AT, fence);
        let read_only = true;
        let rights = volume.map(|volume| Rights { volume, read_only });
        let response = respond(&state, unapplied, rights, &request).unwrap();
        response.is_some_and(|(_, bytes)| bytes == "data")
    }

    #[test]
    fn a_chunk_is_served_unless_an_unapplied_entry_may_change_it() {
        let (other, fence) = (ChunkName { number: 1, ..CHUNK }, Fence(1));
        let write = |chunk| DataOp::Write {
            chunk,
            fence,
            offset: 0,
        };
        assert!(serves(&after(write(other)), 1, None));
        let scatter = DataOp::ScatterChunks {
            chunk: other,
            fence,
            parts: Vec::new(),
            others: [(CHUNK, Vec::new())].into(),
        };
        for op in [write(CHUNK), scatter, DataOp::delete([CHUNK].into(), &[])] {
            assert!(!serves(&after(op), 1, None));
        }
        let mut split = Unapplied::default();
        split.add(None);
        assert!(!serves(&split, 1, None));
    }

    #[test]
    fn fences_and_tokens_are_checked() {
        let none = Unapplied::default();
        assert!(!serves(&none, 0, None) && !serves(&none, 2, None));
        assert!(serves(&none, 1, Some(CHUNK.volume())));
        assert!(!serves(&none, 1, Some(VolumeId(77))));
    }
}
