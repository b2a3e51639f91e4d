//! Translates FUSE requests into operations on a briefcase.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, IoctlFlags, LockOwner,
    Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext,
    TimeOrNow, WriteFlags,
};
use nix::unistd::{getegid, geteuid};
use parking_lot::Mutex;
use polyfs_briefcase::{Attr, Filesystem, Ino, Kind, NAME_BYTES_MAX, SetAttr};
use polyfs_collections::SortedMap;

use crate::calls::syncfs::IOCTL_SYNC;

const TTL: Duration = Duration::from_secs(60);
const BLOCK_BYTES: u32 = 4096;
/// A file handle only records whether it can write.
const READER: FileHandle = FileHandle(0);
const WRITER: FileHandle = FileHandle(1);

/// The state that the FUSE thread shares with the mount's owner.
pub(super) struct Shared {
    /// `None` once it is closed.
    filesystem: Mutex<Option<Filesystem>>,
    gone: AtomicBool,
    /// The error of the last tick.
    failure: Mutex<Option<Errno>>,
}

impl Shared {
    pub(super) fn new(filesystem: Filesystem) -> Self {
        Self {
            filesystem: Mutex::new(Some(filesystem)),
            gone: AtomicBool::new(false),
            failure: Mutex::new(None),
        }
    }

    pub(super) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    pub(super) fn tick(&self) -> io::Result<()> {
        let result = self
            .filesystem
            .lock()
            .as_mut()
            .map_or(Ok(()), Filesystem::tick);
        *self.failure.lock() = result.as_ref().err().map(errno);
        result
    }

    pub(super) fn close(&self) -> io::Result<()> {
        self.filesystem
            .lock()
            .take()
            .map_or(Ok(()), Filesystem::close)
    }

    fn run<T>(&self, operation: impl FnOnce(&mut Filesystem) -> io::Result<T>) -> Result<T, Errno> {
        operation(self.filesystem.lock().as_mut().ok_or(Errno::ENOTCONN)?).map_err(|error| {
            if errno(&error) == Errno::EIO {
                tracing::error!(%error, "cannot access the briefcase");
            }
            errno(&error)
        })
    }

    /// Like `run`, but fails while commits do: a user must not go on working after the stick is pulled.
    fn change<T>(
        &self,
        operation: impl FnOnce(&mut Filesystem) -> io::Result<T>,
    ) -> Result<T, Errno> {
        let failure = *self.failure.lock();
        failure.map_or_else(|| self.run(operation), Err)
    }
}

fn errno(error: &io::Error) -> Errno {
    match error.kind() {
        ErrorKind::StorageFull => Errno::ENOSPC,
        // It concerns a file of the medium, not the caller's.
        _ if error.raw_os_error().is_some() => Errno::EIO,
        ErrorKind::NotFound => Errno::ENOENT,
        ErrorKind::AlreadyExists => Errno::EEXIST,
        ErrorKind::NotADirectory => Errno::ENOTDIR,
        ErrorKind::IsADirectory => Errno::EISDIR,
        ErrorKind::DirectoryNotEmpty => Errno::ENOTEMPTY,
        ErrorKind::InvalidInput => Errno::EINVAL,
        ErrorKind::InvalidFilename => Errno::ENAMETOOLONG,
        ErrorKind::FileTooLarge => Errno::EFBIG,
        _ => Errno::EIO,
    }
}

fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::File => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::Symlink => FileType::Symlink,
    }
}

