//! The stored records of a region. Their keys are defined in [`key`].

mod inode;
pub mod key;
mod locks;
mod open_tail;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::locks::Outcome as LockOutcome;
pub use self::open_tail::OpenTail;
use crate::attr::{FileKind, Name};
use crate::ids::{Fence, SessionId, VolumeId};
use crate::locks::{Delegation, Locks};
use crate::place::{Ino, Salt};
use crate::request::Answer;
use crate::time::Timestamp;
use crate::txn::{Step, TxnId};
use crate::vfs::{LockOwner, LockRange};

/// A stored inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inode {
    pub kind: FileKind,
    pub mode: u16,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    pub rdev: u32,
    pub size: u64,
    /// The number of mapped chunks.
    pub mapped: u64,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
    pub btime: Timestamp,
    pub change: u64,
    /// The value of `change` at the last content change, or `CONTENT_RESERVED`.
    pub content: u64,
    pub fence: Fence,
    pub volume: VolumeId,
    pub salt: Salt,
    pub parent: Ino,
    /// A pending truncation: the chunk that contains this offset must be truncated there before the file grows (P9).
    pub cut: Option<u64>,
    /// Version 2 appends it.
    #[serde(skip)]
    pub blocks: Blocks,
}

/// How many blocks a regular file has allocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Blocks {
    /// Unknown: its content has not changed at level 4.
    #[default]
    Untracked,
    /// Exactly this many, from the start of the file.
    Dense(u64),
    /// This many, listed in its [`BlockRun`]s. Zero, from level 10, means that its chunks may hold data nevertheless.
    Sparse(u64),
}

/// The allocated blocks of each chunk from `first` to the one in the record's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockRun {
    pub first: u64,
    pub bitmap: [u64; 4],
}

/// A stored directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub name: Name,
    pub child: Ino,
    pub kind: FileKind,
}

/// One region's part of a directory. It exists as long as the directory does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fragment {
    pub mtime: Timestamp,
    pub ctime: Timestamp,
    pub entries: u64,
    pub volume: VolumeId,
    /// The group that new entries inherit in a set-group-id directory.
    pub gid: Option<u32>,
    /// The ACL that new entries inherit. Version 2 appends it.
    #[serde(skip)]
    pub default_acl: Option<Bytes>,
}

/// A chunk's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The highest fence seen.
    pub fence: Fence,
    /// Whether the chunk has data, rather than only a fence.
    pub written: bool,
    /// Version 2, level 7.
    #[serde(skip)]
    pub stage: crate::erasure::Stage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceRecord {
    /// The highest fence issued.
    pub last: Fence,
    /// An inode with a lower fence is in doubt.
    pub sure_from: Fence,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct GarbageRecord {
    pub count: u64,
}

/// A stored intent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    pub txn: TxnId,
    pub step: Step,
}

/// A lock owner, qualified by its session.
pub type Owner = (SessionId, LockOwner);

/// The lock state of one inode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRecord {
    /// The held locks; during a delegation, those held when it began.
    pub held: Locks<Owner>,
    pub delegated: Option<Delegation>,
    /// After contention, the locks are not delegated until this time.
    pub contended: Option<Timestamp>,
}

/// What has happened to an inode's locks since a session ended that held some, oldest first (P21). Level 10.
pub type CourtesyLog = alloc::vec::Vec<CourtesyEvent>;

/// An entry of a [`CourtesyLog`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CourtesyEvent {
    /// A session with locks or the delegation ended, while the file had this content number.
    Ended {
        session: SessionId,
        content: u64,
        at: Timestamp,
    },
    /// A lock was granted.
    Locked(LockRange),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RunRecord {
    pub count: u64,
    pub version: u64,
    pub written: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Life {
    Seen,
    Over,
    /// All sessions from the given ID up to this record's ID have ended.
    OverFrom(SessionId),
    /// As `Seen`, and the session opens only files of this volume. Level 8.
    SeenIn(VolumeId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRecord {
    pub sequence: u64,
    pub answer: Answer,
}
