//! The descriptions of a replica that messages carry: log IDs, votes, memberships, its record and its history.
//!
//! These are plain data. Nothing here instantiates openraft's engine.

pub mod holding;
mod record;

use openraft::impls::leader_id_std::LeaderId;
pub use polyfs_replication::history;

pub use self::record::ReplicaRecord;

/// The id of a committed leadership: its term.
pub type LeaderTerm = <LeaderId<u64, u64> as openraft::vote::RaftLeaderId>::Committed;

/// Term and index of a log entry.
pub type LogId = openraft::LogId<LeaderTerm>;

/// A replica's vote.
pub type Vote = openraft::impls::Vote<LeaderId<u64, u64>>;

/// Voters and learners, by replica id.
pub type Membership = openraft::Membership<u64, ()>;

/// A membership and the entry it came from.
pub type StoredMembership = openraft::StoredMembership<LeaderTerm, Membership>;

/// What a snapshot contains.
pub type SnapshotMeta = openraft::storage::SnapshotMeta<LeaderTerm, Membership>;

/// The log id of a term and an index.
#[must_use]
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderTerm::new(term), index)
}
