//! Content leases and cached views: grants, renewals and recalls.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attr::{Attr, DirPart, FileKind, Name};
use crate::data::Run;
use crate::header::Leadership;
use crate::ids::{Epoch, Fence, GroupId, Renewal, SessionId};
use crate::place::{Ino, Places};

/// The mode of a content lease (P8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LeaseKind {
    /// To read; shared with other readers.
    Shared,
    /// To write; excludes all other holders.
    Exclusive,
}

/// Identifies a lease grant. Serials increase, across leaders too, so a delayed release cannot cancel a newer grant.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct LeaseSerial {
    /// The granting leader's term.
    pub term: u64,
    /// The grant's number within the term.
    pub number: u64,
}

impl LeaseSerial {
    /// The serial of an inherited lease: after all earlier terms, and before this term's own grants. It is unique per file
    /// and session, because a session asserts only once to each leadership.
    #[must_use]
    pub const fn taken_up(term: u64) -> Self {
        Self { term, number: 0 }
    }
}

/// A lease from an earlier leader that a client reclaims after a failover (P8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The original grant.
    pub serial: LeaseSerial,
    /// The inode's fence at the grant. If it has changed, another client has taken over.
    pub fence: Fence,
    /// Whether the lease is unexpired. Otherwise it expired with uncommitted changes.
    pub lasts: bool,
}

/// A client's lease on one file, granted by an earlier leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The leased file.
    pub ino: Ino,
    /// The lease mode. For a lapsed lease, the mode of any requests still in flight.
    pub kind: LeaseKind,
    /// The original grant.
    pub claim: Claim,
}

/// The complete list of a client's leases in a region, taken after the new leadership began (P8).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assertion {
    /// The addressed leadership. Any other ignores the assertion.
    pub to: Leadership,
    /// All held leases, and all that may have requests in flight.
    pub holds: Vec<Hold>,
}

/// A leader's response to a lease frame. It renews the leases that this leader granted or inherited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewed {
    /// The responding leadership.
    pub by: Leadership,
    /// Whether the leader is waiting for this client's assertion.
    pub waits: bool,
    /// The asserted leases that the leader accepted, under the serial [`LeaseSerial::taken_up`].
    pub taken: Vec<Ino>,
    /// The region's epoch. Views from an earlier epoch may now belong to another region.
    pub epoch: Epoch,
    /// The region's range. Only leases within it are renewed.
    pub places: Places,
    /// Unacknowledged view recalls. They are repeated here so that a lost recall cannot leave a stale view renewed.
    pub recalled: Vec<(Ino, LeaseSerial)>,
}

/// Metadata that the client may cache until it is recalled or the granting leadership's lease expires (P8). An inode's view
/// covers its attributes and, for a directory, its entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Views {
    /// The serial of the grant.
    pub serial: LeaseSerial,
    /// Positive and negative directory entries.
    pub names: Vec<NameView>,
    /// Attributes.
    pub attrs: Vec<Attr>,
    /// This region's parts of split directories.
    pub parts: Vec<DirPart>,
}

/// A cacheable lookup result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameView {
    /// The directory.
    pub dir: Ino,
    /// The name.
    pub name: Name,
    /// The entry's target; `None` if the name does not exist.
    pub seen: Option<Seen>,
}

/// The result of a client's lookup. It saves a coordinator in another region from repeating the lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// The inode number.
    pub ino: Ino,
    /// The file type.
    pub kind: FileKind,
}

/// A content lease and the state of its file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The lease mode.
    pub kind: LeaseKind,
    /// The serial of the grant.
    pub serial: LeaseSerial,
    /// The file's attributes, including its fence.
    pub attr: Attr,
    /// The change counter at the last content change. Writes buffered under an expired lease remain valid while it is
    /// unchanged (P8). A new file may have [`CONTENT_RESERVED`](crate::op_batch::CONTENT_RESERVED).
    pub content: u64,
    /// The whole content, if stored inline.
    pub inline: Option<Bytes>,
    /// A prefix of the chunk map.
    pub map: Vec<Run>,
    /// Whether `map` is the whole chunk map.
    pub map_complete: bool,
    /// A pending truncation: the chunk that contains this offset must be truncated there before the file grows (P9).
    pub cut: Option<u64>,
}

