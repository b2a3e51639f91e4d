//! The records, log entries and messages of clones and restores.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attr::{FileKind, Name};
use crate::data::{ChunkName, ChunkRead, DataQuery};
use crate::ids::{Fence, VolumeId};
use crate::place::{Cookie, Ino, Place, Salt};
use crate::records::{BlockRun, Blocks, Inode};
use crate::snapshot::{Era, VolumeEra};
use crate::time::Timestamp;
use crate::volume::{Quota, VolumeSettings};

/// The file in a snapshot whose chunks a cloned file reads, under the same chunk numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The snapshot.
    pub snapshot: VolumeEra,
    /// The file.
    pub ino: Ino,
    /// The version of its chunks.
    pub version: u64,
    /// Whether their data was committed. If not, a missing chunk reads as zeros.
    pub written: bool,
}

impl Origin {
    /// The query for a range of one of its chunks.
    #[must_use]
    pub const fn read(&self, borrower: Borrower, number: u64, offset: u32, len: u32) -> DataQuery {
        let read = ChunkRead {
            chunk: self.chunk(number),
            fence: Fence(0),
            offset,
            len,
            absent_is_hole: !self.written,
        };
        DataQuery::ReadBorrowed {
            read,
            snapshot: self.snapshot,
            borrower,
        }
    }

    /// The name of one of its chunks.
    #[must_use]
    pub const fn chunk(&self, number: u64) -> ChunkName {
        ChunkName {
            ino: self.ino,
            version: self.version,
            number,
        }
    }
}

/// The origin of consecutive chunks of a cloned file. It never changes, and applies where the chunk map is still
/// [borrowed](crate::data::Run::is_borrowed).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// The first chunk.
    pub first: u64,
    /// One past the last chunk.
    pub end: u64,
    /// Where their data is.
    pub origin: Origin,
}

impl Base {
    /// Its chunk numbers.
    #[must_use]
    pub const fn chunks(&self) -> Range<u64> {
        self.first..self.end
    }
}

/// The cloned file through which a mount reads another volume's chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Borrower {
    /// The file.
    pub ino: Ino,
    /// The snapshot of the clone that is mounted, if any.
    pub at: Option<Era>,
}

/// Queries of a metadata region. Those that export run at a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum CloneQuery {
    /// A page of a file's bases, from a chunk number on.
    Bases { ino: Ino, from: u64 },
    /// Fails unless the borrower belongs to `volume` and still reads this chunk of this snapshot.
    Borrows {
        volume: VolumeId,
        borrower: Borrower,
        snapshot: VolumeEra,
        chunk: ChunkName,
    },
    /// Exports a page of a directory, from a cookie on.
    Directory {
        snapshot: VolumeEra,
        dir: Ino,
        from: Cookie,
    },
    /// Exports an inode, with a page of its layout from a chunk number on.
    Inode {
        snapshot: VolumeEra,
        ino: Ino,
        from: u64,
    },
}

impl CloneQuery {
    /// The place whose region responds.
    #[must_use]
    pub fn place(&self) -> Place {
        match self {
            Self::Bases { ino, .. } | Self::Inode { ino, .. } => ino.place(),
            Self::Borrows { borrower, .. } => borrower.ino.place(),
            Self::Directory { dir, from, .. } => from.place(*dir),
        }
    }
}

/// The response to a [`CloneQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloneReply {
    /// Bases in order, and whether they are the last.
    Bases(Vec<Base>, bool),
    /// A page of a directory.
    Directory(Listing),
    /// An inode.
    Inode(Box<InodeImage>),
}

/// An exported inode with the records that belong to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeImage {
    /// The inode's record.
    pub inode: Inode,
    /// The field of the inode that serde skips.
    pub blocks: Blocks,
    /// The content of a small file, or the target of a symbolic link.
    pub inline: Bytes,
    /// Extended attributes, as names and values.
    pub xattrs: Vec<(Name, Bytes)>,
    /// The first page of the chunk map.
    pub layout: Layout,
}

/// A page of a cloned file's chunk map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The ranges that are borrowed from snapshots.
    pub bases: Vec<Base>,
    /// Chunks that are allocated but hold no content, as first and end.
    pub preallocated: Vec<(u64, u64)>,
    /// Block bitmaps, each with its last chunk.
    pub bitmaps: Vec<(u64, BlockRun)>,
    /// The first chunk of the next page.
    pub next: Option<u64>,
}

/// A page of an exported directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The directory itself, on the first page.
    pub image: Option<Box<InodeImage>>,
    /// The ctime and mtime of this page's fragment.
    pub times: (Timestamp, Timestamp),
    /// The entries, in cookie order.
    pub entries: Vec<EntryImage>,
    /// Where the next page starts.
    pub next: Option<Cookie>,
}

