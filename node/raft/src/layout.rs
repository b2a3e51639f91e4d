//! The names and sizes that the state shares with the code that opens a store.

use polyfs_schema::ids::Lineage;

/// The name of the node record that counts the log's segments.
pub(crate) const LOG_SEGMENTS: &str = "log segments";

/// The lineage that holds the shards of sealed blocks. No replica owns it.
pub const SHARD_LINEAGE: Lineage = Lineage(u64::from_be_bytes(*b"shards\0\0"));

/// The space for file data, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The total space.
    pub total: u64,
    /// The free space.
    pub free: u64,
}
