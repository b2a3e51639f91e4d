//! Divides a node's memory budget among its caches and queues (docs/design/storage.md#memory).

use polyfs_schema::limits::BACKLOG_BYTES_MAX;

const MIB: usize = 1 << 20;
/// Code, stacks and fixed buffers.
const FIXED_BYTES: u64 = 64 << 20;
/// The shares are stated for this budget. Above it, only the queues of payloads grow.
const REFERENCE_BYTES: u64 = 1 << 30;

/// The resident memory that a node aims to stay within.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget(u64);

impl Default for MemoryBudget {
    fn default() -> Self {
        Self(4 * REFERENCE_BYTES)
    }
}

impl MemoryBudget {
    /// A budget of `bytes`. However small it is, each share is at least 1 MiB.
    #[must_use]
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    /// Scales a share of the reference budget.
    fn scaled(self, bytes: usize) -> usize {
        let variable = u128::from(self.0.saturating_sub(FIXED_BYTES));
        let scaled = bytes as u128 * variable / u128::from(REFERENCE_BYTES - FIXED_BYTES);
        usize::try_from(scaled).unwrap_or(usize::MAX).max(MIB)
    }

    pub(crate) fn up_to(self, bytes: usize) -> usize {
        self.scaled(bytes).min(bytes)
    }

    /// The file data of mounts' reads and writes in progress.
    #[must_use]
    pub fn request_bytes(self) -> usize {
        self.scaled(128 * MIB)
    }

    /// The shards that wait for the disk.
    #[must_use]
    pub fn shard_bytes(self) -> usize {
        self.up_to(64 * MIB)
    }

    /// The payloads that may wait for the disk before a follower refuses more.
    pub(crate) fn staged_bytes(self) -> usize {
        self.scaled(256 * MIB)
    }

    /// The payloads that are cached for replication and apply. Those of admitted writes must fit, or they are read back.
    pub(crate) fn payload_cache_bytes(self) -> usize {
        self.scaled(160 * MIB).min(64 * MIB)
    }

    /// The payloads that are held back from spare followers.
    pub(crate) fn backlog_bytes(self) -> usize {
        self.up_to(BACKLOG_BYTES_MAX)
    }

    /// The applied rows that trigger a checkpoint.
    pub(crate) fn pending_bytes(self) -> usize {
        self.up_to(32 * MIB)
    }
}
