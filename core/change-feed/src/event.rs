//! A changed path.

use alloc::vec::Vec;

use polyfs_schema::attr::FileKind;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;

/// What happened to a path. For a directory, the first two stand for everything below it too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    /// It was created, linked, or is the destination of a rename.
    Created,
    /// It was deleted, or is the source of a rename.
    Removed,
    /// Its content may differ, even if its attributes do not.
    Modified,
    /// Its mode, owner, times or extended attributes changed.
    Attributes,
}

/// A path that must be read again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// Relative to the volume's root, for which it is empty.
    pub path: Vec<u8>,
    /// The inode's type.
    pub file_kind: FileKind,
    /// The inode, which pairs the halves of a rename.
    pub ino: Ino,
    /// When the change was committed, by its region's clock.
    pub time: Timestamp,
}
