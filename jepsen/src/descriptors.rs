//! The filesystem's calls as system calls, by descriptors instead of paths.
//!
//! Owns what one client has open. An inode is held by a descriptor that only names it (O_PATH), so that a call reaches
//! exactly the inode that the history says, whatever its name is by now. Deliberately notes nothing.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::Write as _;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{DirEntryExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::time::Instant;

use bytes::Bytes;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, FallocateFlags, FcntlArg, OFlag, RenameFlags};
use nix::libc;
use nix::sys::stat::{FchmodatFlags, FileStat, Mode, SFlag};
use nix::unistd::{UnlinkatFlags, Whence};
use polyfs_client::lock_layout;
use polyfs_schema::attr::{Attr, FileKind, Name, NewInode};
use polyfs_schema::ids::{Fence, VolumeId};
use polyfs_schema::place::{Cookie, Ino, Salt};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{
    AllocateMode, Call, DirEntry, Handle, LockKind, LockRange, OpenFlags, RenameMode, Reply,
    SeekWhat,
};

/// See the module.
pub(crate) struct Descriptors {
    inodes: BTreeMap<Ino, OwnedFd>,
    open: BTreeMap<Handle, File>,
    next: u64,
    /// Of the system calls of the last listing the slowest.
    pub(crate) slowest: Option<Range<Instant>>,
}

type Ended = Result<Reply, Errno>;

fn error(error: &std::io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))
}

/// The path that reaches what a descriptor names (proc(5)).
fn itself(fd: &impl AsFd) -> PathBuf {
    format!("/proc/thread-self/fd/{}", fd.as_fd().as_raw_fd()).into()
}

fn name(name: &Name) -> &Path {
    Path::new(std::ffi::OsStr::from_bytes(name))
}

fn mode(mode: u16) -> Mode {
    Mode::from_bits_truncate(mode.into())
}

fn oflag(flags: OpenFlags) -> OFlag {
    let mut oflag = match (flags.read, flags.write) {
        (_, false) => OFlag::O_RDONLY,
        (false, true) => OFlag::O_WRONLY,
        (true, true) => OFlag::O_RDWR,
    };
    oflag.set(OFlag::O_APPEND, flags.append);
    oflag.set(OFlag::O_TRUNC, flags.truncate);
    oflag.set(OFlag::O_SYNC, flags.sync);
    oflag.set(OFlag::O_DIRECT, flags.direct);
    oflag | OFlag::O_CLOEXEC
}

