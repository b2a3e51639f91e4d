//! The stored records of a region. Their keys are defined in `region::key`.

use serde::{Deserialize, Serialize};

use super::attr::{FileKind, Name};
use super::ids::{Fence, SessionId, VolumeId};
use super::locks::{Delegation, Locks};
use super::place::{Ino, Salt};
use super::request::Answer;
use super::time::Timestamp;
use super::txn::{Step, TxnId};
use super::vfs::LockOwner;

/// A stored inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inode {
    pub(crate) kind: FileKind,
    pub(crate) mode: u16,
    pub(crate) nlink: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) rdev: u32,
    pub(crate) size: u64,
    /// Chunks the map names.
    pub(crate) mapped: u64,
    pub(crate) atime: Timestamp,
    pub(crate) mtime: Timestamp,
    pub(crate) ctime: Timestamp,
    pub(crate) btime: Timestamp,
    pub(crate) change: u64,
    /// What `change` was after the last change of content: times, names and attributes don't move it.
    pub(crate) content: u64,
    pub(crate) fence: Fence,
    pub(crate) volume: VolumeId,
    pub(crate) salt: Salt,
    pub(crate) parent: Ino,
    /// A size at which the chunk that holds it must be cut before the file grows (P9).
    pub(crate) cut: Option<u64>,
}

/// A stored entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) name: Name,
    pub(crate) child: Ino,
    pub(crate) kind: FileKind,
}

/// What a region keeps of a directory of which it holds cells: there while the directory lives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fragment {
    pub(crate) mtime: Timestamp,
    pub(crate) ctime: Timestamp,
    pub(crate) entries: u64,
    pub(crate) volume: VolumeId,
    /// The group that new entries inherit, of a set-group-id directory.
    pub(crate) gid: Option<u32>,
}

/// What is kept of a chunk beside its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The highest fence seen.
    pub(crate) fence: Fence,
    /// Whether anything was ever written; a raised fence alone makes no content.
    pub(crate) written: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceRecord {
    /// The highest so far.
    pub(crate) last: Fence,
    /// An inode with a lower one is in doubt.
    pub(crate) sure_from: Fence,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct GarbageRecord {
    pub(crate) count: u64,
}

/// A stored intent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Intent {
    pub(crate) txn: TxnId,
    pub(crate) step: Step,
}

/// Whose lock: a session's owner.
pub(crate) type Owner = (SessionId, LockOwner);

/// What is kept of one inode's locks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockRecord {
    /// All of them; while they are delegated: those that were held when that began.
    pub(crate) held: Locks<Owner>,
    pub(crate) delegated: Option<Delegation>,
    /// Somebody else wanted them: they are not delegated before then.
    pub(crate) contended: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct RunRecord {
    pub(crate) count: u64,
    pub(crate) version: u64,
    pub(crate) written: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Life {
    Seen,
    Over,
    /// This one and all before it, from that one on.
    OverFrom(SessionId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotRecord {
    pub(crate) sequence: u64,
    pub(crate) answer: Answer,
}
