//! The state that a suspended client passes to its successor in another process.
//!
//! It holds no dirty data and no monotonic time: the successor confirms the session and each lease before relying on it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attr::Attr;
use crate::data::Run;
use crate::error::FsError;
use crate::ids::{Epoch, GroupId, NodeId, Renewal, SessionId};
use crate::lease::{LeaseKind, LeaseSerial};
use crate::level::Level;
use crate::master_rpc::RegionLine;
use crate::place::{Ino, Places};
use crate::time::Timestamp;
use crate::vfs::{Handle, LockOwner, LockRange, OpenFlags};

/// The mount's era, and the name of its snapshot if it mounts one.
pub type EraRecord = (Option<crate::snapshot::VolumeEra>, Option<String>);

/// The whole record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRecord {
    pub volume: String,
    pub read_only: bool,
    pub level: Level,
    pub session: SessionRecord,
    pub regions: Vec<RegionLine>,
    /// The last sequence number used in each slot.
    pub slots: BTreeMap<u8, u64>,
    pub last_message: u64,
    pub last_delegation: u64,
    pub view_generation: u64,
    pub latest_time: Timestamp,
    pub locks: Vec<OwnerRecord>,
    pub content: ContentRecord,
    /// Version 2 appends it.
    #[serde(skip)]
    pub era: EraRecord,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    pub id: SessionId,
    pub renewal: Renewal,
    pub root: Ino,
}

/// One owner's locks on a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerRecord {
    pub ino: Ino,
    pub owner: LockOwner,
    /// `None` if they were lost with an earlier session.
    pub ranges: Option<Vec<LockRange>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentRecord {
    /// The last handle number or page generation.
    pub last_id: u64,
    pub handles: BTreeMap<Handle, HandleRecord>,
    pub files: BTreeMap<Ino, FileRecord>,
    /// The regions whose next leader would wait for this session.
    pub leaders: BTreeMap<GroupId, LeaderRecord>,
    /// Write errors that new handles inherit.
    pub unreported: BTreeMap<Ino, FsError>,
    /// Files with lost writes, which must not replace another file.
    pub incomplete: BTreeSet<Ino>,
    pub write_losses: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandleRecord {
    pub ino: Ino,
    pub flags: OpenFlags,
    pub directory: bool,
    pub revoked: bool,
    pub generation: u64,
    pub error: Option<FsError>,
    pub error_at_close: Option<FsError>,
}

/// A file that is open, or has a failed write that still needs a fence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRecord {
    pub path: Vec<u8>,
    pub held: Option<LeaseRecord>,
    pub lapsed: Option<LeaseRecord>,
    pub revoked: LeaseSerial,
    pub failed: bool,
    pub stranded: bool,
    pub rewritten: bool,
    pub uses_locks: bool,
    pub inode: InodeRecord,
    pub pages: PagesRecord,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRecord {
    pub kind: LeaseKind,
    pub serial: LeaseSerial,
    pub node: NodeId,
}

/// The content that the kernel's pages belong to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRecord {
    pub attr: Option<Attr>,
    pub number: u64,
    pub inline: Option<Bytes>,
    pub map: Vec<Run>,
    pub cut: Option<u64>,
    pub size: u64,
    pub mtime: Timestamp,
    pub fence_is_new: bool,
}

/// The state of the kernel's page cache, which outlives the process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PagesRecord {
    pub generation: u64,
    pub proven: bool,
    pub stale: bool,
    pub mapped: bool,
    pub overtaken: bool,
    pub touched: Option<(u64, u64)>,
    /// An invalidation is unacknowledged, and must be repeated.
    pub invalidating: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderRecord {
    pub term: u64,
    pub node: NodeId,
    pub epoch: Epoch,
    pub places: Places,
    pub reach: Places,
}