impl Descriptors {
    /// Begins at the root of a mount. Handles count up from `first`, and inodes are numbered as the mount does.
    pub(crate) fn new(mount: &Path, first: u64) -> Result<(Self, Attr), Errno> {
        let root = nix::fcntl::open(mount, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
        let attr = attr(&nix::sys::stat::fstat(&root)?);
        let descriptors = Self {
            inodes: [(attr.ino, root)].into(),
            open: BTreeMap::new(),
            next: first,
            slowest: None,
        };
        Ok((descriptors, attr))
    }

    /// Makes a call, and waits for its end.
    pub(crate) fn carry_out(&mut self, call: &Call) -> Ended {
        match call {
            Call::Lookup { dir, name: of } => {
                let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let found = nix::fcntl::openat(self.inode(*dir)?, name(of), flags, Mode::empty())?;
                Ok(Reply::Attr(self.keep(found)?))
            }
            Call::GetAttr { ino } => {
                let stat = nix::sys::stat::fstat(self.inode(*ino)?)?;
                Ok(Reply::Attr(attr(&stat)))
            }
            Call::SetAttr {
                size: Some(size),
                handle: Some(handle),
                ..
            } => {
                let set = self.file(*handle)?.set_len(*size);
                set.map_err(|cause| error(&cause)).map(|()| Reply::Done)
            }
            Call::SetAttr {
                ino,
                set,
                size: None,
                ..
            } => {
                let path = itself(self.inode(*ino)?);
                let wanted = set.mode.ok_or(Errno::EOPNOTSUPP)?;
                nix::sys::stat::fchmodat(
                    nix::fcntl::AT_FDCWD,
                    &path,
                    mode(wanted),
                    FchmodatFlags::FollowSymlink,
                )?;
                Ok(Reply::Done)
            }
            Call::Make { dir, name: of, new } => self.make(*dir, name(of), new),
            Call::Create {
                dir,
                name: of,
                new,
                flags,
            } => self.create(*dir, name(of), new, *flags),
            Call::Unlink { dir, name: of } => {
                nix::unistd::unlinkat(self.inode(*dir)?, name(of), UnlinkatFlags::NoRemoveDir)?;
                Ok(Reply::Done)
            }
            Call::RemoveDir { dir, name: of, .. } => {
                nix::unistd::unlinkat(self.inode(*dir)?, name(of), UnlinkatFlags::RemoveDir)?;
                Ok(Reply::Done)
            }
            Call::Rename {
                dir,
                name: of,
                to_dir,
                to_name,
                mode,
                ..
            } => {
                let flags = match mode {
                    RenameMode::Replace => RenameFlags::empty(),
                    RenameMode::NoReplace => RenameFlags::RENAME_NOREPLACE,
                    RenameMode::Exchange => RenameFlags::RENAME_EXCHANGE,
                    RenameMode::Whiteout { replace: true, .. } => RenameFlags::RENAME_WHITEOUT,
                    RenameMode::Whiteout { .. } => {
                        RenameFlags::RENAME_WHITEOUT | RenameFlags::RENAME_NOREPLACE
                    }
                };
                let (from, to) = (self.inode(*dir)?, self.inode(*to_dir)?);
                nix::fcntl::renameat2(from, name(of), to, name(to_name), flags)?;
                Ok(Reply::Done)
            }
            Call::Link {
                ino,
                to_dir,
                to_name,
            } => {
                let (from, to) = (itself(self.inode(*ino)?), self.inode(*to_dir)?);
                nix::unistd::linkat(
                    nix::fcntl::AT_FDCWD,
                    &from,
                    to,
                    name(to_name),
                    AtFlags::AT_SYMLINK_FOLLOW,
                )?;
                Ok(Reply::Done)
            }
            Call::Open { ino, flags } => {
                let file =
                    nix::fcntl::open(&itself(self.inode(*ino)?), oflag(*flags), Mode::empty())?;
                Ok(Reply::Opened(self.hold(file.into())))
            }
            Call::ReadDir { ino, .. } => self.list(*ino),
            Call::Release { handle, .. } => self.close(*handle),
            _ => self.on_open_file(call),
        }
    }

    /// The calls that name an open file.
    fn on_open_file(&self, call: &Call) -> Ended {
        match call {
            Call::Read {
                handle,
                offset,
                size,
                ..
            } => {
                let mut bytes = vec![0; *size as usize];
                let read = self.file(*handle)?.read_at(&mut bytes, *offset);
                bytes.truncate(read.map_err(|cause| error(&cause))?);
                Ok(Reply::Data(bytes.into()))
            }
            Call::Write {
                handle,
                offset,
                data,
                ..
            } => self.write(*handle, *offset, data),
            Call::Sync {
                handle: Some(handle),
                data_only,
                ..
            } => {
                let file = self.file(*handle)?;
                let synced = if *data_only {
                    file.sync_data()
                } else {
                    file.sync_all()
                };
                synced.map_err(|cause| error(&cause)).map(|()| Reply::Done)
            }
            Call::Allocate {
                handle,
                offset,
                len,
                mode,
                ..
            } => {
                let (keep, zero) = (
                    FallocateFlags::FALLOC_FL_KEEP_SIZE,
                    FallocateFlags::FALLOC_FL_ZERO_RANGE,
                );
                let flags = match mode {
                    AllocateMode::Extend => FallocateFlags::empty(),
                    AllocateMode::KeepSize => keep,
                    AllocateMode::Punch => FallocateFlags::FALLOC_FL_PUNCH_HOLE | keep,
                    AllocateMode::Zero => zero,
                    AllocateMode::ZeroKeepSize => zero | keep,
                };
                nix::fcntl::fallocate(self.file(*handle)?, flags, signed(*offset)?, signed(*len)?)?;
                Ok(Reply::Done)
            }
            Call::Seek {
                handle,
                offset,
                what,
                ..
            } => {
                let whence = match what {
                    SeekWhat::Data => Whence::SeekData,
                    SeekWhat::Hole => Whence::SeekHole,
                };
                let found = nix::unistd::lseek(self.file(*handle)?, signed(*offset)?, whence)?;
                Ok(Reply::Offset(
                    u64::try_from(found).map_err(|_| Errno::EOVERFLOW)?,
                ))
            }
            // Locks of an open file (F_OFD_SETLK): those of a process would be shared by all clients of this one.
            Call::SetLock {
                owner, lock, wait, ..
            } => {
                let kind = match lock.kind {
                    LockKind::Shared => libc::F_RDLCK,
                    LockKind::Exclusive => libc::F_WRLCK,
                };
                self.lock(Handle(owner.0), kind, (lock.start, lock.end), *wait)
            }
            Call::Unlock {
                owner, start, end, ..
            } => self.lock(Handle(owner.0), libc::F_UNLCK, (*start, *end), false),
            _ => Err(Errno::EOPNOTSUPP),
        }
    }

    fn inode(&self, ino: Ino) -> Result<&OwnedFd, Errno> {
        self.inodes.get(&ino).ok_or(Errno::EBADF)
    }

    fn file(&self, handle: Handle) -> Result<&File, Errno> {
        self.open.get(&handle).ok_or(Errno::EBADF)
    }

    /// Remembers an inode by a descriptor that names it.
    fn keep(&mut self, named: OwnedFd) -> Result<Attr, Errno> {
        let attr = attr(&nix::sys::stat::fstat(&named)?);
        self.inodes.entry(attr.ino).or_insert(named);
        Ok(attr)
    }

    fn hold(&mut self, file: File) -> Handle {
        self.next += 1;
        let handle = Handle(self.next);
        self.open.insert(handle, file);
        handle
    }

    fn make(&self, dir: Ino, name: &Path, new: &NewInode) -> Ended {
        let dir = self.inode(dir)?;
        match new.kind {
            FileKind::Directory => nix::sys::stat::mkdirat(dir, name, mode(new.mode))?,
            FileKind::Symlink => {
                nix::unistd::symlinkat(
                    Path::new(std::ffi::OsStr::from_bytes(&new.target)),
                    dir,
                    name,
                )?;
            }
            _ => nix::sys::stat::mknodat(dir, name, SFlag::S_IFREG, mode(new.mode), 0)?,
        }
        Ok(Reply::Done)
    }

    fn list(&mut self, dir: Ino) -> Ended {
        let mut moments = vec![Instant::now()];
        let listing = std::fs::read_dir(itself(self.inode(dir)?)).map_err(|cause| error(&cause))?;
        let entry = |entry: std::io::Result<std::fs::DirEntry>| {
            let entry = entry.map_err(|cause| error(&cause))?;
            let kind = match entry.file_type().map_err(|cause| error(&cause))? {
                kind if kind.is_dir() => FileKind::Directory,
                kind if kind.is_symlink() => FileKind::Symlink,
                _ => FileKind::Regular,
            };
            let (name, ino) = (entry.file_name().into_vec(), Ino(entry.ino()));
            Ok(DirEntry {
                cookie: Cookie::START,
                name,
                ino,
                kind,
                attr: None,
            })
        };
        moments.push(Instant::now());
        let listing = listing.inspect(|_| moments.push(Instant::now()));
        let entries = listing.map(entry).collect::<Result<_, Errno>>()?;
        moments.push(Instant::now());
        let waits = moments.windows(2).map(|pair| pair[0]..pair[1]);
        self.slowest = waits.max_by_key(|wait| wait.end - wait.start);
        Ok(Reply::Entries(entries))
    }

    /// Exclusively: whether a plain O_CREAT has made a file or found one, the kernel does not tell.
    fn create(&mut self, dir: Ino, name: &Path, new: &NewInode, flags: OpenFlags) -> Ended {
        if !flags.exclusive {
            return Err(Errno::EOPNOTSUPP);
        }
        let flags = oflag(flags) | OFlag::O_CREAT | OFlag::O_EXCL;
        let file = nix::fcntl::openat(self.inode(dir)?, name, flags, mode(new.mode))?;
        let named = nix::fcntl::open(
            &itself(&file),
            OFlag::O_PATH | OFlag::O_CLOEXEC,
            Mode::empty(),
        )?;
        let attr = self.keep(named)?;
        Ok(Reply::Created(attr, self.hold(file.into())))
    }

    fn write(&self, handle: Handle, offset: Option<u64>, data: &Bytes) -> Ended {
        let mut file = self.file(handle)?;
        let written = match offset {
            Some(offset) => file.write_at(data, offset),
            None => file.write(data),
        };
        let written = written.map_err(|cause| error(&cause))?;
        Ok(Reply::Written(
            u32::try_from(written).map_err(|_| Errno::EOVERFLOW)?,
        ))
    }

    fn lock(&self, handle: Handle, kind: i32, (start, end): (u64, u64), wait: bool) -> Ended {
        if start == LockCall::Flock.range().start && !wait {
            return flock(self.file(handle)?, kind);
        }
        let len = if end >= LockCall::Fcntl.range().end {
            0
        } else {
            end - start + 1
        };
        let kind = i16::try_from(kind).map_err(|_| Errno::EINVAL)?;
        let whence = i16::try_from(libc::SEEK_SET).map_err(|_| Errno::EINVAL)?;
        let lock = libc::flock {
            l_type: kind,
            l_whence: whence,
            l_start: signed(start)?,
            l_len: signed(len)?,
            l_pid: 0,
        };
        let how = if wait {
            FcntlArg::F_OFD_SETLKW(&lock)
        } else {
            FcntlArg::F_OFD_SETLK(&lock)
        };
        nix::fcntl::fcntl(self.file(handle)?, how)?;
        Ok(Reply::Done)
    }

    /// close(2) says what went wrong with the file; a dropped `File` would not.
    fn close(&mut self, handle: Handle) -> Ended {
        let file = self.open.remove(&handle).ok_or(Errno::EBADF)?;
        nix::unistd::close(file)?;
        Ok(Reply::Done)
    }
}

/// The system call by which a whole file is locked.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LockCall {
    Flock,
    Fcntl,
}