fn file_attr(attr: Attr) -> FileAttr {
    let distance = Duration::from_nanos(attr.mtime_ns.unsigned_abs());
    let time = if attr.mtime_ns < 0 {
        UNIX_EPOCH - distance
    } else {
        UNIX_EPOCH + distance
    };
    FileAttr {
        ino: INodeNo(attr.ino.0),
        size: attr.size,
        blocks: attr.size.div_ceil(512),
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
        kind: file_type(attr.kind),
        perm: attr.mode,
        nlink: attr.linked.into(),
        uid: geteuid().as_raw(),
        gid: getegid().as_raw(),
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

#[expect(clippy::disallowed_methods, reason = "a briefcase has no runtime")]
fn nanoseconds(time: TimeOrNow) -> i64 {
    let time = match time {
        TimeOrNow::SpecificTime(time) => time,
        TimeOrNow::Now => SystemTime::now(),
    };
    let clamp = |distance: Duration| i64::try_from(distance.as_nanos()).unwrap_or(i64::MAX);
    time.duration_since(UNIX_EPOCH)
        .map_or_else(|before| -clamp(before.duration()), clamp)
}

fn reply_empty(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(errno),
    }
}

fn reply_attr(reply: ReplyAttr, result: Result<Attr, Errno>) {
    match result {
        Ok(attr) => reply.attr(&TTL, &file_attr(attr)),
        Err(errno) => reply.error(errno),
    }
}

fn reply_data(reply: ReplyData, result: Result<Vec<u8>, Errno>) {
    match result {
        Ok(data) => reply.data(&data),
        Err(errno) => reply.error(errno),
    }
}

type Listing = Vec<(Vec<u8>, Ino, Kind)>;

pub(super) struct Adapter {
    shared: Arc<Shared>,
    /// The kernel's reference count of each inode.
    lookups: Mutex<SortedMap<u64, u64>>,
    /// By directory handle, so that offsets stay valid while entries are removed.
    listings: Mutex<SortedMap<u64, Listing>>,
}

impl Adapter {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            lookups: Mutex::default(),
            listings: Mutex::default(),
        }
    }

    fn reply_entry(&self, reply: ReplyEntry, result: Result<Attr, Errno>) {
        match result {
            Ok(attr) => {
                *self.lookups.lock().entry(attr.ino.0).or_default() += 1;
                reply.entry(&TTL, &file_attr(attr), Generation(0));
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn make(
        &self,
        parent: INodeNo,
        name: &OsStr,
        kind: Kind,
        mode: u32,
        target: &[u8],
        reply: ReplyEntry,
    ) {
        self.reply_entry(
            reply,
            self.shared
                .change(|fs| fs.create(Ino(parent.0), name.as_bytes(), kind, mode, target)),
        );
    }
}

impl fuser::Filesystem for Adapter {
    fn destroy(&self) {
        self.shared.gone.store(true, Ordering::Release);
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.reply_entry(
            reply,
            self.shared
                .run(|fs| fs.lookup(Ino(parent.0), name.as_bytes())),
        );
    }

    fn forget(&self, _: &Request, ino: INodeNo, count: u64) {
        let mut lookups = self.lookups.lock();
        let left = lookups.remove(&ino.0).unwrap_or(0).saturating_sub(count);
        if left > 0 {
            lookups.insert(ino.0, left);
        } else if let Some(fs) = self.shared.filesystem.lock().as_mut() {
            fs.forget(Ino(ino.0));
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply_attr(reply, self.shared.run(|fs| fs.attr(Ino(ino.0))));
    }

    /// Ignores a new owner, so that `cp -a` and tar succeed.
    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let change = SetAttr {
            mode: changes.mode.map(|it| it.bits().into()),
            size: changes.size,
            mtime_ns: changes.mtime.map(nanoseconds),
        };
        reply_attr(
            reply,
            self.shared.change(|fs| fs.set_attr(Ino(ino.0), change)),
        );
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        reply_data(
            reply,
            self.shared
                .run(|fs| fs.read(Ino(ino.0), 0, libc::PATH_MAX.unsigned_abs() - 1)),
        );
    }

    /// The kernel also uses this for `O_CREAT`.
    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        _: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        match kind {
            FileType::RegularFile => self.make(
                parent,
                name,
                Kind::File,
                (mode - umask).bits().into(),
                &[],
                reply,
            ),
            _ => reply.error(Errno::EPERM),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(
            parent,
            name,
            Kind::Directory,
            (mode - umask).bits().into(),
            &[],
            reply,
        );
    }

    fn symlink(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(
            parent,
            name,
            Kind::Symlink,
            0o777,
            target.as_os_str().as_bytes(),
            reply,
        );
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(
            reply,
            self.shared
                .change(|fs| fs.remove(Ino(parent.0), name.as_bytes(), false)),
        );
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(
            reply,
            self.shared
                .change(|fs| fs.remove(Ino(parent.0), name.as_bytes(), true)),
        );
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        let (from, to) = (
            (Ino(parent.0), name.as_bytes()),
            (Ino(new_parent.0), new_name.as_bytes()),
        );
        reply_empty(
            reply,
            self.shared
                .change(|fs| fs.rename(from, to, flags.is_empty())),
        );
    }

    fn open(&self, _: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let handle = match flags.0 & libc::O_ACCMODE {
            libc::O_RDONLY => Ok(READER),
            _ => self.shared.change(|fs| {
                fs.open_writer(Ino(ino.0));
                Ok(WRITER)
            }),
        };
        match handle {
            Ok(handle) => reply.opened(handle, FopenFlags::FOPEN_KEEP_CACHE),
            Err(errno) => reply.error(errno),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply_data(
            reply,
            self.shared.run(|fs| fs.read(Ino(ino.0), offset, size)),
        );
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.shared.change(|fs| fs.write(Ino(ino.0), offset, data)) {
            Ok(()) => {
                reply.written(u32::try_from(data.len()).expect("the request has a 32-bit length"));
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        if handle == READER {
            return reply.ok();
        }
        reply_empty(reply, self.shared.run(|fs| fs.close_writer(Ino(ino.0))));
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(
            reply,
            self.shared.run(|fs| fs.commit(|open| open.0 == ino.0)),
        );
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(reply, self.shared.run(|fs| fs.commit(|_| false)));
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let mut listings = self.listings.lock();
        let handle = listings.keys().next_back().map_or(0, |last| last + 1);
        listings.insert(handle, Vec::new());
        reply.opened(FileHandle(handle), FopenFlags::empty());
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let mut listings = self.listings.lock();
        let listing = listings.entry(handle.0).or_default();
        if offset == 0 || listing.is_empty() {
            match self.shared.run(|fs| fs.list(Ino(ino.0))) {
                Ok(entries) => *listing = entries,
                Err(errno) => return reply.error(errno),
            }
        }
        for (index, (name, ino, kind)) in listing
            .iter()
            .enumerate()
            .skip(usize::try_from(offset).unwrap_or(usize::MAX))
        {
            if reply.add(
                INodeNo(ino.0),
                index as u64 + 1,
                file_type(*kind),
                OsStr::from_bytes(name),
            ) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.listings.lock().remove(&handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match self.shared.run(Filesystem::space) {
            Ok(space) => {
                let [total, free] = [space.total_bytes, space.free_bytes]
                    .map(|bytes| bytes / u64::from(BLOCK_BYTES));
                reply.statfs(
                    total,
                    free,
                    free,
                    0,
                    0,
                    BLOCK_BYTES,
                    NAME_BYTES_MAX,
                    BLOCK_BYTES,
                );
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        command: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        if command != u32::from(IOCTL_SYNC) {
            return reply.error(Errno::ENOTTY);
        }
        match self.shared.run(|fs| fs.commit(|_| true)) {
            Ok(()) => reply.ioctl(0, &[]),
            Err(errno) => reply.error(errno),
        }
    }
}
