//! Directory leases and the changes that a client defers under them (P12).

mod rules;

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

pub use self::rules::{
    AHEAD_DIRS_MAX, AHEAD_ENTRIES_MAX, CHANGES_MAX, NUMBERS_PER_LEASE, SPARES_MAX,
};
use crate::attr::{Attr, Name, NewInode, SetAttr};
use crate::data::Run;
use crate::error::FsError;
use crate::ids::{Fence, VolumeId};
use crate::lease::Seen;
use crate::locks::Delegation;
use crate::meta::{ContentEffects, ContentOp};
use crate::place::{Bucket, Ino, Salt};
use crate::time::Timestamp;

/// An exclusive lease on a directory's bucket: the directory, its entries, and the files that were created in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirLease {
    /// The directory. For a spare lease, the inode number of a future one.
    pub dir: Ino,
    /// The number of the request that acquired it.
    pub grant: u64,
    /// The first inode number that is reserved for new files.
    pub first: u32,
    /// The end of the reserved numbers, exclusive.
    pub end: u32,
}

/// An operation on or under directory leases. `grant` numbers a session's requests for leases, and only rises.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum DeferredOp {
    /// Acquires the lease on a directory.
    Acquire { dir: Ino, grant: u64 },
    /// Acquires a spare lease for a future directory in each of these buckets that is unused and lies in the region of
    /// `dir`, whose volume they get.
    Reserve {
        dir: Ino,
        grant: u64,
        buckets: Vec<Bucket>,
    },
    /// Applies changes in order, up to the first that cannot be applied. Leases numbered above `grant` do not count.
    Apply {
        grant: u64,
        changes: Vec<TimedChange>,
    },
    /// Returns those of the leases that lie in the region of the first. One that has ended is ignored.
    Release { leases: Vec<ReturnedLease> },
    /// Acquires the leases of those directories that no other client is using, in the region and volume of the first. The
    /// response grants views of their entries. Level 8.
    AcquireAhead { dirs: Vec<Ino>, grant: u64 },
}

/// A lease that its holder returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnedLease {
    /// The directory.
    pub dir: Ino,
    /// The lease's number.
    pub grant: u64,
    /// The first reserved number that no program has seen. `None` abandons the lease: its new files are fenced.
    pub unused: Option<u32>,
}

/// A change with the time that programs have seen for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimedChange {
    /// By the client's clock.
    pub time: Timestamp,
    /// The change.
    pub change: Change,
}

/// A change that the client has already acknowledged. Its leases must cover every inode that the change names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the calls' own arguments")]
pub enum Change {
    /// Creates `ino`: a reserved number, or for a directory that of a spare lease, with `new_salt`. The umask is applied
    /// already.
    Make {
        dir: Ino,
        salt: Salt,
        name: Name,
        new: NewInode,
        ino: Ino,
        new_salt: Salt,
    },
    /// Removes the entry of a file or an empty directory.
    Remove {
        dir: Ino,
        salt: Salt,
        name: Name,
        victim: Seen,
    },
    /// Moves an entry, replacing `target`. A directory must keep its parent.
    Rename {
        dir: Ino,
        salt: Salt,
        name: Name,
        source: Seen,
        to_dir: Ino,
        to_salt: Salt,
        to_name: Name,
        target: Option<Seen>,
    },
    /// Adds a hard link.
    Link {
        dir: Ino,
        salt: Salt,
        name: Name,
        target: Seen,
    },
    /// Changes attributes (never the size).
    SetAttr { ino: Ino, set: SetAttr },
    /// Changes the content of a file that was created under the lease. `fence` is that of the chunk writes that the change
    /// depends on, if any.
    Content {
        ino: Ino,
        fence: Option<Fence>,
        change: ContentOp,
        effects: ContentEffects,
    },
}

/// The response to a [`DeferredOp`]. A lease that is not available is `FsError::WouldBlock`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum DeferredReply {
    /// The lease, the directory's attributes, and all its entries unless there are too many.
    Acquired {
        lease: DirLease,
        attr: Attr,
        names: Option<Vec<(Name, Seen)>>,
    },
    /// The spare leases.
    Reserved(Vec<DirLease>),
    /// A result for each applied change, and why the next one was not applied.
    Applied {
        results: Vec<ChangeResult>,
        stop: Option<Stop>,
    },
    /// The directories that lie in other regions, whose leases must be returned there.
    Released { elsewhere: Vec<Ino> },
    /// The leases that were available. Level 8.
    AcquiredAhead(Vec<AcquiredDir>),
}

/// A directory whose lease was granted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcquiredDir {
    /// The lease.
    pub lease: DirLease,
    /// The directory's attributes.
    pub attr: Attr,
    /// All its entries, unless there are too many.
    pub names: Option<Vec<(Name, Seen)>>,
}

/// The result of an applied [`Change`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeResult {
    /// The inode's attributes; `None` after a removal or a rename.
    pub attr: Option<Attr>,
    /// The chunks that it allocated.
    pub runs: Vec<Run>,
}

/// Why a [`Change`] was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    /// It belongs to another region, or met an intent: send it and the rest in a new request.
    Resend,
    /// It spans regions, or needs a content lease or a quota check: send it as an ordinary operation, then continue.
    Distributed,
    /// The lease is lost.
    Fenced,
    /// It contradicts the region's state.
    Failed(FsError),
}

/// A stored directory lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct DirLeaseRecord {
    pub dir: Ino,
    pub holder: Delegation,
    /// Other volumes' inodes in the bucket are not covered.
    pub volume: VolumeId,
    /// The reserved numbers are `first..end`, of which `next..end` are unused.
    pub first: u32,
    pub next: u32,
    pub end: u32,
    /// A split wants to cut the bucket.
    pub blocks_split: bool,
}

impl DirLeaseRecord {
    /// The lease as its holder sees it.
    #[must_use]
    pub const fn lease(&self) -> DirLease {
        DirLease {
            dir: self.dir,
            grant: self.holder.grant,
            first: self.first,
            end: self.end,
        }
    }
}
