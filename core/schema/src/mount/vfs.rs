//! The filesystem calls of a mount, shared by the FUSE adapter, the client, the reference model and the workloads.

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attr::{Attr, FileKind, Name, NewInode, SetAttr};
use crate::error::FsError;
use crate::place::{Cookie, Ino};

/// An open file or directory of one mount, given out by its client; never reused while the mount lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Handle(pub u64);

/// The kernel's lock owner within one mount: a process for fcntl, an open file for flock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockOwner(pub u64);

/// How a file is opened (the part of open(2)'s flags that matters here).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFlags {
    /// Reading is allowed.
    pub read: bool,
    /// Writing is allowed.
    pub write: bool,
    /// Each write goes to the end (O_APPEND).
    pub append: bool,
    /// Truncate to zero length (O_TRUNC).
    pub truncate: bool,
    /// Each write is durable when it returns, as after fdatasync (O_SYNC, O_DSYNC).
    pub sync: bool,
    /// Bypass caches (O_DIRECT). Each write is durable when it returns, as after fdatasync.
    pub direct: bool,
    /// Fail a create if the name exists (O_EXCL).
    pub exclusive: bool,
}

impl OpenFlags {
    /// O_RDWR, and nothing else.
    pub const READ_WRITE: Self = Self {
        read: true,
        write: true,
        append: false,
        truncate: false,
        sync: false,
        direct: false,
        exclusive: false,
    };
}

/// What to do when the target of a rename exists (renameat2(2)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace it (POSIX rename).
    Replace,
    /// Fail (RENAME_NOREPLACE).
    NoReplace,
    /// Swap the two (RENAME_EXCHANGE).
    Exchange,
    /// Leave a whiteout, a character device 0:0, under the old name (RENAME_WHITEOUT). Needs feature level 4.
    Whiteout {
        /// Replace the target, rather than fail.
        replace: bool,
        /// The whiteout's user and group.
        owner: (u32, u32),
    },
}

impl RenameMode {
    /// What happens to the target: the same mode without a whiteout.
    #[must_use]
    pub const fn for_target(self) -> Self {
        match self {
            Self::Replace | Self::Whiteout { replace: true, .. } => Self::Replace,
            Self::NoReplace | Self::Whiteout { replace: false, .. } => Self::NoReplace,
            Self::Exchange => Self::Exchange,
        }
    }

    /// The inode that takes the old name, if any.
    #[must_use]
    pub const fn whiteout(self) -> Option<NewInode> {
        let Self::Whiteout {
            owner: (uid, gid), ..
        } = self
        else {
            return None;
        };
        Some(NewInode {
            kind: FileKind::CharDevice,
            mode: 0,
            uid,
            gid,
            rdev: 0,
            target: Bytes::new(),
        })
    }
}

/// How an extended attribute is set (setxattr(2)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Create or replace.
    Set,
    /// Fail when it exists (XATTR_CREATE).
    Create,
    /// Fail when it doesn't (XATTR_REPLACE).
    Replace,
}

/// What fallocate(2) does to a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllocateMode {
    /// Reserve space and extend the size.
    Extend,
    /// Reserve space only (FALLOC_FL_KEEP_SIZE).
    KeepSize,
    /// Make a hole (FALLOC_FL_PUNCH_HOLE | KEEP_SIZE).
    Punch,
    /// Make zeros (FALLOC_FL_ZERO_RANGE), extending the size.
    Zero,
    /// Make zeros and keep the size.
    ZeroKeepSize,
}

/// Kind of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// Shared with other readers.
    Shared,
    /// Excludes all other owners.
    Exclusive,
}

/// A lock on a range of a file, both ends included (end `u64::MAX` means to the end, however it grows).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockRange {
    /// First byte.
    pub start: u64,
    /// Last byte.
    pub end: u64,
    /// Shared or exclusive.
    pub kind: LockKind,
    /// The process that asked, for F_GETLK.
    pub pid: u32,
}

