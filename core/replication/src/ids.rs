//! Raft's identifiers as plain values, so that the rules in this crate need no Raft library.

use polyfs_schema::ids::ReplicaId;
use serde::{Deserialize, Serialize};

/// The term and index of a log entry. It is ordered and encoded like openraft's log ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The entry's position in the log.
    pub index: u64,
}

impl LogId {
    /// The ID of the entry at `index` that was created in `term`.
    #[must_use]
    pub const fn new(term: u64, index: u64) -> Self {
        Self { term, index }
    }
}

/// A replica's vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The term of the election.
    pub term: u64,
    /// The candidate that received the vote.
    pub candidate: ReplicaId,
    /// Whether the candidate is known to have won.
    pub is_committed: bool,
}
