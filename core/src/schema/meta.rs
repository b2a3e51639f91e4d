//! Queries, operations and replies of metadata regions.

use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::attr::{Attr, DirPart, Name, NewInode, SetAttr};
use super::data::{ChunkName, Run};
use super::ids::{Fence, SessionId};
use super::lease::{Claim, Grant, LeaseKind, Seen};
use super::locks::HeldLock;
use super::place::{Bucket, Cookie, Ino, Place, Salt};
use super::time::Timestamp;
use super::vfs::{DirEntry, LockOwner, LockRange, RenameMode, XattrMode};

/// Queries of a meta region. None changes replicated state; those that ask for a lease change the leader's table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the calls' own arguments")]
pub enum MetaQuery {
    /// Finds a name: its attributes when its inode lives in this region, else its number and kind. `lease` asks for
    /// the content lease too, given when nobody holds one in conflict.
    Lookup {
        dir: Ino,
        salt: Salt,
        name: Name,
        lease: Option<LeaseKind>,
    },
    /// An inode's attributes, after its exclusive holder (if it is not the asker) has committed what it has.
    GetAttr { ino: Ino },
    /// An inode, its content lease, and what the lease says; waits until others have given theirs back. `patient`
    /// is false when the answer may come without the lease, at once. `held` is what the asker holds already, at
    /// least of this kind.
    Open {
        ino: Ino,
        lease: LeaseKind,
        patient: bool,
        held: Option<Claim>,
    },
    /// More of a file's chunk map, from a chunk number on.
    Map { ino: Ino, from: u64 },
    /// A symbolic link's target.
    ReadLink { ino: Ino },
    /// Entries after `cookie` that live in this region, at most `limit`.
    ReadDir {
        dir: Ino,
        cookie: Cookie,
        limit: u32,
        plus: bool,
    },
    /// One extended attribute.
    GetXattr { ino: Ino, name: Name },
    /// The names of all extended attributes.
    ListXattr { ino: Ino },
    /// A lock in the way of `lock`, if any.
    TestLock {
        ino: Ino,
        owner: LockOwner,
        lock: LockRange,
    },
    /// Whether these chunk names are still in the map: what scrub and reclaim ask (P9).
    Named { chunks: Vec<ChunkName> },
    /// For the audit: raw records with `from <= key < to`, the first of them, at most `limit` and at most a frame's
    /// worth; without their values when `keys_only`. The range lies in the places of one region.
    Audit {
        from: Vec<u8>,
        to: Vec<u8>,
        limit: u32,
        keys_only: bool,
    },
    /// What the region keeps of a directory that is cut inside its bucket (P4).
    Part { dir: Ino },
}

/// Operations on a meta region: each is one log entry, or the first of a transaction.
///
/// The *first key* of each decides which region is asked and remembers the answer (P6); see [`MetaOp::first_place`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the calls' own arguments")]
pub enum MetaOp {
    /// Takes fresh inode numbers in a bucket, for directories to be made there; none in those that are not whole here.
    Reserve { buckets: Vec<Bucket> },
    /// Makes an inode and its entry. `home` is a reserved number and a fresh salt, for a directory; every other kind
    /// lives at its entry's place under a number drawn when applied. An existing regular file is opened instead when
    /// `exclusive` is false. `lease` asks for the content lease of a regular file.
    Make {
        dir: Ino,
        salt: Salt,
        name: Name,
        new: NewInode,
        home: Option<(Ino, Salt)>,
        exclusive: bool,
        lease: Option<LeaseKind>,
    },
    /// Removes an entry that is no directory.
    Unlink { dir: Ino, salt: Salt, name: Name },
    /// Removes an empty directory; if `victim` is said, that one or none.
    RemoveDir {
        dir: Ino,
        salt: Salt,
        name: Name,
        victim: Option<Ino>,
    },
    /// Moves an entry. `source` and `target` are what the client last saw there: when that is no longer so, the
    /// answer is `Refusal::Changed` and the client looks again.
    Rename {
        dir: Ino,
        salt: Salt,
        name: Name,
        source: Seen,
        to_dir: Ino,
        to_salt: Salt,
        to_name: Name,
        target: Option<Seen>,
        mode: RenameMode,
    },
    /// Adds an entry for an inode that is no directory. First key: the new entry.
    Link {
        dir: Ino,
        salt: Salt,
        name: Name,
        target: Seen,
    },
    /// Changes attributes (never the size).
    SetAttr { ino: Ino, set: SetAttr },
    /// Sets an extended attribute.
    SetXattr {
        ino: Ino,
        name: Name,
        value: Bytes,
        mode: XattrMode,
    },
    /// Removes an extended attribute.
    RemoveXattr { ino: Ino, name: Name },
    /// Takes a lock, replacing what the owner holds in the range; `FsError::WouldBlock` when another is in the way.
    /// `delegate` is the number of a wish to be given all locks of the inode: `MetaReply::LocksGiven`.
    SetLock {
        ino: Ino,
        owner: LockOwner,
        lock: LockRange,
        delegate: Option<u64>,
    },
    /// Gives up an owner's locks in a range.
    Unlock {
        ino: Ino,
        owner: LockOwner,
        start: u64,
        end: u64,
    },
    /// Changes content, under the exclusive content lease (P9).
    Content {
        ino: Ino,
        fence: Fence,
        change: ContentOp,
    },
    /// The session says it does not hold open an inode whose last name is gone.
    NotOpen { inos: Vec<Ino> },
    /// The data of these names is gone: their garbage records may go (P9).
    Reclaimed { chunks: Vec<ChunkName> },
    /// Shuts the holder `dead` of a lease or lock out: raises the fence (P8).
    Takeover { ino: Ino, dead: SessionId },
    /// The leader may give leases to this session from now on (P8, "Leader change").
    AdmitSession { session: SessionId },
    /// A session is over: its locks go, its earlier proposals are refused from here on. `unheard`: the leader does not know
    /// what it held under earlier ones, so that every inode here is in doubt.
    EndSession { session: SessionId, unheard: bool },
    /// Gives an inode's locks back: these are held now. `None`: those as they were given, which were never used. Nothing
    /// happens if that grant is over. They are given to nobody for a while if they were `recalled`.
    ReturnLocks {
        ino: Ino,
        grant: u64,
        locks: Option<Vec<HeldLock<LockOwner>>>,
        recalled: bool,
    },
}

