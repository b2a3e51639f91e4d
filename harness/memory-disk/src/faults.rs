//! What shall go wrong with a disk, and what has.

use polyfs_disk::DiskError;

use crate::latency::Latencies;

/// How often an operation fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fails {
    /// It works.
    #[default]
    Never,
    /// The next so many times.
    Next(u32),
    /// Until told otherwise.
    Always,
}

impl Fails {
    /// Whether it strikes this time; counts down.
    pub(crate) fn strikes(&mut self) -> bool {
        match self {
            Self::Never => false,
            Self::Always => true,
            Self::Next(0) => {
                *self = Self::Never;
                false
            }
            Self::Next(left) => {
                *left -= 1;
                true
            }
        }
    }
}

/// What shall go wrong.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    pub read: Fails,
    pub write: Fails,
    pub sync: Fails,
    /// The next write to a file whose name has this prefix lands elsewhere in it.
    pub misdirect: Option<String>,
    /// The number of writes and syncs that precede a power cut.
    pub power_fails_after: Option<u64>,
    /// The power fails in the next sync of a file whose name has this prefix.
    pub power_fails_in_sync_of: Option<String>,
    /// The disk's size in bytes, if it is not 1 TiB.
    pub capacity: Option<u64>,
    pub latencies: Latencies,
    /// The boot ends at the operation with this number. The unsynced changes stay undecided.
    pub(crate) stops_at: Option<u64>,
    /// The number of file syncs that precede one with this error.
    pub(crate) sync_error: Option<(u64, DiskError)>,
    pub(crate) headroom_bytes: u64,
    pub(crate) cannot_punch: bool,
    pub(crate) is_cache_cold: bool,
}

/// What a disk has been through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Writes asked for.
    pub writes: u64,
    /// Syncs that succeeded, of files and of the directory.
    pub syncs: u64,
    /// Power cuts.
    pub crashes: u64,
    /// Unsynced changes that a power cut lost.
    pub lost: u64,
    /// Unsynced changes that survived a power cut.
    pub kept: u64,
    /// Unsynced writes of which a power cut left a part.
    pub torn: u64,
    /// Writes that went to the wrong place.
    pub misdirected: u64,
}
