//! Bulk data that is held back from a follower while its group commits without it.
//!
//! All copies leave through the leader's one link. A burst that goes to a quorum first commits in half the time, and
//! the other followers receive it in the pause that follows (docs/design/replication.md). This module decides how much
//! is held, and for how long.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use polyfs_schema::limits::{BACKLOG_WAIT_MAX, CHUNK_BYTES, RAFT_HEARTBEAT};
use polyfs_schema::time::Instant;

use crate::full::FullNodes;
use crate::memory::MemoryBudget;
use crate::types::{Entry, LogId, entry_bytes};

/// A backlog waits this long for each chunk's worth of bytes, so that a trickle is hardly delayed.
const WAIT_PER_CHUNK: Duration = Duration::from_millis(128);
/// The same for an uncommitted entry, up to [`RAFT_HEARTBEAT`]: the more a follower lacks, the later it could help to
/// commit.
const PATIENCE_PER_CHUNK: Duration = Duration::from_millis(16);
/// The most entries in a backlog. With many small entries, the follower should be ready to replace a slow one.
const ENTRIES_MAX: u64 = 256;
/// Appends are merged up to this size.
const JOINED_BYTES_MAX: usize = 256 << 10;

/// The state that a node's backlogs share. Clones share it too.
#[derive(Clone, Debug, Default)]
pub struct Backlogs {
    bytes: Arc<AtomicUsize>,
    memory: MemoryBudget,
    /// No backlog waits while a node is full: that node keeps no log for others, and may be the next leader.
    full_nodes: Arc<FullNodes>,
}

impl Backlogs {
    /// Empty backlogs.
    pub fn new(full_nodes: Arc<FullNodes>) -> Self {
        Self {
            bytes: Arc::default(),
            memory: MemoryBudget::default(),
            full_nodes,
        }
    }

    /// Limits them to their share of a budget.
    #[must_use]
    pub fn within(self, memory: MemoryBudget) -> Self {
        Self { memory, ..self }
    }
}

/// An AppendEntries request without its vote.
pub(super) struct Append {
    pub(super) prev: Option<LogId>,
    pub(super) entries: Vec<Entry>,
    pub(super) commit: Option<LogId>,
}

impl Append {
    fn end(&self) -> Option<LogId> {
        self.entries.last().map(|entry| entry.log_id).or(self.prev)
    }

    fn bytes(&self) -> usize {
        self.entries.iter().map(entry_bytes).sum()
    }
}

/// The appends that one follower has not been sent, in order. The wait begins with the first append. Once it has ended,
/// the backlog does not wait again until it has been empty.
pub(super) struct Backlog {
    /// Each with its arrival time.
    appends: VecDeque<(Instant, Append)>,
    bytes: usize,
    entries: usize,
    waits: bool,
    all: Backlogs,
}

