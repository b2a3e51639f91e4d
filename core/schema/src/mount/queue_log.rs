//! The records in which a mount copies its deferred queue to its keeper, so that the queue survives a crash of the worker.
//!
//! A record is written before any reply or request that depends on it leaves the process.

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::data::ChunkName;
use crate::deferred::TimedChange;
use crate::handover::SessionRecord;
use crate::header::SlotUse;
use crate::ids::Fence;
use crate::place::Ino;
use crate::snapshot::VolumeEra;
use crate::time::Timestamp;

/// What one input did to the queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRecord {
    /// The last record's is the one in force.
    pub sender: QueueSender,
    pub events: Vec<QueueEvent>,
}

/// What a request for the queue must carry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSender {
    /// The holder of the directory leases.
    pub session: SessionRecord,
    pub era: Option<VolumeEra>,
    /// How many processes have taken the queue over.
    pub rescues: u32,
}

/// Changes are numbered from 1. An event about a change that is not in the queue has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueEvent {
    /// A change was acknowledged.
    Queued { number: u64, timed: TimedChange },
    /// The newest change commits a file's size, once this data is written.
    ChunkAttached { ino: Ino, data: Bytes },
    /// That change must not set a later mtime.
    MtimeLimited { ino: Ino, limit: Timestamp },
    /// The data may be written to this chunk.
    ChunkAllocated { chunk: ChunkName, fence: Fence },
    /// The data is durable.
    ChunkWritten { ino: Ino },
    /// These changes are in flight: as a batch, or one as an ordinary operation.
    Sent {
        numbers: Vec<u64>,
        is_batch: bool,
        slot: SlotUse,
    },
    /// The request in flight has ended.
    Answered,
    /// A change has left the queue.
    Committed { number: u64 },
    /// All changes so far are lost, and that was reported.
    Discarded,
}
