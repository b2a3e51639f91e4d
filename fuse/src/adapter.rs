//! The kernel's requests, one by one.
//!
//! Owns the translation of each request into a call and of its outcome into the reply. Nothing here waits: the reply
//! travels with the call and is sent by whoever completes it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use fuser::{
    BsdFileFlags, Errno, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, IoctlFlags,
    KernelConfig, LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek,
    ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, TimeOrNow, WriteFlags,
};
use polyfs_schema::attr::{FileKind, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{AllocateMode, Call, CopySource, Handle, Reply, SeekWhat};

use crate::calls::{Adapter, KEEP, failure, handle, new_inode, owner, too_long};
use crate::convert;
use crate::copy::RangeCopy;
use crate::errno::errno;
use crate::export::HandleLookup;
use crate::requests::Caller;
use crate::syncfs::{IOCTL_SYNC, IOCTL_WRITE_BACK};
use crate::writes::Write;
use crate::{capabilities, directories, privileges, xattrs};

impl Filesystem for Adapter {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.readers.negotiate(config);
        self.maps_past_cache = capabilities::negotiate(config);
        self.marks_unprivileged = config
            .capabilities()
            .contains(fuser::InitFlags::FUSE_HANDLE_KILLPRIV_V2);
        Ok(())
    }

    fn destroy(&self) {
        self.readers.ended.get_or_init(|| ());
    }

    /// EAGAIN makes fuser repeat this until the request is answered. That covers an INTERRUPT that overtakes its request,
    /// and later signals, for which the kernel sends no second one.
    fn interrupt(&self, _request: &Request, interrupted: RequestId) -> Result<(), Errno> {
        self.requests.interrupt(interrupted);
        Err(Errno::EAGAIN)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if too_long(name) {
            return reply.error(Errno::ENAMETOOLONG);
        }
        match name.as_bytes() {
            b"." => HandleLookup::new(self, request, reply).inode(parent),
            b".." => HandleLookup::new(self, request, reply).parent(parent),
            _ => self.find(request, parent, name, reply),
        }
    }

    fn forget(&self, _request: &Request, ino: INodeNo, _nlookup: u64) {
        if self.unshown.explains_forget(ino) {
            return;
        }
        self.known.forgotten(ino);
        self.pages.forgotten(ino);
        self.whereabouts.forgotten(ino);
    }

    /// The kernel names an open file only before it reads what it caches, and to find the end (lseek); stat(2) and
    /// fstat(2) come without.
    fn getattr(&self, request: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        self.look(request, ino, fh, reply);
    }

    /// The kernel then uses GETATTR. fuser's default does the same, but logs a warning.
    fn statx(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _fh: Option<FileHandle>,
        _flags: u32,
        _mask: fuser::StatxMask,
        reply: fuser::ReplyStatx,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        kill_suid_gid: bool,
        creator: Owner,
        reply: ReplyCreate,
    ) {
        self.create(
            request,
            parent,
            OsStr::new(""),
            mode,
            umask,
            flags,
            kill_suid_gid,
            creator,
            reply,
        );
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let set = SetAttr {
            mode: mode.map(convert::permissions),
            uid,
            gid,
            atime: atime.map(convert::set_time),
            mtime: mtime.map(convert::set_time),
            clear_sgid: false,
        };
        let ino = self.numbers.ino(ino);
        if set == SetAttr::default() && size.is_none() {
            return privileges::set_nothing(self, request.into(), ino, reply);
        }
        self.attr(
            self.writer(request, kill_suid_gid),
            Call::SetAttr {
                ino,
                set,
                size,
                handle: fh.map(handle),
            },
            reply,
        );
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        self.data(
            request,
            Call::ReadLink {
                ino: self.numbers.ino(ino),
            },
            reply,
        );
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        creator: Owner,
        reply: ReplyEntry,
    ) {
        let Some(kind) = convert::kind_of_mode(mode) else {
            return reply.error(Errno::EINVAL);
        };
        let new = NewInode {
            rdev,
            ..new_inode(creator, kind, convert::permissions(mode))
        };
        let caller = Caller::from(request).with_umask(umask);
        self.make(caller, parent, name, new, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        creator: Owner,
        reply: ReplyEntry,
    ) {
        let mode = convert::permissions(mode);
        let caller = Caller::from(request).with_umask(umask);
        self.make(
            caller,
            parent,
            name,
            new_inode(creator, FileKind::Directory, mode),
            reply,
        );
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (dir, name) = (self.numbers.ino(parent), name.as_bytes().to_vec());
        self.empty(request, Call::Unlink { dir, name }, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove_dir(request, (parent, name.to_owned()), reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        creator: Owner,
        reply: ReplyEntry,
    ) {
        let target = Bytes::copy_from_slice(target.as_os_str().as_bytes());
        let new = NewInode {
            target,
            ..new_inode(creator, FileKind::Symlink, 0o777)
        };
        self.make(request, parent, link_name, new, reply);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        creator: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let Some(mode) = convert::rename_mode(flags, creator) else {
            return reply.error(Errno::EINVAL);
        };
        let (from, to) = ((parent, name.to_owned()), (newparent, newname.to_owned()));
        self.rename(request, from, to, mode, reply);
    }

    fn link(
        &self,
        request: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let (ino, to_dir) = (self.numbers.ino(ino), self.numbers.ino(newparent));
        self.entry(
            request,
            Call::Link {
                ino,
                to_dir,
                to_name: newname.as_bytes().to_vec(),
            },
            reply,
        );
    }

    fn open(
        &self,
        request: &Request,
        ino: INodeNo,
        flags: OpenFlags,
        kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let (raw_flags, flags) = (flags, convert::open_flags(flags.0));
        let call = Call::Open {
            ino: self.numbers.ino(ino),
            flags,
        };
        let (client, way) = (self.client.clone(), self.way_of(flags));
        let (pages, mode) = (Arc::clone(&self.pages), self.open_mode(flags));
        self.open_call(
            request,
            raw_flags,
            kill_suid_gid,
            call,
            move |outcome| match outcome {
                Ok(Reply::Opened(opened)) => {
                    pages.opened(ino, FileHandle(opened.0), mode);
                    let keep = if client.keeps_pages(opened) {
                        FopenFlags::FOPEN_KEEP_CACHE
                    } else {
                        FopenFlags::empty()
                    };
                    reply.opened(FileHandle(opened.0), keep | way);
                }
                other => reply.error(failure(other)),
            },
        );
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        kill_suid_gid: bool,
        creator: Owner,
        reply: ReplyCreate,
    ) {
        let numbers = self.numbers;
        let flags = convert::open_flags(flags);
        let call = Call::Create {
            dir: numbers.ino(parent),
            name: name.as_bytes().to_vec(),
            new: new_inode(creator, FileKind::Regular, convert::permissions(mode)),
            flags,
        };
        let way = self.way_of(flags);
        let (pages, mode) = (Arc::clone(&self.pages), self.open_mode(flags));
        let mut caller = self.writer(request, kill_suid_gid).with_umask(umask);
        // Only `tmpfile` passes an empty name.
        caller.context.temporary = name.is_empty();
        self.call(caller, call, move |outcome| match outcome {
            Ok(Reply::Created(attr, Handle(fh))) => {
                pages.report_size(numbers.number(attr.ino), &attr);
                let (attr, fh) = (numbers.attr(&attr), FileHandle(fh));
                pages.opened(attr.ino, fh, mode);
                reply.created(&KEEP, &attr, Generation(0), fh, way);
            }
            other => reply.error(failure(other)),
        });
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let call = Call::Read {
            ino: self.numbers.ino(ino),
            handle: handle(fh),
            offset,
            size,
        };
        // Only a direct read names a lock owner.
        if lock_owner.is_some() {
            return self.data(request, call, reply);
        }
        let pages = Arc::clone(&self.pages);
        pages.note_reader(ino, request.pid());
        let read = pages.start_read(ino, fh, request.pid(), offset..offset + u64::from(size));
        self.call(request, call, move |outcome| {
            pages.finish_read(ino, read);
            match outcome {
                Ok(Reply::Data(bytes)) => reply.data(&bytes),
                other => reply.error(failure(other)),
            }
        });
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let write = Write {
            caller: match write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
                // A store through a mapping clears no bits.
                true => Caller::from(request).keeping_set_id(true),
                false => self.writer(
                    request,
                    write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
                ),
            },
            tid: request.pid(),
            ino,
            fh,
            offset,
            data: Bytes::copy_from_slice(data),
            origin: write_flags,
            flags: convert::open_flags(flags.0),
        };
        Arc::clone(&self.writes).write(write, self.maps_past_cache, reply);
    }

    fn ioctl(
        &self,
        request: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        if cmd == u32::from(IOCTL_SYNC) {
            self.mount_sync.ioctl(request, reply);
        } else if cmd == u32::from(IOCTL_WRITE_BACK) {
            self.mount_sync.write_back(request, reply);
        } else {
            reply.error(Errno::ENOTTY);
        }
    }

    fn flush(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        self.known.named(ino);
        self.locks.flushed((ino, fh), lock_owner);
        let ino = self.numbers.ino(ino);
        self.empty(
            request,
            Call::Flush {
                ino,
                handle: handle(fh),
                owner: owner(lock_owner),
            },
            reply,
        );
    }

    fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.pages.released(ino, fh);
        self.locks
            .release(request.into(), (ino, fh), lock_owner, reply);
    }

    fn fsync(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.empty(
            request,
            Call::Sync {
                ino: self.numbers.ino(ino),
                handle: Some(handle(fh)),
                data_only: datasync,
            },
            reply,
        );
    }

    fn fsyncdir(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.fsync(request, ino, fh, datasync, reply);
    }

    fn opendir(&self, request: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let (ino, listings) = (self.numbers.ino(ino), Arc::clone(&self.dirs.listings));
        let tid = request.pid();
        self.open_call(
            request,
            flags,
            false,
            Call::OpenDir { ino },
            move |outcome| match outcome {
                Ok(Reply::Opened(opened)) => listings.open(ino, opened, tid, reply),
                other => reply.error(failure(other)),
            },
        );
    }

    fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        directories::read(self, request, ino, fh, offset, reply);
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        directories::read_plus(self, request, ino, fh, offset, reply);
    }

    fn releasedir(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.listings.closed(fh);
        let dir = self.numbers.ino(ino);
        self.dirs.listings.table.lock().close(dir, handle(fh));
        self.empty(request, Call::ReleaseDir { handle: handle(fh) }, reply);
    }

    fn statfs(&self, request: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        let Some(reply) = self.readers.park_if_requested(request.pid(), reply) else {
            return;
        };
        let client = self.client.clone();
        self.call(request, Call::StatFs, move |outcome| match outcome {
            Ok(Reply::Stats(stats)) => crate::space::statfs(reply, stats, client.volume_stats()),
            other => reply.error(failure(other)),
        });
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        xattrs::set(self, request, ino, name, value, flags, reply);
    }

    fn getxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        xattrs::get(self, request, ino, name, size, reply);
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ino = self.numbers.ino(ino);
        self.xattr(request, Call::ListXattr { ino }, size, reply);
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        xattrs::remove(self, request, ino, name, reply);
    }

    fn getlk(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let lock = (start, end, typ, pid);
        self.locks
            .test(request.into(), (ino, fh), lock_owner, lock, reply);
    }

    fn setlk(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let lock = (start, end, typ, pid);
        self.locks
            .set(request.into(), (ino, fh), lock_owner, lock, sleep, reply);
    }

    fn flock(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.locks
            .flock(request.into(), (ino, fh), owner, (typ, pid), sleep, reply);
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let Some(mode) = convert::allocate_mode(mode) else {
            return reply.error(errno(FsError::Unsupported));
        };
        let ino = self.numbers.ino(ino);
        let call = Call::Allocate {
            ino,
            handle: handle(fh),
            offset,
            len: length,
            mode,
        };
        let caller =
            Caller::from(request).keeping_set_id(privileges::is_privileged(request.into()));
        match mode {
            AllocateMode::Punch => self.empty(caller, call, reply),
            AllocateMode::Extend
            | AllocateMode::KeepSize
            | AllocateMode::Zero
            | AllocateMode::ZeroKeepSize => self.allocate(caller, ino, length, call, reply),
        }
    }

    fn copy_file_range(
        &self,
        request: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset: u64,
        len: u64,
        _flags: fuser::CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let source = CopySource {
            ino: self.numbers.ino(ino_in),
            handle: handle(fh_in),
            offset: offset_in,
        };
        let copy = RangeCopy {
            caller: request.into(),
            source,
            ino: self.numbers.ino(ino_out),
            handle: handle(fh_out),
            offset,
            len,
        };
        copy.start(self, reply);
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let what = match whence {
            libc::SEEK_DATA => SeekWhat::Data,
            libc::SEEK_HOLE => SeekWhat::Hole,
            _ => return reply.error(Errno::EINVAL),
        };
        let Ok(offset) = u64::try_from(offset) else {
            return reply.error(Errno::ENXIO);
        };
        let ino = self.numbers.ino(ino);
        let call = Call::Seek {
            ino,
            handle: handle(fh),
            offset,
            what,
        };
        self.call(request, call, move |outcome| match outcome {
            Ok(Reply::Offset(found)) => match i64::try_from(found) {
                Ok(found) => reply.offset(found),
                Err(_) => reply.error(Errno::EOVERFLOW),
            },
            other => reply.error(failure(other)),
        });
    }
}