/// Which way lseek(2) looks for data or a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeekWhat {
    /// SEEK_DATA.
    Data,
    /// SEEK_HOLE.
    Hole,
}

/// One call of a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "the fields are the system calls' own arguments"
)]
pub enum Call {
    /// Finds a name in a directory ("." and ".." never arrive here).
    Lookup { dir: Ino, name: Name },
    /// stat(2).
    GetAttr { ino: Ino },
    /// Refreshes an open file's size and times before a cached read. The link count and permissions may be stale.
    Revalidate { ino: Ino, handle: Handle },
    /// chmod, chown, utimens; with `size` also truncate.
    SetAttr {
        ino: Ino,
        set: SetAttr,
        size: Option<u64>,
        handle: Option<Handle>,
    },
    /// readlink(2).
    ReadLink { ino: Ino },
    /// mknod, mkdir, symlink: a new inode that is not opened. Fails when the name exists.
    Make { dir: Ino, name: Name, new: NewInode },
    /// unlink(2).
    Unlink { dir: Ino, name: Name },
    /// rmdir(2). If `victim` is given and the name no longer points to it, the call returns `Stale` and the caller repeats
    /// its lookup.
    RemoveDir {
        dir: Ino,
        name: Name,
        victim: Option<Ino>,
    },
    /// renameat2(2). `victim` is the directory that the caller expects to replace, as in rmdir.
    Rename {
        dir: Ino,
        name: Name,
        to_dir: Ino,
        to_name: Name,
        mode: RenameMode,
        victim: Option<Ino>,
    },
    /// link(2).
    Link {
        ino: Ino,
        to_dir: Ino,
        to_name: Name,
    },
    /// open(2) of an existing file.
    Open { ino: Ino, flags: OpenFlags },
    /// open(2) with O_CREAT.
    /// With [`CallContext::temporary`] the name is empty, and `flags.exclusive` forbids linking the file.
    Create {
        dir: Ino,
        name: Name,
        new: NewInode,
        flags: OpenFlags,
    },
    /// pread(2).
    Read {
        ino: Ino,
        handle: Handle,
        offset: u64,
        size: u32,
    },
    /// pwrite(2), or an append if there is no offset. The choice is per write, because fcntl(2) can toggle O_APPEND and
    /// mapped pages have fixed offsets. `mapped` marks the write-back of whole pages from a memory mapping.
    Write {
        ino: Ino,
        handle: Handle,
        offset: Option<u64>,
        data: Bytes,
        mapped: bool,
    },
    /// close(2) of one descriptor: frees the owner's locks, starts writing back.
    Flush {
        ino: Ino,
        handle: Handle,
        owner: LockOwner,
    },
    /// The last descriptor is gone.
    Release {
        ino: Ino,
        handle: Handle,
        owner: Option<LockOwner>,
    },
    /// fsync(2) or fdatasync(2) of a file or directory. Reports a write-back error once per handle; without a handle, for
    /// all handles.
    Sync {
        ino: Ino,
        handle: Option<Handle>,
        data_only: bool,
    },
    /// opendir(3).
    OpenDir { ino: Ino },
    /// getdents(2) after `cookie`; at most `limit` entries; with attributes when `plus`.
    ReadDir {
        ino: Ino,
        handle: Handle,
        cookie: Cookie,
        limit: u32,
        plus: bool,
    },
    /// closedir(3).
    ReleaseDir { handle: Handle },
    /// statfs(2).
    StatFs,
    /// getxattr(2).
    GetXattr { ino: Ino, name: Name },
    /// listxattr(2).
    ListXattr { ino: Ino },
    /// setxattr(2).
    SetXattr {
        ino: Ino,
        name: Name,
        value: Bytes,
        mode: XattrMode,
    },
    /// removexattr(2).
    RemoveXattr { ino: Ino, name: Name },
    /// F_GETLK.
    TestLock {
        ino: Ino,
        owner: LockOwner,
        lock: LockRange,
    },
    /// F_SETLK, F_SETLKW, flock(2); without `wait` a held lock is `WouldBlock`.
    SetLock {
        ino: Ino,
        owner: LockOwner,
        lock: LockRange,
        wait: bool,
    },
    /// F_UNLCK.
    Unlock {
        ino: Ino,
        owner: LockOwner,
        start: u64,
        end: u64,
    },
    /// fallocate(2).
    Allocate {
        ino: Ino,
        handle: Handle,
        offset: u64,
        len: u64,
        mode: AllocateMode,
    },
    /// lseek(2) with SEEK_DATA or SEEK_HOLE.
    Seek {
        ino: Ino,
        handle: Handle,
        offset: u64,
        what: SeekWhat,
    },
}

