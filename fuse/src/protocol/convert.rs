//! Between the kernel's types and ours.
//!
//! Owns the mapping of inode numbers: FUSE calls the root 1, a volume's root is an ordinary number (P4). The two are
//! swapped, so that the mapping stays one to one.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fuser::{FileAttr, FileHandle, FileType, INodeNo, LockOwner, LockType, Owner, TimeOrNow};
use polyfs_schema::attr::{Attr, FileKind, MODE_ALL, NewInode, SetTime};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{
    self, AllocateMode, Handle, LockKind, LockRange, OpenFlags, RenameMode, XattrMode,
};

/// The timeout of entries and attributes that the kernel may not cache (P11).
pub(crate) const UNCACHED: Duration = Duration::ZERO;

/// Swaps the volume's root and number 1.
#[derive(Clone, Copy)]
pub(crate) struct Numbers {
    pub(crate) root: Ino,
}

impl Numbers {
    /// The inode the kernel means.
    pub(crate) fn ino(self, number: INodeNo) -> Ino {
        Ino(self.swap(number.0))
    }
    /// What the kernel calls an inode.
    pub(crate) fn number(self, ino: Ino) -> INodeNo {
        INodeNo(self.swap(ino.0))
    }
    fn swap(self, number: u64) -> u64 {
        match number {
            1 => self.root.0,
            root if root == self.root.0 => 1,
            other => other,
        }
    }
    /// Attributes as the kernel wants them.
    pub(crate) fn attr(self, attr: &Attr) -> FileAttr {
        FileAttr {
            ino: self.number(attr.ino),
            size: attr.size,
            blocks: attr.allocated.div_ceil(512),
            atime: system_time(attr.atime),
            mtime: system_time(attr.mtime),
            ctime: system_time(attr.ctime),
            crtime: system_time(attr.btime),
            kind: file_type(attr.kind),
            perm: attr.mode & MODE_ALL,
            nlink: attr.nlink,
            uid: attr.uid,
            gid: attr.gid,
            rdev: attr.rdev,
            blksize: 4096,
            flags: 0,
        }
    }
}

/// What the kernel calls a kind.
pub(crate) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::Regular => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// The inverse of [`file_type`].
pub(crate) const fn kind(file_type: FileType) -> FileKind {
    match file_type {
        FileType::RegularFile => FileKind::Regular,
        FileType::Directory => FileKind::Directory,
        FileType::Symlink => FileKind::Symlink,
        FileType::NamedPipe => FileKind::Fifo,
        FileType::Socket => FileKind::Socket,
        FileType::CharDevice => FileKind::CharDevice,
        FileType::BlockDevice => FileKind::BlockDevice,
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    let nanos = Duration::from_nanos(u64::from(time.nanos));
    let whole = Duration::from_secs(time.seconds.unsigned_abs());
    let base = if time.seconds < 0 {
        UNIX_EPOCH.checked_sub(whole)
    } else {
        UNIX_EPOCH.checked_add(whole)
    };
    base.and_then(|base| base.checked_add(nanos))
        .unwrap_or(UNIX_EPOCH)
}

fn timestamp(time: SystemTime) -> Timestamp {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => Timestamp {
            seconds: i64::try_from(after.as_secs()).unwrap_or(i64::MAX),
            nanos: after.subsec_nanos(),
        },
        Err(before) => {
            let before = before.duration();
            let seconds = 0_i64.saturating_sub_unsigned(before.as_secs());
            match before.subsec_nanos() {
                0 => Timestamp { seconds, nanos: 0 },
                nanos => Timestamp {
                    seconds: seconds.saturating_sub(1),
                    nanos: 1_000_000_000 - nanos,
                },
            }
        }
    }
}

/// A time to set.
pub(crate) fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::To(timestamp(time)),
    }
}

/// Whether each write must also sync the file's times. O_SYNC includes the bit of O_DSYNC.
pub(crate) const fn syncs_times(flags: i32) -> bool {
    flags & libc::O_SYNC == libc::O_SYNC
}

/// The flags of open(2) that matter here.
pub(crate) fn open_flags(flags: i32) -> OpenFlags {
    let access = flags & libc::O_ACCMODE;
    OpenFlags {
        read: access == libc::O_RDONLY || access == libc::O_RDWR,
        write: access == libc::O_WRONLY || access == libc::O_RDWR,
        append: flags & libc::O_APPEND != 0,
        truncate: flags & libc::O_TRUNC != 0,
        sync: flags & (libc::O_SYNC | libc::O_DSYNC) != 0,
        direct: flags & libc::O_DIRECT != 0,
        exclusive: flags & libc::O_EXCL != 0,
    }
}

