//! Content leases and cached views: grants, renewals and recalls.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::attr::{Attr, DirPart, FileKind, Name};
use super::data::Run;
use super::ids::{Epoch, Fence, GroupId, Renewal, SessionId};
use super::place::{Ino, Places};

/// What a mount wants of a file's content (P8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LeaseKind {
    /// To read; shared with other readers.
    Shared,
    /// To write; alone.
    Exclusive,
}

/// Which grant of a lease a message is about: each grant has a higher one than those before it, those of earlier
/// leaders included, so that giving back an old one can't take a new one away.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct LeaseSerial {
    /// The term of the leadership that granted.
    pub term: u64,
    /// Which of its grants.
    pub number: u64,
}

impl LeaseSerial {
    /// Of a lease that a leader took up from its predecessor: before all of its own grants, after all earlier ones. A
    /// session asserts once to a leadership, so no two such leases of a file are the same session's.
    #[must_use]
    pub const fn taken_up(term: u64) -> Self {
        Self { term, number: 0 }
    }
}

/// A mount tells a new leader what its predecessor granted and it has not given back (P8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// By which grant.
    pub serial: LeaseSerial,
    /// The inode's fence that came with it: another one by now says that somebody else was let in.
    pub fence: Fence,
    /// The term of the lease lasts yet. Else it ran out with changes that are not committed.
    pub lasts: bool,
}

/// One leadership of one region: leases are good only while that one which granted them confirms them (P8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Leadership {
    /// The region.
    pub group: GroupId,
    /// The leader's term, counted from [`Leadership::before`] its epoch: at each place terms rise, across splits too.
    pub term: u64,
}

impl Leadership {
    /// A term after all of earlier epochs and before all of this one.
    #[must_use]
    pub const fn before(epoch: Epoch) -> u64 {
        epoch.0.saturating_sub(1).saturating_mul(1 << 40)
    }
}

/// What a mount has of one file by the grant of an earlier leader of its region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// Which file.
    pub ino: Ino,
    /// What the lease allows; of one that is not held any more: what may still be under way under it.
    pub kind: LeaseKind,
    /// By which grant.
    pub claim: Claim,
}

/// A mount re-asserts to a new leader what the leaders before it granted (P8): *everything* it has in that region, as of
/// after this leadership began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assertion {
    /// To which leadership: to any other it means nothing.
    pub to: Leadership,
    /// All that it holds, and all under which something may be on the way.
    pub holds: Vec<Hold>,
}

/// One leadership's answer to a lease frame: the leases it granted or has taken up live on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewed {
    /// Which leadership.
    pub by: Leadership,
    /// It waits for this mount's assertion.
    pub waits: bool,
    /// Which of the leases that the frame asserts to it are its own now, under the serial of [`LeaseSerial::taken_up`].
    pub taken: Vec<Ino>,
    /// The region's epoch: views of an earlier one may concern places that are another region's by now.
    pub epoch: Epoch,
    /// What the region holds under that epoch: it confirms the leases of these places, and of no others.
    pub places: Places,
    /// Views that were recalled and are not forgotten yet, as far as is known: a recall that was lost is repeated before
    /// what it is about can live on.
    pub recalled: Vec<(Ino, LeaseSerial)>,
}

/// Views: what an answer shows may be shown again by the mount without asking, until it is recalled or the term of the
/// leadership that granted it is over (P8). The view of an inode is what stat says of it and, of a directory, which of
/// its names are there and what they name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Views {
    /// Which grant of the leader's it is.
    pub serial: LeaseSerial,
    /// Names in directories: what is there, or that nothing is.
    pub names: Vec<NameView>,
    /// Attributes.
    pub attrs: Vec<Attr>,
    /// The region's parts of directories that are cut.
    pub parts: Vec<DirPart>,
}

/// What a directory holds under a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameView {
    /// The directory.
    pub dir: Ino,
    /// The name.
    pub name: Name,
    /// What it names; nothing when it is not there.
    pub seen: Option<Seen>,
}

/// What a client saw under a name, so that a coordinator in another region need not look.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// The inode.
    pub ino: Ino,
    /// Its kind.
    pub kind: FileKind,
}

