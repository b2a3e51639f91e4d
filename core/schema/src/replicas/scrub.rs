//! Scrub progress and replica comparison.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::{GroupId, ReplicaId};
use crate::raft::RaftTypes;
use crate::time::Timestamp;

/// The progress of a node's scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// A pass is running or has been requested.
    pub is_running: bool,
    /// The latest pass has finished.
    pub is_complete: bool,
    /// Replicas that the latest pass has to read.
    pub replicas: u64,
    /// The number of replicas read so far.
    pub replicas_done: u64,
    /// Bytes that it has read.
    pub bytes: u64,
    /// The groups whose replicas it has found damaged, and how.
    pub damaged: BTreeMap<GroupId, String>,
}

/// The scrub position that survives a restart.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Bookmark {
    /// The end of the last pass; initially the creation time of this record.
    pub ended: Timestamp,
    /// The group at which the current pass resumes.
    pub next: GroupId,
}

/// An unfinished pass, which resumes after a restart. Level 9.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubPass {
    /// An operator has requested it.
    pub is_requested: bool,
    /// What it reads next.
    pub position: ScrubPosition,
    /// What it has read and found.
    pub status: ScrubStatus,
    /// The damaged shards that it has found.
    pub damaged_shards: u64,
    /// The last known `scrub_rate` in bytes per second; `None` for `auto`.
    pub rate: Option<u64>,
}

/// A pass reads each replica's records and then its chunks, and finally the shards. Each variant has the next key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScrubPosition {
    /// In the records of a replica.
    Records(GroupId, Vec<u8>),
    /// In its chunks.
    Chunks(GroupId, Vec<u8>),
    /// In the shards.
    Shards(Vec<u8>),
}

/// Hashes of a replica's content, independent of how it is laid out on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest {
    /// The hash of all keys and values.
    pub records: u128,
    /// The hash of all chunk keys and non-zero pages.
    pub chunks: u128,
}

/// The progress of a digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DigestProgress {
    /// The replica has only applied up to this index.
    Behind(u64),
    /// The digest is in progress, and has made this many steps.
    Reading(u64),
    /// The result.
    Done(Digest),
    /// The cause of a failure.
    Failed(String),
}

/// A request to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareRequest {
    /// List the groups that have a replica here.
    Groups,
    /// A step for one replica.
    Replica {
        /// The replica's group.
        group: GroupId,
        /// A random number that tells concurrent comparisons apart.
        token: u64,
        /// The step to run.
        step: Step,
    },
}

/// The steps of a comparison, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Pin the current state, and the state after each blank entry.
    Begin,
    /// Commit a blank entry. Only the leader can.
    Barrier,
    /// Compute the digest at this index, or report its progress.
    Digest(u64),
    /// Release what is pinned.
    End,
    /// Set this replica aside: at this index a quorum agrees on another digest.
    SetAside(ReplicaId, u64),
}

/// The response to a [`CompareRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub enum CompareResponse<R: RaftTypes> {
    /// The groups that have a replica here.
    Groups(Vec<GroupId>),
    /// The state that is pinned.
    Begun(R::ReplicaRecord),
    /// The index of the blank entry.
    Barrier(u64),
    /// The progress of a digest.
    Digest(DigestProgress),
    /// The step was accepted.
    Accepted,
}
