//! The stored records of a region. Their keys are defined in `region::key`.

use bytes::Bytes;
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
    /// The number of mapped chunks.
    pub(crate) mapped: u64,
    pub(crate) atime: Timestamp,
    pub(crate) mtime: Timestamp,
    pub(crate) ctime: Timestamp,
    pub(crate) btime: Timestamp,
    pub(crate) change: u64,
    /// The value of `change` at the last content change, or `CONTENT_RESERVED`.
    pub(crate) content: u64,
    pub(crate) fence: Fence,
    pub(crate) volume: VolumeId,
    pub(crate) salt: Salt,
    pub(crate) parent: Ino,
    /// A pending truncation: the chunk that contains this offset must be truncated there before the file grows (P9).
    pub(crate) cut: Option<u64>,
    /// Version 2 appends it.
    #[serde(skip)]
    pub(crate) blocks: Blocks,
}

/// How many blocks a regular file has allocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Blocks {
    /// Unknown: its content has not changed at level 4.
    #[default]
    Untracked,
    /// Exactly the first so many.
    Dense(u64),
    /// So many, which its [`BlockRun`]s list.
    Sparse(u64),
}

/// The allocated blocks of each chunk from `first` to the one in the record's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlockRun {
    pub(crate) first: u64,
    pub(crate) bitmap: [u64; 4],
}

/// A stored directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) name: Name,
    pub(crate) child: Ino,
    pub(crate) kind: FileKind,
}

/// One region's part of a directory. It exists as long as the directory does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fragment {
    pub(crate) mtime: Timestamp,
    pub(crate) ctime: Timestamp,
    pub(crate) entries: u64,
    pub(crate) volume: VolumeId,
    /// The group that new entries inherit in a set-group-id directory.
    pub(crate) gid: Option<u32>,
    /// The ACL that new entries inherit. Version 2 appends it.
    #[serde(skip)]
    pub(crate) default_acl: Option<Bytes>,
}

/// A chunk's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The highest fence seen.
    pub(crate) fence: Fence,
    /// Whether the chunk has data, rather than only a fence.
    pub(crate) written: bool,
    /// Version 2, level 7.
    #[serde(skip)]
    pub(crate) stage: super::erasure::Stage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceRecord {
    /// The highest fence issued.
    pub(crate) last: Fence,
    /// An inode with a lower fence is in doubt.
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

/// A lock owner, qualified by its session.
pub(crate) type Owner = (SessionId, LockOwner);

/// The lock state of one inode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockRecord {
    /// The held locks; during a delegation, those held when it began.
    pub(crate) held: Locks<Owner>,
    pub(crate) delegated: Option<Delegation>,
    /// After contention, the locks are not delegated until this time.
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
    /// All sessions from the given ID up to this record's ID have ended.
    OverFrom(SessionId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotRecord {
    pub(crate) sequence: u64,
    pub(crate) answer: Answer,
}