pub(crate) fn handle(fh: FileHandle) -> Handle {
    Handle(fh.0)
}

pub(crate) fn owner(owner: LockOwner) -> vfs::LockOwner {
    vfs::LockOwner(owner.0)
}

pub(crate) fn new_inode(Owner { uid, gid, .. }: Owner, kind: FileKind, mode: u16) -> NewInode {
    NewInode {
        kind,
        mode,
        uid,
        gid,
        rdev: 0,
        target: Bytes::new(),
    }
}

/// What renameat2(2) is to do; none for flags nobody supports.
pub(crate) fn rename_mode(flags: fuser::RenameFlags, creator: Option<Owner>) -> Option<RenameMode> {
    if flags.is_empty() {
        Some(RenameMode::Replace)
    } else if flags == fuser::RenameFlags::RENAME_NOREPLACE {
        Some(RenameMode::NoReplace)
    } else if flags == fuser::RenameFlags::RENAME_EXCHANGE {
        Some(RenameMode::Exchange)
    } else if flags - fuser::RenameFlags::RENAME_NOREPLACE == fuser::RenameFlags::RENAME_WHITEOUT {
        let replace = !flags.contains(fuser::RenameFlags::RENAME_NOREPLACE);
        let owner = creator.map(|it| (it.uid, it.gid))?;
        Some(RenameMode::Whiteout { replace, owner })
    } else {
        None
    }
}

/// What setxattr(2) is to do; none for flags nobody supports.
pub(crate) fn xattr_mode(flags: i32) -> Option<XattrMode> {
    match flags {
        0 => Some(XattrMode::Set),
        libc::XATTR_CREATE => Some(XattrMode::Create),
        libc::XATTR_REPLACE => Some(XattrMode::Replace),
        _ => None,
    }
}

/// What fallocate(2) is to do; none for modes that are not supported.
pub(crate) fn allocate_mode(mode: i32) -> Option<AllocateMode> {
    const KEEP: i32 = libc::FALLOC_FL_KEEP_SIZE;
    const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | KEEP;
    const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
    const ZERO_KEEP: i32 = libc::FALLOC_FL_ZERO_RANGE | KEEP;
    match mode {
        0 => Some(AllocateMode::Extend),
        KEEP => Some(AllocateMode::KeepSize),
        PUNCH => Some(AllocateMode::Punch),
        ZERO => Some(AllocateMode::Zero),
        ZERO_KEEP => Some(AllocateMode::ZeroKeepSize),
        _ => None,
    }
}

/// A lock to take or look for; none for one that is to be given up (F_UNLCK).
pub(crate) fn lock_range(start: u64, end: u64, typ: LockType, pid: u32) -> Option<LockRange> {
    let kind = match typ {
        LockType::Read => LockKind::Shared,
        LockType::Write => LockKind::Exclusive,
        LockType::Unlock => return None,
    };
    Some(LockRange {
        start,
        end,
        kind,
        pid,
    })
}

/// What the kernel calls a kind of lock.
pub(crate) fn lock_type(kind: LockKind) -> LockType {
    match kind {
        LockKind::Shared => LockType::Read,
        LockKind::Exclusive => LockType::Write,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::place::Place;

    #[test]
    fn the_root_and_number_one_change_places_and_nothing_else_does() {
        let numbers = Numbers {
            root: Ino::new(Place(77), 5),
        };
        assert_eq!(numbers.number(numbers.root), INodeNo(1));
        assert_eq!(numbers.ino(INodeNo(1)), numbers.root);
        assert_eq!(numbers.number(Ino(1)), INodeNo(numbers.root.0));
        for number in [0, 1, 2, 5, numbers.root.0, u64::MAX] {
            assert_eq!(
                numbers.number(numbers.ino(INodeNo(number))),
                INodeNo(number)
            );
        }
    }

    #[test]
    fn times_before_1970_keep_their_nanoseconds() {
        for seconds in [
            i64::MIN,
            i64::MIN + 1,
            -2,
            -1,
            0,
            1,
            4_000_000_000,
            i64::MAX,
        ] {
            for nanos in [0, 1, 5, 999_999_999] {
                let time = Timestamp { seconds, nanos };
                assert_eq!(timestamp(system_time(time)), time);
            }
        }
    }
}