impl LockCall {
    /// The range that the history records. The two are disjoint, so the model expects the kinds to be independent.
    pub(crate) fn range(self) -> LockRange {
        let whole = whole(LockKind::Exclusive);
        match self {
            Self::Flock => lock_layout::flock(whole.kind, whole.pid),
            Self::Fcntl => lock_layout::fcntl(whole),
        }
    }
}

fn flock(file: &File, kind: i32) -> Ended {
    let done = match kind {
        libc::F_RDLCK => file.try_lock_shared(),
        libc::F_WRLCK => file.try_lock(),
        _ => file.unlock().map_err(TryLockError::Error),
    };
    match done {
        Ok(()) => Ok(Reply::Done),
        Err(TryLockError::WouldBlock) => Err(Errno::EAGAIN),
        Err(TryLockError::Error(cause)) => Err(error(&cause)),
    }
}

fn signed(number: u64) -> Result<i64, Errno> {
    i64::try_from(number).map_err(|_| Errno::EINVAL)
}

/// A lock on all of a file.
pub(crate) const fn whole(kind: LockKind) -> LockRange {
    LockRange {
        start: 0,
        end: u64::MAX,
        kind,
        pid: 0,
    }
}

/// What stat(2) tells; the rest is the filesystem's own affair.
pub(crate) fn attr(stat: &FileStat) -> Attr {
    let kind = match stat.st_mode & libc::S_IFMT {
        libc::S_IFDIR => FileKind::Directory,
        libc::S_IFLNK => FileKind::Symlink,
        libc::S_IFIFO => FileKind::Fifo,
        libc::S_IFSOCK => FileKind::Socket,
        libc::S_IFCHR => FileKind::CharDevice,
        libc::S_IFBLK => FileKind::BlockDevice,
        _ => FileKind::Regular,
    };
    let time = Timestamp::default();
    Attr {
        ino: Ino(stat.st_ino),
        kind,
        mode: u16::try_from(stat.st_mode & 0o7777).unwrap_or_default(),
        nlink: u32::try_from(stat.st_nlink).unwrap_or(u32::MAX),
        uid: stat.st_uid,
        gid: stat.st_gid,
        rdev: 0,
        size: u64::try_from(stat.st_size).unwrap_or_default(),
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        change: 0,
        fence: Fence(0),
        volume: VolumeId(0),
        salt: Salt(0),
        parent: Ino(0),
    }
}
