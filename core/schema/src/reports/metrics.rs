//! The measurements that mounts report to nodes. They are never stored, and are sent only to a peer that supports level 6.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::SessionId;
use crate::place::Ino;
use crate::vfs::{LockOwner, LockRange};

/// The inclusive upper bounds of a [`Histogram`]'s buckets.
pub const BUCKETS_MICROS: [u64; 14] = [
    25, 100, 250, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000,
    5_000_000, 30_000_000,
];

/// The names of a mount's operations. Reports identify them by index, so new ones go at the end.
pub const OPERATIONS: [&str; 16] = [
    "lookup",
    "getattr",
    "setattr",
    "create",
    "remove",
    "rename",
    "open",
    "close",
    "read",
    "write",
    "fsync",
    "readdir",
    "xattr",
    "lock",
    "lock_wait",
    "other",
];

/// A distribution of durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// The observations in each bucket, not cumulative. The last bucket is unbounded.
    pub counts: [u64; BUCKETS_MICROS.len() + 1],
    /// The sum of all observations.
    pub sum: Duration,
}

impl Histogram {
    /// Adds an observation.
    pub fn observe(&mut self, duration: Duration) {
        let bucket =
            BUCKETS_MICROS.partition_point(|bound| u128::from(*bound) * 1000 < duration.as_nanos());
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    /// The number of observations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().copied().fold(0, u64::saturating_add)
    }
}

/// The operations that finished in some period, except waits for locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Their number.
    pub operations: u64,
    /// The file data that they read.
    pub read_bytes: u64,
    /// The file data that they wrote.
    pub written_bytes: u64,
    /// The sum of their latencies.
    pub latency_nanos: u64,
    /// The longest of their latencies.
    pub latency_max_nanos: u64,
}

impl Load {
    /// Adds other operations.
    pub fn add(&mut self, other: &Self) {
        self.operations = self.operations.saturating_add(other.operations);
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
        self.latency_nanos = self.latency_nanos.saturating_add(other.latency_nanos);
        self.latency_max_nanos = self.latency_max_nanos.max(other.latency_max_nanos);
    }
}

/// A lock that a process holds or waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockUse {
    /// The file.
    pub ino: Ino,
    /// The owner, unique within the mount.
    pub owner: LockOwner,
    /// The range, mode and process ID.
    pub range: LockRange,
    /// The name of the process; empty if unknown.
    pub command: String,
}

/// How a mount describes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MountLabels {
    /// The volume's name.
    pub volume: String,
    /// The machine's name.
    pub host: String,
    /// The path of the mount.
    pub mountpoint: String,
    /// The mounted snapshot.
    pub snapshot: Option<String>,
    /// Whether the mount refuses writes.
    pub read_only: bool,
}

/// A mount's counters since its process started, and its current activity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSample {
    /// Latencies by index in [`OPERATIONS`]. Unused operations are left out.
    pub latencies: BTreeMap<u8, Histogram>,
    /// All operations.
    pub total: Load,
    /// The operations since the previous sample.
    pub recent: Load,
    /// Operations that failed with EIO.
    pub io_errors: u64,
    /// Operations that failed with ENOSPC or EDQUOT.
    pub space_errors: u64,
    /// How often buffered writes were discarded.
    pub write_losses: u64,
    /// The age of the oldest running operation, except waits for locks.
    pub oldest_operation_seconds: u64,
    /// Granted locks.
    pub held: Vec<LockUse>,
    /// Locks that are awaited, or were refused since the previous sample, with their paths in the volume.
    pub wanted: Vec<(LockUse, String)>,
}

/// A mount's latest sample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountReport {
    /// Identifies the mount's process across sessions. Random, so that a token cannot replace another mount's report.
    pub id: u64,
    /// Rises with each report.
    pub sequence: u64,
    /// A token must own this session.
    pub session: SessionId,
    /// The mount.
    pub labels: MountLabels,
    /// The time since the previous sample.
    pub window: Duration,
    /// The measurements.
    pub sample: MountSample,
}

/// What mounts have reported to one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountReports {
    /// The latest report of each mount.
    pub mounts: Vec<MountReport>,
    /// Their combined load in steps of 2 s, newest first.
    pub history: Vec<Load>,
}