impl MetaOp {
    /// Where the operation's first key lives: the region to ask, which also remembers the answer (P6). It follows
    /// from the arguments alone.
    #[must_use]
    pub fn first_place(&self) -> Place {
        let entry = |dir: &Ino, salt: &Salt, name: &[u8]| {
            crate::place::NameHash::of(*salt, name).place(*dir)
        };
        match self {
            Self::Reserve { buckets } => buckets
                .first()
                .map_or(Place(0), |bucket| Place::new(*bucket, 0)),
            Self::Make {
                dir, salt, name, ..
            }
            | Self::Unlink { dir, salt, name }
            | Self::RemoveDir {
                dir, salt, name, ..
            }
            | Self::Rename {
                dir, salt, name, ..
            }
            | Self::Link {
                dir, salt, name, ..
            } => entry(dir, salt, name),
            Self::SetAttr { ino, .. }
            | Self::SetXattr { ino, .. }
            | Self::RemoveXattr { ino, .. }
            | Self::SetLock { ino, .. }
            | Self::Unlock { ino, .. }
            | Self::ReturnLocks { ino, .. }
            | Self::Content { ino, .. }
            | Self::Takeover { ino, .. } => ino.place(),
            Self::NotOpen { inos } => inos.first().map_or(Place(0), |ino| ino.place()),
            Self::Reclaimed { chunks } => chunks.first().map_or(Place(0), |name| name.ino.place()),
            Self::AdmitSession { .. } | Self::EndSession { .. } => Place(0),
        }
    }
}

/// Changes of a regular file's content map (P9). The sender holds the exclusive content lease and names its fence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are explained at each")]
pub enum ContentOp {
    /// Names fresh chunks wherever `first..first+count` has holes, unwritten. With `size` the file grows to at least
    /// that (fallocate).
    Allocate {
        first: u64,
        count: u64,
        size: Option<u64>,
    },
    /// The data of these runs is committed: marks them written, raises the size to at least `size`, sets mtime and
    /// ctime to the entry's time (or `mtime` when that is later), clears suid and sgid.
    Commit {
        written: Vec<(u64, u64)>,
        size: u64,
        mtime: Timestamp,
    },
    /// The time of overwrites that are committed already: raises mtime and ctime to it, and no further.
    Times { mtime: Timestamp },
    /// The whole content, at most `limits::INLINE_BYTES_MAX` bytes, of a file that has no chunks.
    WriteInline { content: Bytes, mtime: Timestamp },
    /// Inline content has been copied to chunk 0: forget the inline bytes, mark chunk 0 written.
    ToChunks,
    /// A new size. Names beyond it become garbage; a cut inside a chunk is noted.
    Truncate { size: u64 },
    /// The noted cut has been carried out in the data region.
    CutDone { size: u64 },
    /// Frees the names of whole chunks: holes (punch), or fresh unwritten names (zero).
    Free { first: u64, count: u64 },
}

/// What a meta region answers to a query or operation that succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the results themselves")]
pub enum MetaReply {
    /// Nothing more to say.
    Done,
    /// An inode as it is now; the lease that was asked for, if it was free.
    Inode { attr: Attr, grant: Option<Grant> },
    /// A name was found whose inode lives in another region.
    Elsewhere { seen: Seen },
    /// An inode was made (`existed` false) or was there (non-exclusive create).
    Made {
        attr: Attr,
        existed: bool,
        grant: Option<Grant>,
    },
    /// Fresh inode numbers, one per bucket asked that lies whole in the region.
    Reserved(Vec<Ino>),
    /// The content lease.
    Granted(Grant),
    /// More of the chunk map.
    Map { runs: Vec<Run>, complete: bool },
    /// A file's content map after a [`ContentOp`]: its attributes and the runs that changed.
    Content { attr: Attr, runs: Vec<Run> },
    /// Bytes: a link's target, an attribute's value.
    Bytes(Bytes),
    /// Names of extended attributes.
    Names(Vec<Name>),
    /// Entries; `end` when this region holds no more.
    Entries { entries: Vec<DirEntry>, end: bool },
    /// A lock in the way, or none.
    Lock(Option<LockRange>),
    /// Which of the chunks asked are named.
    Named(Vec<bool>),
    /// Raw records for the audit.
    Records(Vec<(Vec<u8>, Vec<u8>)>),
    /// The lock was taken, and from here on all locks of the inode are the asker's to give, under the number of its wish;
    /// these are held, the new one among them.
    LocksGiven {
        grant: u64,
        locks: Vec<HeldLock<LockOwner>>,
    },
    /// Nothing was done, nor looked at: the inode's locks are the asker's to give, who does it itself.
    LocksAreYours { grant: u64 },
    /// The region's part of a directory.
    Part(DirPart),
}
