//! The state that a suspended client passes to its successor in another process.
//!
//! It holds no dirty data and no monotonic time: the successor confirms the session and each lease before relying on it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::attr::Attr;
use super::data::Run;
use super::error::FsError;
use super::ids::{Epoch, GroupId, NodeId, Renewal, SessionId};
use super::lease::{LeaseKind, LeaseSerial};
use super::level::Level;
use super::master_rpc::RegionLine;
use super::place::{Ino, Places};
use super::time::Timestamp;
use super::vfs::{Handle, LockOwner, LockRange, OpenFlags};

/// The mount's era, and the name of its snapshot if it mounts one.
pub(crate) type EraRecord = (Option<super::snapshot::VolumeEra>, Option<String>);

/// The whole record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientRecord {
    pub(crate) volume: String,
    pub(crate) read_only: bool,
    pub(crate) level: Level,
    pub(crate) session: SessionRecord,
    pub(crate) regions: Vec<RegionLine>,
    /// The last sequence number used in each slot.
    pub(crate) slots: BTreeMap<u8, u64>,
    pub(crate) last_message: u64,
    pub(crate) last_delegation: u64,
    pub(crate) view_generation: u64,
    pub(crate) latest_time: Timestamp,
    pub(crate) locks: Vec<OwnerRecord>,
    pub(crate) content: ContentRecord,
    /// Version 2 appends it.
    #[serde(skip)]
    pub(crate) era: EraRecord,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRecord {
    pub(crate) id: SessionId,
    pub(crate) renewal: Renewal,
    pub(crate) root: Ino,
}

/// One owner's locks on a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnerRecord {
    pub(crate) ino: Ino,
    pub(crate) owner: LockOwner,
    /// `None` if they were lost with an earlier session.
    pub(crate) ranges: Option<Vec<LockRange>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContentRecord {
    /// The last handle number or page generation.
    pub(crate) last_id: u64,
    pub(crate) handles: BTreeMap<Handle, HandleRecord>,
    pub(crate) files: BTreeMap<Ino, FileRecord>,
    /// The regions whose next leader would wait for this session.
    pub(crate) leaders: BTreeMap<GroupId, LeaderRecord>,
    /// Write errors that new handles inherit.
    pub(crate) unreported: BTreeMap<Ino, FsError>,
    /// Files with lost writes, which must not replace another file.
    pub(crate) incomplete: BTreeSet<Ino>,
    pub(crate) write_losses: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandleRecord {
    pub(crate) ino: Ino,
    pub(crate) flags: OpenFlags,
    pub(crate) directory: bool,
    pub(crate) revoked: bool,
    pub(crate) generation: u64,
    pub(crate) error: Option<FsError>,
    pub(crate) error_at_close: Option<FsError>,
}

/// A file that is open, or has a failed write that still needs a fence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileRecord {
    pub(crate) path: Vec<u8>,
    pub(crate) held: Option<LeaseRecord>,
    pub(crate) lapsed: Option<LeaseRecord>,
    pub(crate) revoked: LeaseSerial,
    pub(crate) failed: bool,
    pub(crate) stranded: bool,
    pub(crate) rewritten: bool,
    pub(crate) uses_locks: bool,
    pub(crate) inode: InodeRecord,
    pub(crate) pages: PagesRecord,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseRecord {
    pub(crate) kind: LeaseKind,
    pub(crate) serial: LeaseSerial,
    pub(crate) node: NodeId,
}

/// The content that the kernel's pages belong to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InodeRecord {
    pub(crate) attr: Option<Attr>,
    pub(crate) number: u64,
    pub(crate) inline: Option<Bytes>,
    pub(crate) map: Vec<Run>,
    pub(crate) cut: Option<u64>,
    pub(crate) size: u64,
    pub(crate) mtime: Timestamp,
    pub(crate) fence_is_new: bool,
}

/// The state of the kernel's page cache, which outlives the process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PagesRecord {
    pub(crate) generation: u64,
    pub(crate) proven: bool,
    pub(crate) stale: bool,
    pub(crate) mapped: bool,
    pub(crate) overtaken: bool,
    pub(crate) touched: Option<(u64, u64)>,
    /// An invalidation is unacknowledged, and must be repeated.
    pub(crate) invalidating: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaderRecord {
    pub(crate) term: u64,
    pub(crate) node: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) places: Places,
    pub(crate) reach: Places,
}
