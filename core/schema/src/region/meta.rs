//! Queries, operations and replies of metadata regions.

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attr::{Attr, DirPart, Name, NewInode, SetAttr};
use crate::data::{ChunkName, LogPosition, Run};
use crate::ids::{Fence, SessionId, VolumeId};
use crate::lease::{Claim, Grant, LeaseKind, Seen};
use crate::locks::HeldLock;
use crate::op_batch::{OpBatch, OpBatchReply};
use crate::open_tail::{TailEnd, TailId};
use crate::place::{Bucket, Cookie, Ino, Place, Salt};
use crate::time::Timestamp;
use crate::vfs::{DirEntry, LockOwner, LockRange, RenameMode, XattrMode};

/// Queries of a meta region. None changes replicated state; those that ask for a lease change the leader's table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the calls' own arguments")]
pub enum MetaQuery {
    /// Looks up a name. Returns attributes if the inode is in this region, otherwise its number and type. `lease` also
    /// requests a content lease, which is granted if there is no conflict.
    Lookup {
        dir: Ino,
        salt: Salt,
        name: Name,
        lease: Option<LeaseKind>,
    },
    /// An inode's attributes, after any other client with the exclusive lease has flushed.
    GetAttr { ino: Ino },
    /// Acquires a content lease, waiting for conflicting ones to be released. Unless `patient`, the leader may respond at
    /// once without a lease. `held` is the client's existing lease of at least this mode.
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
    /// Finds a lock that conflicts with `lock`.
    TestLock {
        ino: Ino,
        owner: LockOwner,
        lock: LockRange,
    },
    /// Whether these chunks are still mapped, for scrub and garbage collection (P9).
    Named { chunks: Vec<ChunkName> },
    /// Scans raw records with `from <= key < to` for fsck, up to `limit` or one frame. `keys_only` omits the values. The
    /// range must lie within one region.
    Audit {
        from: Vec<u8>,
        to: Vec<u8>,
        limit: u32,
        keys_only: bool,
    },
    /// This region's part of a split directory (P4).
    Part { dir: Ino },
    /// Requests shared leases of `first` and `others` ahead of their use. Files that would need a recall, or are in another
    /// region or volume than `first`, are skipped. Level 5.
    PrefetchFiles { first: Ino, others: Vec<Ino> },
    /// Requests views of a directory, its first entries and their attributes ahead of their use. It recalls nothing, so
    /// attributes without a view may be stale. Level 5.
    PrefetchDir { dir: Ino },
    /// Starts or reads a volume's change log. Level 6.
    Feed(crate::feed::FeedQuery),
    /// A query for or about a clone. Level 6.
    Clone(crate::clone::CloneQuery),
    /// [`Self::PrefetchDir`] for the entries that follow `after`. It also serves the holder of the directory's lease. Level 8.
    PrefetchEntries { dir: Ino, after: Cookie },
    /// Waits until an entry that got an early reply is committed. It fails with `NotFound` if the entry may be lost. `place`
    /// is the region's first, which a split leaves with it (P24). Level 11.
    Committed { place: Place, entry: LogPosition },
}