/// What a content lease says of the file it covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// What it allows.
    pub kind: LeaseKind,
    /// Which grant it is.
    pub serial: LeaseSerial,
    /// The inode; its fence is in it.
    pub attr: Attr,
    /// What the inode's change number was after the last change of its content: what a mount wrote under a lease that
    /// ran out is still good while this stands (P8). Attributes and names that changed since don't matter.
    pub content: u64,
    /// The whole content, when it is kept with the inode.
    pub inline: Option<Bytes>,
    /// The chunk map from its start ...
    pub map: Vec<Run>,
    /// ... and whether that is all of it.
    pub map_complete: bool,
    /// A size at which the last chunk must be cut in the data region before the file grows, if one was noted.
    pub cut: Option<u64>,
}

/// What a mount reports of a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseDone {
    /// The lease is given back; nothing of it is on the way. Also the answer of a mount that does not hold it.
    Released(Ino, LeaseSerial),
    /// The exclusive lease is now a shared one.
    Downgraded(Ino, LeaseSerial),
    /// Data, size and times so far are committed, as the recall of this round asked; the lease stays.
    Flushed(Ino, LeaseSerial, u64),
    /// The view of an inode is forgotten, and so will be what was granted of it up to this serial and is still on its
    /// way.
    Forgot(Ino, LeaseSerial),
    /// All views of the region that were granted in this generation of the mount's or before are forgotten. The inode is any of
    /// the region's.
    ForgotAll(Ino, LeaseSerial, u64),
    /// Something done under the exclusive lease has failed: parts of it may be there beyond the end, or still be on their way.
    /// They are shut out before anybody gets a lease.
    Abandoned(Ino, LeaseSerial),
}

impl LeaseDone {
    /// Which grant it is about.
    #[must_use]
    pub const fn serial(&self) -> LeaseSerial {
        let (Self::Released(_, serial)
        | Self::Downgraded(_, serial)
        | Self::Flushed(_, serial, _)
        | Self::Forgot(_, serial)
        | Self::ForgotAll(_, serial, _)
        | Self::Abandoned(_, serial)) = self;
        *serial
    }

    /// Which inode it is about.
    #[must_use]
    pub const fn ino(&self) -> Ino {
        let (Self::Released(ino, _)
        | Self::Downgraded(ino, _)
        | Self::Flushed(ino, _, _)
        | Self::Forgot(ino, _)
        | Self::ForgotAll(ino, ..)
        | Self::Abandoned(ino, _)) = self;
        *ino
    }
}

/// What a leader asks of a mount that holds a lease; sent over the mount's connection, answered with a [`LeaseDone`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// The region that asks.
    pub group: GroupId,
    /// The inode.
    pub ino: Ino,
    /// Which grant it recalls; a mount that has not got that yet treats it as given back when it comes. Of a view: the
    /// leader's last grant of any view.
    pub serial: LeaseSerial,
    /// Of a flush: which one. Those who asked since the mount began the last one wait for the next. Of locks: the number
    /// under which they were given.
    pub round: u64,
    /// What it wants.
    pub want: RecallKind,
    /// As which holder the mount is counted, whatever it believes itself; of views and locks: [`LeaseKind::Shared`].
    pub counted: LeaseKind,
}

/// What a recall wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecallKind {
    /// Commit data, size and times; keep the lease.
    Flush,
    /// Keep at most a shared lease.
    Share,
    /// Give it back.
    Release,
    /// Forget the view of the inode: no content lease is concerned.
    View,
    /// Give back the inode's locks (`MetaOp::ReturnLocks`): no content lease is concerned.
    Locks,
}

/// What a mount tells a node again and again, for all its leases and views there (P8).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseFrame {
    /// Whose.
    pub session: SessionId,
    /// Under which renewal number.
    pub renewal: Renewal,
    /// The regions that are to confirm it. Of the others only those need hear it whose leader is new, or at work.
    pub regions: BTreeSet<GroupId>,
    /// What it asserts to leaders there.
    pub assertions: Vec<Assertion>,
}