/// A client's lease release or recall acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseDone {
    /// The lease is released, with no request in flight. Also sent by a client that does not hold it.
    Released(Ino, LeaseSerial),
    /// The exclusive lease is now a shared one.
    Downgraded(Ino, LeaseSerial),
    /// Data, size and times are committed for this recall round. The client keeps the lease.
    Flushed(Ino, LeaseSerial, u64),
    /// The inode's view is invalidated, including grants up to this serial that are still in flight.
    Forgot(Ino, LeaseSerial),
    /// All of the region's views up to this client generation are invalidated. The inode only routes the request.
    ForgotAll(Ino, LeaseSerial, u64),
    /// A write under the exclusive lease failed, and may be in flight or have left data past the end of the file. The leader
    /// must fence it before the next grant.
    Abandoned(Ino, LeaseSerial),
    /// The answer to [`RecallKind::Writers`] with this round: the file is closed, and its data is committed. Level 10.
    Closed(Ino, LeaseSerial, u64),
}

impl LeaseDone {
    /// The serial of the grant.
    #[must_use]
    pub const fn serial(&self) -> LeaseSerial {
        let (Self::Released(_, serial)
        | Self::Downgraded(_, serial)
        | Self::Flushed(_, serial, _)
        | Self::Forgot(_, serial)
        | Self::ForgotAll(_, serial, _)
        | Self::Closed(_, serial, _)
        | Self::Abandoned(_, serial)) = self;
        *serial
    }

    /// The affected inode.
    #[must_use]
    pub const fn ino(&self) -> Ino {
        let (Self::Released(ino, _)
        | Self::Downgraded(ino, _)
        | Self::Flushed(ino, _, _)
        | Self::Forgot(ino, _)
        | Self::ForgotAll(ino, ..)
        | Self::Closed(ino, ..)
        | Self::Abandoned(ino, _)) = self;
        *ino
    }
}

/// A leader's callback to a lease holder, acknowledged with a [`LeaseDone`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// The recalling region.
    pub group: GroupId,
    /// The inode.
    pub ino: Ino,
    /// The recalled grant. If it has not arrived yet, the client treats it as released on arrival. For a view, the leader's
    /// latest view grant.
    pub serial: LeaseSerial,
    /// For a flush, its round: requests that arrive during one round wait for the next. For locks, the delegation number.
    pub round: u64,
    /// The action that a recall requires.
    pub want: RecallKind,
    /// The mode that the leader has on record for this client; [`LeaseKind::Shared`] for views and locks.
    pub counted: LeaseKind,
}

/// The action that a recall requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecallKind {
    /// Commit data, size and times; keep the lease.
    Flush,
    /// Keep at most a shared lease.
    Share,
    /// Release the lease.
    Release,
    /// Invalidate the inode's view. Content leases are unaffected.
    View,
    /// Return the lock delegation with `MetaOp::ReturnLocks`. Content leases are unaffected.
    Locks,
    /// Commit all deferred changes and return the directory lease whose number is the round. Level 5.
    Directory,
    /// A lock that this client was refused may be free now. It is a hint, and is not acknowledged. Level 8.
    LockFreed,
    /// Send [`LeaseDone::Closed`] if no handle can write to the file. It is a question, and recalls nothing. Level 10.
    Writers,
    /// The region has [news](crate::feed::News) for a mount that follows its log. It is not acknowledged. Level 11.
    News,
}

/// A client's periodic renewal of all its leases and views on one node (P8).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseFrame {
    /// The renewing session.
    pub session: SessionId,
    /// The client's latest renewal number.
    pub renewal: Renewal,
    /// The regions that must confirm. Other regions receive the frame only if their leader is new or active.
    pub regions: BTreeSet<GroupId>,
    /// Leases reclaimed from new leaders on that node.
    pub assertions: Vec<Assertion>,
}

impl LeaseSerial {
    /// Advances to the next serial, and returns it.
    pub fn advance(&mut self) -> Self {
        self.number += 1;
        *self
    }
}