/// An exported directory entry. A cloned directory keeps its salt, and so its cookies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryImage {
    /// The entry's position in the directory.
    pub cookie: Cookie,
    /// The entry's name.
    pub name: Name,
    /// The child's file type.
    pub kind: FileKind,
    /// The child's inode number.
    pub child: Ino,
    /// If present, an import creates this inode and ignores `child`.
    pub image: Option<Box<InodeImage>>,
}

/// A directory of a clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDirectory {
    /// The inode number in the clone.
    pub ino: Ino,
    /// The parent directory in the clone.
    pub parent: Ino,
    /// The exported source directory.
    pub image: Box<InodeImage>,
    /// The newest ctime and mtime of the fragments read so far.
    pub times: (Timestamp, Timestamp),
}

/// A step that builds a clone's tree. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Import {
    /// Creates this region's part of a directory.
    Directory(NewDirectory),
    /// Adds the leading entries that lie in this region to a directory, unless they exist. Returns their inode numbers.
    Entries(Ino, Vec<EntryImage>),
    /// Adds a further page to a file's layout.
    Layout(Ino, Layout),
}

/// The volumes for which a region refuses imports: all up to `last`, except `open`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSeal {
    /// The highest volume ID that was issued.
    pub last: VolumeId,
    /// The clones that were still being copied.
    pub open: BTreeSet<VolumeId>,
}

/// The master's record of a volume that began as a clone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneRecord {
    /// The snapshot that it was cloned from. See also [`Self::continues`].
    pub origin: VolumeEra,
    /// For a restore: the first volume that had the name.
    pub restores: Option<VolumeId>,
    /// Its tree is complete and closed to imports.
    pub is_copied: bool,
}

impl CloneRecord {
    /// The era in the origin of a copy that has replaced a volume with its final state. No snapshot has it. Level 10.
    pub const FINAL_ERA: Era = Era(u64::MAX);

    /// The volume whose history this one continues without a change, through one copy or several.
    #[must_use]
    pub fn continues(&self) -> Option<VolumeId> {
        (self.origin.era == Self::FINAL_ERA).then_some(self.origin.volume)
    }
}

/// The arguments of [`CloneEntry::Create`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewClone {
    /// Its name; for a restore, a provisional one.
    pub name: String,
    /// The snapshot to copy.
    pub origin: VolumeEra,
    /// The volume that it is to replace.
    pub replaces: Option<VolumeId>,
    /// Its limits.
    pub quota: Quota,
    /// Its settings.
    pub settings: VolumeSettings,
    /// Random. It identifies the request.
    pub nonce: Salt,
}

/// A directory of a snapshot, and its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CopiedDirectory {
    /// Its number in the snapshot.
    pub source: Ino,
    /// Its number in the clone.
    pub target: Ino,
    /// Its parent in the clone.
    pub parent: Ino,
}

/// Where the copy of a clone's tree resumes. Level 9.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyProgress {
    /// The directories whose entries and subtrees remain, from a cookie on.
    pub pending: Vec<(CopiedDirectory, Cookie)>,
    /// The directories with names of files that have several, which are copied last. `None` if there are too many to list.
    pub linked: Option<Vec<CopiedDirectory>>,
    /// The snapshots that the copied files borrow from.
    pub borrowed: BTreeSet<VolumeEra>,
}

/// An entry in the master's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloneEntry {
    /// Adds a volume that cannot be mounted yet, and pins every snapshot that it may borrow from.
    Create(NewClone),
    /// The tree is complete and closed to imports. If the snapshots that it borrows from are known, the others are unpinned.
    Copied(VolumeId, Option<BTreeSet<VolumeEra>>),
    /// Gives a volume's name, options and tokens to its restored copy.
    Replace {
        /// The volume, which is kept under another name.
        old: VolumeId,
        /// The revision of it that the sender read.
        revision: u64,
        /// The copy.
        new: VolumeId,
    },
    /// Records how far the copy is. Only the master proposes it. Level 9.
    Progress(VolumeId, CopyProgress),
    /// Registers a volume into which a client will copy another, so that [`Self::Replace`] accepts it. Level 9.
    Succeed {
        /// The original, which must have no session. The response has its revision.
        old: VolumeId,
        /// The copy.
        new: VolumeId,
    },
    /// [`Self::Create`] with a pool for the data that the clone writes. Level 9.
    CreateWithPolicy(NewClone, crate::pool::Policy),
}

impl ImportSeal {
    /// Whether an import into this volume is still accepted.
    #[must_use]
    pub fn admits(&self, volume: VolumeId) -> bool {
        volume > self.last.max(VolumeId::DEFAULT) || self.open.contains(&volume)
    }
}
