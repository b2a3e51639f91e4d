//! Inode attributes as clients see them, and requests to change them.

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{Fence, VolumeId};
use crate::place::{Ino, Places, Salt};
use crate::time::Timestamp;

/// The name of a directory entry or an extended attribute: any bytes but '/' and zero.
pub type Name = Vec<u8>;

/// The file type (POSIX `st_mode & S_IFMT`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file.
    Regular,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
}

impl FileKind {
    /// Whether it is a character or block device.
    #[must_use]
    pub const fn is_device(self) -> bool {
        matches!(self, Self::CharDevice | Self::BlockDevice)
    }
}

/// Set-user-id bit of a mode.
pub const MODE_SUID: u16 = 0o4000;
/// Set-group-id bit of a mode.
pub const MODE_SGID: u16 = 0o2000;
/// Group-execute bit of a mode: without it, set-group-id does not mean execution.
pub const MODE_GROUP_EXEC: u16 = 0o010;
/// All bits of a mode.
pub const MODE_ALL: u16 = 0o7777;

/// Whether a mode has a set-id bit that can change the identity of a process. Those of a directory cannot.
#[must_use]
pub const fn has_set_id(kind: FileKind, mode: u16) -> bool {
    !matches!(kind, FileKind::Directory) && mode & (MODE_SUID | MODE_SGID) != 0
}

/// The mode after a write, chown or truncate has cleared the set-id bits. Directories keep theirs.
#[must_use]
pub const fn without_set_id(kind: FileKind, mode: u16) -> u16 {
    match kind {
        FileKind::Directory => mode,
        FileKind::Regular
        | FileKind::Symlink
        | FileKind::Fifo
        | FileKind::Socket
        | FileKind::CharDevice
        | FileKind::BlockDevice => {
            if mode & MODE_GROUP_EXEC != 0 {
                mode & !(MODE_SUID | MODE_SGID)
            } else {
                mode & !MODE_SUID
            }
        }
    }
}

/// An inode's attributes: POSIX `struct stat`, plus the fields that a client needs for routing and caching.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attr {
    /// The inode number.
    pub ino: Ino,
    /// The file type.
    pub kind: FileKind,
    /// Permission, set-id and sticky bits: 0..=0o7777.
    /// Higher bits tell which ACLs it has: see [`crate::acl::AclKind::flag`].
    pub mode: u16,
    /// The link count. For a directory, 2 plus its subdirectories; 0 for an open, unlinked file.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The device number of a device node, otherwise 0.
    pub rdev: u32,
    /// The size in bytes. For a symlink, the target's length; for a directory, the number of entries.
    pub size: u64,
    /// Allocated storage in bytes.
    pub allocated: u64,
    /// Last access (as relatime keeps it).
    pub atime: Timestamp,
    /// Last change of content.
    pub mtime: Timestamp,
    /// Last change of content or metadata.
    pub ctime: Timestamp,
    /// Creation.
    pub btime: Timestamp,
    /// A counter that increases with every change of the inode.
    pub change: u64,
    /// The fence its data requests must carry.
    pub fence: Fence,
    /// The volume it belongs to.
    pub volume: VolumeId,
    /// For a directory: the key of its name hashes.
    pub salt: Salt,
    /// For a directory: its parent. A volume's root is its own parent.
    pub parent: Ino,
}

/// One region's part of a directory whose bucket is split across regions (P4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirPart {
    /// The directory.
    pub dir: Ino,
    /// The cells of its bucket that the region holds.
    pub places: Places,
    /// The number of entries in this part.
    pub entries: u64,
    /// The last change of an entry in this part, unless mtime was set explicitly since.
    pub mtime: Timestamp,
    /// The time of the last entry change or explicit mtime change.
    pub ctime: Timestamp,
}

impl Attr {
    /// Placeholder attributes for an inode that has been unlinked and closed.
    #[must_use]
    pub fn of_removed(ino: Ino, kind: FileKind) -> Self {
        let never = Timestamp::default();
        Self {
            ino,
            kind,
            mode: 0,
            nlink: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: never,
            mtime: never,
            ctime: never,
            btime: never,
            change: 0,
            fence: Fence(0),
            volume: VolumeId(0),
            salt: Salt(0),
            parent: ino,
        }
    }

    /// Merges the parts of a split directory into its attributes.
    #[must_use]
    pub fn over(mut self, parts: &[DirPart]) -> Self {
        // An mtime set to the future lasts only until an entry changes in any part.
        let latest = parts
            .iter()
            .max_by_key(|part| (part.mtime <= part.ctime, part.mtime));
        self.mtime = latest.map_or(self.mtime, |part| part.mtime);
        self.ctime = parts
            .iter()
            .map(|part| part.ctime)
            .fold(self.ctime, Ord::max);
        self.size = parts
            .iter()
            .map(|part| part.entries)
            .fold(0, u64::saturating_add);
        self
    }
}

/// The initial attributes of a new inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInode {
    /// The file type.
    pub kind: FileKind,
    /// Permission bits, with the umask applied.
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// The group, unless a set-group-id parent overrides it.
    pub gid: u32,
    /// The device number of a device node, otherwise 0.
    pub rdev: u32,
    /// The target of a symlink, otherwise empty.
    pub target: Bytes,
}

impl NewInode {
    /// Whether it gives rights on the hosts that mount it, so that a token cannot store it. A whiteout gives none.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        let is_whiteout = self.kind == FileKind::CharDevice && self.rdev == 0;
        has_set_id(self.kind, self.mode) || self.kind.is_device() && !is_whiteout
    }
}

/// A new value for a file timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The time of the change (UTIME_NOW).
    Now,
    /// An explicit time.
    To(Timestamp),
}

/// Attribute changes; `None` keeps the current value. A size change is a content operation instead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttr {
    /// New permission bits.
    pub mode: Option<u16>,
    /// The new owner. Clears the set-id bits of a non-directory (POSIX chown).
    pub uid: Option<u32>,
    /// New group; as for the owner.
    pub gid: Option<u32>,
    /// New time of last access.
    pub atime: Option<SetTime>,
    /// New time of last change of content.
    pub mtime: Option<SetTime>,
    /// Clear set-group-id, because the caller is neither privileged nor a member of the group.
    pub clear_sgid: bool,
}

impl SetAttr {
    /// As [`Self::gid`] of a file: keep the group, but clear privileges like any chown. Needs feature level 4.
    pub const SAME_GROUP: u32 = u32::MAX;

    /// Whether it sets a set-id bit or changes the access to a device, which a token cannot do.
    #[must_use]
    pub fn is_privileged(&self, kind: FileKind) -> bool {
        let changes_access = self.mode.is_some() || self.uid.is_some() || self.gid.is_some();
        self.mode.is_some_and(|mode| has_set_id(kind, mode)) || kind.is_device() && changes_access
    }
}