impl Backlog {
    pub(super) fn new(all: Backlogs) -> Self {
        Self {
            appends: VecDeque::new(),
            bytes: 0,
            entries: 0,
            waits: false,
            all,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    /// Whether [`Self::pop`] returns nothing until [`Self::review`] ends the wait.
    pub(super) fn waits(&self) -> bool {
        self.waits
    }

    pub(super) fn has_room(&self) -> bool {
        (self.entries as u64) < ENTRIES_MAX
            && self.all.bytes.load(Ordering::Relaxed) < self.all.memory.backlog_bytes()
    }

    pub(super) fn push(&mut self, now: Instant, mut append: Append) {
        let bytes = append.bytes();
        self.waits |= self.is_empty();
        self.bytes += bytes;
        self.entries += append.entries.len();
        self.all.bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_small = |last: &Append| bytes == 0 || last.bytes() + bytes <= JOINED_BYTES_MAX;
        match self.appends.back_mut() {
            Some((_, last)) if last.end() == append.prev && is_small(last) => {
                last.entries.append(&mut append.entries);
                last.commit = append.commit;
            }
            _ => self.appends.push_back((now, append)),
        }
    }

    /// Ends the wait if its time or space is used up, the follower is no longer spare, or an entry after `committed` is
    /// late.
    pub(super) fn review(&mut self, now: Instant, committed: u64, is_spare: bool) {
        let chunks = self.bytes as f64 / CHUNK_BYTES as f64;
        let wait = WAIT_PER_CHUNK.mul_f64(chunks).min(BACKLOG_WAIT_MAX);
        let patience = PATIENCE_PER_CHUNK.mul_f64(chunks).min(RAFT_HEARTBEAT);
        let is_due = self.appends.iter().any(|(came, append)| {
            let is_awaited = append.end().is_some_and(|end| end.index() > committed);
            now.since(*came) >= if is_awaited { patience } else { wait }
        });
        self.waits &=
            is_spare && !is_due && self.has_room() && self.all.full_nodes.all(now).is_empty();
    }

    /// The next one to be sent, unless it waits.
    pub(super) fn pop(&mut self) -> Option<Append> {
        let (_, append) = self.appends.pop_front_if(|_| !self.waits)?;
        let bytes = append.bytes();
        self.bytes -= bytes;
        self.entries -= append.entries.len();
        let total = self.all.bytes.fetch_sub(bytes, Ordering::Relaxed);
        assert!(total >= bytes, "the node's total includes every backlog");
        assert!(
            !self.is_empty() || self.bytes == 0,
            "an empty backlog has no bytes"
        );
        assert!(
            !self.is_empty() || self.entries == 0,
            "an empty backlog has no entries"
        );
        Some(append)
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.all.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::EntryPayload;

    use super::*;
    use crate::types::{GroupCommand, log_id};

    const MIB: usize = 1 << 20;

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    fn append(index: u64, bytes: usize) -> Append {
        let command = GroupCommand::new(&index, Bytes::from(vec![0; bytes]));
        let entry = Entry {
            log_id: log_id(1, index),
            payload: EntryPayload::Normal(command),
        };
        Append {
            prev: Some(log_id(1, index - 1)),
            entries: vec![entry],
            commit: None,
        }
    }

    fn burst(all: &Backlogs, count: u64, bytes: usize) -> Backlog {
        let mut backlog = Backlog::new(all.clone());
        (1..=count).for_each(|index| backlog.push(at(0), append(index, bytes)));
        backlog
    }

    /// The milliseconds until it releases an append.
    fn wait_of(mut backlog: Backlog, committed: u64, is_spare: bool) -> u64 {
        let gives = |ms: &u64| {
            backlog.review(at(*ms), committed, is_spare);
            backlog.pop().is_some()
        };
        (0..10_000).find(gives).unwrap()
    }

    #[test]
    fn the_wait_grows_with_the_backlog_and_is_shorter_for_uncommitted_entries() {
        let wait = |chunks, committed, is_spare| {
            wait_of(
                burst(&Backlogs::default(), chunks, MIB),
                committed,
                is_spare,
            )
        };
        assert_eq!([wait(2, 2, true), wait(40, 40, true)], [257, 750]);
        assert_eq!([wait(2, 1, true), wait(40, 39, true)], [33, 200]);
        assert_eq!(wait(40, 40, false), 0);
    }

    #[test]
    fn the_backlogs_of_a_node_share_one_budget() {
        let all = Backlogs::default();
        let first = burst(&all, 100, MIB);
        assert_eq!(wait_of(burst(&all, 28, MIB), u64::MAX, true), 0);
        assert_eq!(wait_of(first, u64::MAX, true), 750);
        assert_eq!(wait_of(burst(&all, ENTRIES_MAX, 4096), u64::MAX, true), 0);
        all.full_nodes.note(polyfs_schema::ids::NodeId(2), at(0));
        assert_eq!(wait_of(burst(&all, 8, MIB), u64::MAX, true), 0);
        assert_eq!(all.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn later_appends_follow_in_order_and_small_ones_are_merged() {
        let mut backlog = burst(&Backlogs::default(), 1, MIB);
        backlog.review(at(0), 0, false);
        let first = Some(log_id(1, 1));
        backlog.push(
            at(0),
            Append {
                prev: first,
                entries: Vec::new(),
                commit: first,
            },
        );
        for (index, bytes) in [(2, 10), (3, 10), (4, MIB)] {
            backlog.push(at(0), append(index, bytes));
        }
        backlog.review(at(0), 0, true);
        let sent = std::iter::from_fn(|| backlog.pop());
        let sent = sent.map(|one| (one.prev.unwrap().index(), one.entries.len(), one.commit));
        assert_eq!(
            sent.collect::<Vec<_>>(),
            [(0, 1, first), (1, 2, None), (3, 1, None)]
        );
    }
}