/// Operations on a metadata region. Each is one log entry, or starts a transaction.
///
/// The region of its *first key* receives the operation and caches the response (P6); see [`MetaOp::first_place`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the calls' own arguments")]
pub enum MetaOp {
    /// Reserves an inode number for a new directory in each bucket that lies entirely in this region.
    Reserve { buckets: Vec<Bucket> },
    /// Creates an inode and its entry. For a directory, `home` is a reserved number and a new salt; other inodes get a
    /// number at their entry's place during apply. Unless `exclusive`, an existing regular file is opened instead. `lease`
    /// requests its content lease. From level 5, apply places a directory without a `home` in this region. From level 11,
    /// another inode may have a `home` whose number [`Self::SkipNumbers`] has skipped.
    Make {
        dir: Ino,
        salt: Salt,
        name: Name,
        new: NewInode,
        home: Option<(Ino, Salt)>,
        exclusive: bool,
        lease: Option<LeaseKind>,
    },
    /// Removes the entry of a non-directory.
    Unlink { dir: Ino, salt: Salt, name: Name },
    /// Removes an empty directory, which must be `victim` if that is given.
    RemoveDir {
        dir: Ino,
        salt: Salt,
        name: Name,
        victim: Option<Ino>,
    },
    /// Moves an entry. `source` and `target` are the client's lookup results; if they are stale, the response is
    /// `Refusal::Changed`.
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
    /// Adds a hard link to a non-directory. The first key is the new entry.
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
    /// Acquires a lock, replacing the owner's locks in the range; a conflict returns `FsError::WouldBlock`. `delegate`
    /// numbers a request for the inode's lock delegation, which `MetaReply::LocksGiven` grants.
    SetLock {
        ino: Ino,
        owner: LockOwner,
        lock: LockRange,
        delegate: Option<u64>,
    },
    /// Releases an owner's locks in a range.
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
    /// Reports that the session does not have these unlinked inodes open.
    NotOpen { inos: Vec<Ino> },
    /// Removes the garbage records of deleted chunks (P9).
    Reclaimed { chunks: Vec<ChunkName> },
    /// Raises the fence to exclude `dead`, an unresponsive holder of a lease or lock (P8).
    Takeover { ino: Ino, dead: SessionId },
    /// Records that this session may hold leases, so that later leaders wait for it (P8).
    AdmitSession { session: SessionId },
    /// Ends a session: releases its locks and refuses its delayed commands. With `unheard`, its leases from earlier leaders
    /// are unknown, so every inode in the region is in doubt.
    EndSession { session: SessionId, unheard: bool },
    /// Returns a lock delegation with the current locks, or `None` if it was never used. Ignored if the grant has ended. If
    /// `recalled`, the locks are contended, and are not delegated again for a while.
    ReturnLocks {
        ino: Ino,
        grant: u64,
        locks: Option<Vec<HeldLock<LockOwner>>>,
        recalled: bool,
    },
    /// A step in creating or purging a volume, or a refusal by its quota. Level 4.
    Volume(crate::volume::VolumeOp),
    /// [`Self::Make`] with a umask, which applies unless the directory has a default ACL. Level 4.
    MakeWithUmask {
        dir: Ino,
        salt: Salt,
        name: Name,
        new: NewInode,
        home: Option<(Ino, Salt)>,
        exclusive: bool,
        lease: Option<LeaseKind>,
        umask: u16,
    },
    /// Creates a regular file without an entry, which lives while the sender has it open (O_TMPFILE). If `linkable`, a
    /// link makes it permanent. It is placed like a file with the empty name. Level 4.
    MakeTemporary {
        dir: Ino,
        salt: Salt,
        new: NewInode,
        umask: u16,
        linkable: bool,
        lease: Option<LeaseKind>,
    },
    /// [`Self::Content`] that also keeps the file's block count exact. Level 4.
    TrackedContent {
        ino: Ino,
        fence: Fence,
        change: ContentOp,
        effects: ContentEffects,
    },
    /// A content change and the operations that share its log entry. Level 5.
    Batch(Box<OpBatch>),
    /// An operation on or under directory leases. Level 5.
    Deferred(crate::deferred::DeferredOp),
    /// Maintains change logs and writing marks. Level 6.
    Feed(crate::feed::FeedOp),
    /// Completes the takeover of a file with an open tail: commits the size that its fenced chunk reported as `end`. It is
    /// ignored unless `tail` is still open (P17). Level 8.
    RecoverTail {
        ino: Ino,
        tail: TailId,
        end: Option<TailEnd>,
    },
    /// As [`Self::NotOpen`]. The session also opens only files of `volume`, so the region keeps no others for it. Level 8.
    NotOpenIn { inos: Vec<Ino>, volume: VolumeId },
    /// Records the ends of sessions that the nodes already refuse. A metadata region skips those that have used it (P18).
    /// Level 9.
    EndSessions(crate::session_ends::SessionSet),
    /// Takes again all the locks that the sender held on a file under one of its `previous` sessions, or none (P21). It
    /// fails with `WouldBlock` until the region has recorded that session's end, and with `Stale` if the locks are lost.
    /// From level 11, it fails with `Busy` if they are lost only because the content has changed.
    /// `delegate` is as in [`Self::SetLock`]. Level 10.
    ReclaimLocks {
        ino: Ino,
        previous: Vec<SessionId>,
        locks: Vec<HeldLock<LockOwner>>,
        delegate: Option<u64>,
    },
    /// Skips the inode numbers that an earlier leader may have given out in early replies (P24). Level 11.
    SkipNumbers,
}

