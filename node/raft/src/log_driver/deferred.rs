//! Records that wait for a batch of others, because they are not worth a sync of their own.

use std::time::Duration;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;
use polyfs_store::wal::{LogError, LogIndex, Record};

use super::SharedLog;

/// The group whose committed record is the node's note: data that changes more often than checkpoints are made. No
/// replica has this ID, so earlier releases ignore the record.
pub const NODE_NOTE: GroupId = GroupId(u64::MAX);
/// A note that has waited this long gets a batch of its own.
const NOTE_WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct DeferredRecords {
    /// Each group's commit index and committed log ID.
    committed: SortedMap<GroupId, (u64, Bytes)>,
    /// The latest note, and since when one waits.
    note: Option<(Bytes, Instant)>,
}

const fn note_record(bytes: Bytes) -> Record {
    let group = NODE_NOTE;
    Record::Committed { group, bytes }
}

impl DeferredRecords {
    /// The records for the next batch. A committed ID that overtook its staged entries would make the next start apply
    /// entries that do not exist, so it waits until they are in the index.
    pub(super) fn take_ready(&mut self, log: &LogIndex) -> Vec<Record> {
        let mut ready = Vec::new();
        for (group, (index, bytes)) in std::mem::take(&mut self.committed) {
            let Some(state) = log.group(group) else {
                continue;
            };
            let last = state.entries.map(|entries| entries.last);
            if last.max(state.purged.map(|(purged, _)| purged)) >= Some(index) {
                ready.push(Record::Committed { group, bytes });
            } else {
                self.committed.insert(group, (index, bytes));
            }
        }
        ready.extend(self.note.take().map(|(bytes, _)| note_record(bytes)));
        ready
    }
}

impl<R: Runtime> SharedLog<R> {
    /// Records a group's committed log ID, to be written with a later batch.
    pub(crate) fn note_committed(&self, group: GroupId, index: u64, bytes: Bytes) {
        let committed = &mut self.log_state().deferred.committed;
        committed.insert(group, (index, bytes));
    }

    /// The latest note that has been queued, in this run or an earlier one.
    #[must_use]
    pub fn node_note(&self) -> Option<Bytes> {
        self.log_state().index.group(NODE_NOTE)?.committed
    }

    /// Replaces the node's note, with the next batch. One that would take much of a batch is dropped.
    pub fn set_node_note(&self, bytes: Bytes) {
        let (now, mut log_state) = (self.runtime().now().mono, self.log_state());
        if bytes.len() <= log_state.index.inline_bytes_max() {
            let note = &mut log_state.deferred.note;
            *note = Some((bytes, note.as_ref().map_or(now, |(_, since)| *since)));
        }
    }

    /// Queues the note if no batch has taken it for a second. The caller repeats this periodically.
    ///
    /// # Errors
    /// When the log has failed.
    pub fn flush_node_note(&self) -> Result<(), LogError> {
        let now = self.runtime().now().mono;
        let is_overdue = |(_, since): &mut (_, Instant)| now.since(*since) >= NOTE_WAIT_MAX;
        let overdue = self.log_state().deferred.note.take_if(is_overdue);
        overdue.map_or(Ok(()), |(bytes, _)| self.push(note_record(bytes)))
    }
}