/// What the kernel reports about the process behind a [`Call`]. The default is an unprivileged one with umask 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallContext {
    /// Permission bits to remove from a new inode, unless its directory has a default ACL.
    pub umask: u16,
    /// A change of content keeps set-user-ID and set-group-ID (CAP_FSETID). Needs feature level 4.
    pub keeps_set_id: bool,
    /// A [`Call::Create`] makes a temporary file (O_TMPFILE). Needs feature level 4.
    pub temporary: bool,
    /// A [`Call::Allocate`] fills its range from this source, whatever its mode (copy_file_range(2)). [`Reply::Written`]
    /// counts the bytes that are now durable: possibly fewer than requested, and 0 only at the source's end. After
    /// `Unsupported` the caller must read and write the range itself. Needs feature level 5.
    pub copy_from: Option<CopySource>,
    /// A [`Call::Lookup`] or [`Call::GetAttr`] may miss what other mounts have yet to commit, and so disturbs none of them.
    pub is_passive: bool,
    /// A [`Call::Write`] fails with `Exists`, and changes nothing, unless its offset is the file's size.
    pub expects_end: bool,
}

/// The position in an open file from which a copy reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopySource {
    /// The file.
    pub ino: Ino,
    /// A handle that may read it.
    pub handle: Handle,
    /// The first byte.
    pub offset: u64,
}

impl Call {
    /// syncfs(2), written as a sync of inode 0, which no file has. Waits until every earlier write through this mount is
    /// durable or lost; `polyfs_client::Client::write_losses` tells which.
    pub const SYNC_MOUNT: Self = Self::Sync {
        ino: Ino(0),
        handle: None,
        data_only: false,
    };
}

/// One directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirEntry {
    /// The readdir position after this entry.
    pub cookie: Cookie,
    /// Its name.
    pub name: Name,
    /// The inode number.
    pub ino: Ino,
    /// The file type.
    pub kind: FileKind,
    /// Its attributes, when they were asked for and the entry still names it.
    pub attr: Option<Attr>,
}

/// The result of statfs(2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsStats {
    /// Bytes the cluster can hold, replicas taken into account.
    pub bytes_total: u64,
    /// Bytes of these that are free.
    pub bytes_free: u64,
    /// Inodes in use.
    pub inodes_used: u64,
}

/// The result of a successful call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Success without a value.
    Done,
    /// The attributes after lookup, make, link, getattr or setattr.
    Attr(Attr),
    /// The handle from open or opendir.
    Opened(Handle),
    /// The inode and handle from create.
    Created(Attr, Handle),
    /// The data from read, readlink or getxattr, up to the requested size.
    Data(Bytes),
    /// The number of bytes written.
    Written(u32),
    /// Directory entries; empty at the end.
    Entries(Vec<DirEntry>),
    /// Extended attribute names.
    Names(Vec<Name>),
    /// The conflicting lock, if any.
    Lock(Option<LockRange>),
    /// The offset that lseek found.
    Offset(u64),
    /// The result of statfs(2).
    Stats(FsStats),
}

/// The result of a call.
pub type Outcome = Result<Reply, FsError>;