/// Changes of a regular file's content map (P9). The sender holds the exclusive content lease and names its fence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ContentOp {
    /// Allocates unwritten chunks for the holes in `first..first+count`. With `size`, the file grows to at least that
    /// (fallocate).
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
    /// Raises mtime and ctime to the time of overwrites that are already committed.
    Times { mtime: Timestamp },
    /// The whole content, at most `limits::SMALL_INLINE_BYTES_MAX` bytes, of a file that has no chunks.
    WriteInline { content: Bytes, mtime: Timestamp },
    /// Drops the inline content and marks chunk 0 written, after the client has copied the content there.
    ToChunks,
    /// Sets the size. Chunks beyond it become garbage; truncating within a chunk is recorded as pending.
    Truncate { size: u64 },
    /// The pending truncation has been applied in the data region.
    CutDone { size: u64 },
    /// Frees whole chunks, to punch a hole or zero a range.
    Free { first: u64, count: u64 },
    /// Marks borrowed chunks written, as first and count, after their origins have been copied into them. Level 6.
    Unshare { chunks: Vec<(u64, u64)> },
    /// A [`Self::CutDone`] after a `DataOp::ClearTail` with this serial, which the region records for recovery. Level 8.
    TailCleared { size: u64, serial: u64 },
    /// Lets `DataOp::Append` grow the file within its last chunk, which must be written and not full. Only
    /// [`Self::CloseTail`] may follow. Near a quota it fails with `FsError::QuotaExceeded` (P17). Level 8.
    OpenTail,
    /// Commits the size and the time of those appends. They are acknowledged, so no quota refuses it. Level 8.
    CloseTail { size: u64, mtime: Timestamp },
    /// A [`Self::Allocate`] without a size for each range, as first and count. They ascend and are disjoint. Level 9.
    AllocateRanges { ranges: Vec<(u64, u64)> },
    /// Commits a truncation to zero, writes, the size and mtime together. It succeeds [`Self::WriteInline`]. Level 11.
    EditInline(crate::inline::InlineEdit),
}

impl MetaOp {
    /// The change of content that it makes, unless that is deferred.
    #[must_use]
    pub fn content_change(&self) -> Option<&ContentOp> {
        if let Self::Content { change, .. } | Self::TrackedContent { change, .. } = self {
            Some(change)
        } else if let Self::Batch(batch) = self {
            Some(&batch.change)
        } else {
            None
        }
    }
}

impl ContentOp {
    /// The bytes of file content that it carries.
    #[must_use]
    pub fn inline_bytes(&self) -> usize {
        if let Self::EditInline(edit) = self {
            edit.parts.iter().map(|(_, part)| part.len()).sum()
        } else if let Self::WriteInline { content, .. } = self {
            content.len()
        } else {
            0
        }
    }
}

/// The effects of a [`ContentOp`] on the inode that only the client knows. Ranges are in bytes, as start and end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentEffects {
    /// The ranges that were written or preallocated.
    pub filled: Vec<(u64, u64)>,
    /// The range that became a hole.
    pub punched: Option<(u64, u64)>,
    /// Every process behind the change has CAP_FSETID, so set-user-ID and set-group-ID stay.
    pub keeps_set_id: bool,
}

/// A successful result from a metadata region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the results themselves")]
pub enum MetaReply {
    /// Success without a value.
    Done,
    /// The current attributes, and the requested lease if it was available.
    Inode { attr: Attr, grant: Option<Grant> },
    /// A name was found whose inode lives in another region.
    Elsewhere { seen: Seen },
    /// The inode was created, or `existed` in a non-exclusive create.
    Made {
        attr: Attr,
        existed: bool,
        grant: Option<Grant>,
    },
    /// One inode number for each requested bucket that lies entirely in the region.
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
    /// The conflicting lock, if any.
    Lock(Option<LockRange>),
    /// Whether each requested chunk is mapped.
    Named(Vec<bool>),
    /// Raw records for the audit.
    Records(Vec<(Vec<u8>, Vec<u8>)>),
    /// The lock was acquired and the delegation granted under the request's number. `locks` includes the new lock.
    LocksGiven {
        grant: u64,
        locks: Vec<HeldLock<LockOwner>>,
    },
    /// No effect: the client holds the delegation and must handle the lock locally.
    LocksAreYours { grant: u64 },
    /// The region's part of a directory.
    Part(DirPart),
    /// The result of [`MetaOp::Batch`].
    Batch(Box<OpBatchReply>),
    /// The response to [`MetaOp::Deferred`]. Level 5.
    Deferred(crate::deferred::DeferredReply),
    /// The prefetched leases. Level 5.
    Grants(Vec<Grant>),
    /// The response to [`MetaQuery::Feed`]. Level 6.
    Feed(crate::feed::FeedReply),
    /// The response to [`MetaQuery::Clone`]. Level 6.
    Clone(crate::clone::CloneReply),
}
