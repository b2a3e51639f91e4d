//! The records, log entries and messages of change logs.
//!
//! A region's clock rises with every stamp, also across splits, so a change's time is its position in the log.

use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::attr::{FileKind, Name};
use crate::ids::{SessionId, VolumeId};
use crate::place::{Ino, Place};
use crate::time::Timestamp;

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The directory.
    pub dir: Ino,
    /// The entry's name.
    pub name: Name,
    /// The inode that it names.
    pub child: Ino,
    /// That inode's type.
    pub kind: FileKind,
}

/// One record of a change log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoggedChange {
    /// An entry was added.
    Linked(Link),
    /// An entry was removed.
    Unlinked(Link),
    /// An entry was removed, and the next record gives its name to another inode.
    Displaced(Link),
    /// A regular file's content changed, or may have.
    Content(Ino),
    /// An inode's mode, owner, times or extended attributes changed.
    Attributes(Ino, FileKind),
    /// New regions begin at these places. Their logs start at this record's time.
    Split(Vec<Place>),
}

/// A record with its origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    /// What changed.
    pub change: LoggedChange,
    /// The session that made the change. It is unknown below level 10, and for the cluster's own changes.
    pub session: Option<SessionId>,
}

impl ChangeRecord {
    /// A record with these fields.
    #[must_use]
    pub const fn new(change: LoggedChange, session: Option<SessionId>) -> Self {
        Self { change, session }
    }
}

/// The state of one volume's log in one region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogHead {
    /// False while the records of a stopped log are being deleted.
    pub is_on: bool,
    /// The log has every change after this time.
    pub since: Timestamp,
    /// The time of the last change.
    pub last: Timestamp,
    /// When a consumer last renewed the log.
    pub renewed: Timestamp,
    /// The size of its records.
    pub bytes: u64,
    /// The latest content records, which a further one for the same file replaces.
    pub recent: Vec<(Ino, Timestamp)>,
}

/// A session that may overwrite a file's chunks without a metadata entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Writer {
    /// The file.
    pub ino: Ino,
    /// The session.
    pub session: SessionId,
}

/// The record of a [`Writer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritingMark {
    /// When it was last written.
    pub time: Timestamp,
    /// The lease did not end with a release, so writes may still be in flight.
    pub is_abandoned: bool,
}

/// A log entry that only the region's own leader proposes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedOp {
    /// Starts a volume's log, or renews it.
    Start(VolumeId),
    /// Stops an expired log, and deletes a batch of expired records.
    Trim(VolumeId),
    /// Sets writing marks.
    Mark(Vec<Writer>),
    /// Flags marks as abandoned, and logs their files.
    Abandon(Vec<Writer>),
    /// Deletes the marks that still have these times, and logs the files of abandoned ones.
    Unmark(Vec<(Writer, Timestamp)>),
}

/// A consumer's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedQuery {
    /// The volume, or its [mount log](VolumeId::mount_log).
    pub volume: VolumeId,
    /// The request goes to the metadata region that holds this place.
    pub place: Place,
    /// What it requests.
    pub kind: FeedQueryKind,
}

/// See [`FeedQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedQueryKind {
    /// The end of the log, which is started if necessary.
    Start,
    /// A page of the changes after this time.
    Changes(Timestamp),
    /// A page of the volume's directory entries, from this key on.
    Links(Vec<u8>),
    /// As [`Self::Changes`], with sessions. Level 10.
    Records(Timestamp),
    /// Which of these writers have closed their file. Each question has a number, and only an answer to that one counts.
    /// Level 10.
    Closed(Vec<(Writer, u64)>),
}

/// The response to a [`FeedQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedReply {
    /// Every later change in the region is logged.
    Started {
        /// The end of the log.
        last: Timestamp,
        /// The first place of the next region, if there is one.
        next: Option<Place>,
    },
    /// A page of the log.
    Changes {
        /// Oldest first.
        changes: Vec<(Timestamp, LoggedChange)>,
        /// Whether it reaches the end of the log.
        is_last: bool,
    },
    /// The log lacks some of the requested changes.
    Gap,
    /// A page of directory entries.
    Links {
        /// The entries.
        links: Vec<Link>,
        /// The volume's root, if the page covers it.
        root: Option<Ino>,
        /// The key of the next page, in any region.
        next: Option<Vec<u8>>,
    },
    /// A page of the log, with sessions.
    Records {
        /// Oldest first.
        records: Vec<(Timestamp, ChangeRecord)>,
        /// Whether it reaches the end of the log.
        is_last: bool,
    },
    /// The writers that are known to have closed their file.
    Closed(Vec<Writer>),
}

/// No volume's ID has this bit.
const MOUNT_LOG: u32 = 1 << 31;

impl VolumeId {
    /// The ID of the volume's second log, which its mounts follow. It needs no writing marks, and a query of it subscribes
    /// its session to [`News`]. Level 11.
    #[must_use]
    pub const fn mount_log(self) -> Self {
        Self(self.0 | MOUNT_LOG)
    }

    /// Whether it is a [`Self::mount_log`].
    #[must_use]
    pub const fn is_mount_log(self) -> bool {
        self.0 & MOUNT_LOG != 0
    }

    /// The volume whose changes the log with this ID has.
    #[must_use]
    pub const fn logged_volume(self) -> Self {
        Self(self.0 & !MOUNT_LOG)
    }
}

/// Why a mount must repeat its queries of a mount log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum News {
    /// A leader may have forgotten the mount.
    Unknown,
    /// The log has grown in the region that begins at this place.
    Records(Place),
    /// This file's writer may have closed it.
    Closed(Ino),
}

impl News {
    /// The inode and round of its recall.
    #[must_use]
    pub const fn to_recall(self) -> (Ino, u64) {
        match self {
            Self::Unknown => (Ino(0), 0),
            Self::Records(place) => (Ino::new(place, 0), 1),
            Self::Closed(ino) => (ino, 2),
        }
    }

    /// The inverse of [`Self::to_recall`].
    #[must_use]
    pub const fn of_recall(ino: Ino, round: u64) -> Self {
        match round {
            1 => Self::Records(ino.place()),
            2 => Self::Closed(ino),
            _ => Self::Unknown,
        }
    }
}

/// Questions in one [`FeedQueryKind::Closed`].
pub const CLOSE_QUESTIONS_MAX: usize = 256;

/// How long a change is kept, and how long a log stays on without a consumer.
pub const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The size of one volume's log in one region.
pub const LOG_BYTES_MAX: u64 = 16 << 20;

/// Records in one response.
pub const PAGE_RECORDS: usize = 4096;

/// A response ends once its records have this size.
pub const PAGE_BYTES: usize = 128 << 10;
