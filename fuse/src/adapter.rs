//! Decodes the kernel's requests, and passes each to its handler.
//!
//! Nothing here waits: the reply travels with the call, and the thread that completes the call sends it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use fuser::{
    Errno, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo, IoctlFlags, KernelConfig,
    LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, Whence, WriteFlags, XattrFlags,
};
use polyfs_page_cache::Event;
use polyfs_schema::attr::{FileKind, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::vfs::{Call, CopySource, Reply, SeekWhat};

use crate::context::Context;
use crate::events::script;
use crate::handlers::allocate::Allocation;
use crate::handlers::copy::RangeCopy;
use crate::handlers::export::HandleLookup;
use crate::handlers::writes::Write;
use crate::handlers::{
    attributes, directories, ioctls, lookup, names, opens, reads, replays, snapshots, xattrs,
};
use crate::notify::barrier::Barrier;
use crate::process::caller::Caller;
use crate::process::privileges;
use crate::protocol::capabilities;
use crate::protocol::convert::{self, handle, new_inode, owner};
use crate::protocol::errno::{errno, failure};
use crate::readers::Readers;

/// One FUSE session of a mount.
pub(crate) struct Adapter {
    pub(crate) cx: Arc<Context>,
    pub(crate) readers: Arc<Readers>,
}

impl Adapter {
    pub(crate) fn new(cx: &Arc<Context>) -> Self {
        Self {
            cx: Arc::clone(cx),
            readers: Arc::default(),
        }
    }

    /// An unlock shows that its thread's append has returned, so the lease can follow the lock at once.
    fn note_locking(&self, request: &Request, ino: INodeNo) {
        let event = Event::Locking(Caller::from(request).through(None));
        self.cx.pages.handle(self.cx.numbers.ino(ino), event);
    }
}

impl Filesystem for Adapter {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let is_inherited = self.readers.negotiate(config);
        let features = capabilities::negotiate(config, is_inherited);
        self.cx.set_features(features);
        Ok(())
    }

    fn destroy(&self) {
        self.cx.mount_sync.unmount(|| self.readers.end());
    }

    fn syncfs(&self, request: &Request, _root: INodeNo, reply: ReplyEmpty) {
        self.cx.mount_sync.syncfs(request, reply);
    }

    /// EAGAIN makes fuser repeat this until the request is answered. That covers an INTERRUPT that overtakes its request,
    /// and later signals, for which the kernel sends no second one.
    fn interrupt(&self, _request: &Request, interrupted: RequestId) -> Result<(), Errno> {
        self.cx.requests.interrupt(interrupted);
        Err(Errno::EAGAIN)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if self.cx.is_replay(request)
            && let Some(scripted) = self.cx.events.script.find(parent, name.as_bytes())
        {
            return replays::lookup(&self.cx, request.into(), scripted, reply);
        }
        if script::dummy_kind(parent).is_some() {
            return reply.error(Errno::ESTALE);
        }
        if name.len() > NAME_BYTES_MAX {
            return reply.error(Errno::ENAMETOOLONG);
        }
        if snapshots::contains(parent) {
            return snapshots::lookup(&self.cx, request.into(), parent, name, reply);
        }
        match name.as_bytes() {
            b"." => HandleLookup::new(&self.cx, request, reply).inode(parent),
            b".." => HandleLookup::new(&self.cx, request, reply).parent(parent),
            _ => lookup::lookup(&self.cx, request.into(), parent, name, reply),
        }
    }

    fn forget(&self, _request: &Request, ino: INodeNo, nlookup: u64) {
        if snapshots::contains(ino) {
            let files = self.cx.requests.open_files();
            files.forget_lookups(self.cx.numbers.ino(ino), nlookup);
        }
        if self.cx.placeholders.explains_forget(ino) {
            return;
        }
        self.cx.known.forgotten(ino);
        self.cx.events.forget(ino, nlookup);
        self.cx
            .pages
            .handle(self.cx.numbers.ino(ino), Event::Forgotten);
        self.cx.dentries.forgotten(ino);
    }

    fn getattr(&self, request: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let Some(reply) = replays::getattr(&self.cx, request, ino, reply) else {
            return;
        };
        if snapshots::contains(ino) {
            return snapshots::getattr(&self.cx, request.into(), ino, reply);
        }
        attributes::get(&self.cx, request.into(), ino, fh.map(handle), reply);
    }

    /// io_uring polls regular files. After this, the kernel treats them as always ready.
    fn poll(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _events: fuser::PollEvents,
        _notifier: Option<fuser::PollNotifier>,
        reply: fuser::ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    /// The kernel then uses GETATTR. fuser's default does the same, but logs a warning.
    fn statx(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _fh: Option<FileHandle>,
        _mask: fuser::StatxMask,
        reply: fuser::ReplyStatx,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        kill_suid_gid: bool,
        creator: Owner,
        labels: &[SecurityContext<'_>],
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
            labels,
            reply,
        );
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        if snapshots::contains(ino) {
            return reply.error(Errno::EROFS);
        }
        if self.cx.is_replay(request) {
            return replays::setattr(&self.cx, request.into(), ino, reply);
        }
        let set = SetAttr {
            mode: changes.mode.map(|it| it.bits()),
            uid: changes.uid,
            gid: changes.gid,
            atime: changes.atime.map(convert::set_time),
            mtime: changes.mtime.map(convert::set_time),
            clear_sgid: false,
        };
        let file = (self.cx.numbers.ino(ino), fh.map(handle));
        let caller = self.cx.writer(request, kill_suid_gid);
        attributes::set(&self.cx, caller, file, set, changes.size, reply);
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        let ino = self.cx.numbers.ino(ino);
        self.cx
            .call(request, Call::ReadLink { ino }, |outcome| match outcome {
                Ok(Reply::Data(bytes)) => reply.data(&bytes),
                other => reply.error(failure(other)),
            });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        creator: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        if self.cx.is_replay(request) {
            return replays::make(&self.cx, parent, name, FileKind::Regular, reply);
        }
        let new = NewInode {
            rdev,
            ..new_inode(creator, convert::kind(kind), mode.bits())
        };
        let caller = Caller::from(request).with_umask(umask);
        names::make(&self.cx, caller, parent, name, new, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        creator: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        if self.cx.is_replay(request) {
            return replays::make(&self.cx, parent, name, FileKind::Directory, reply);
        }
        let caller = Caller::from(request).with_umask(umask);
        names::make(
            &self.cx,
            caller,
            parent,
            name,
            new_inode(creator, FileKind::Directory, mode.bits()),
            reply,
        );
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if self.cx.is_replay(request) {
            return replays::remove(&self.cx, parent, name, reply);
        }
        let (dir, name) = (self.cx.numbers.ino(parent), name.as_bytes().to_vec());
        self.cx.empty(request, Call::Unlink { dir, name }, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if self.cx.is_replay(request) {
            return replays::remove(&self.cx, parent, name, reply);
        }
        names::remove_dir(&self.cx, request, (parent, name.to_owned()), reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        creator: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let target = Bytes::copy_from_slice(target.as_os_str().as_bytes());
        let new = NewInode {
            target,
            ..new_inode(creator, FileKind::Symlink, 0o777)
        };
        names::make(&self.cx, request.into(), parent, link_name, new, reply);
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
        if self.cx.is_replay(request) {
            return replays::rename(&self.cx, (parent, name), (newparent, newname), reply);
        }
        let Some(mode) = convert::rename_mode(flags, creator) else {
            return reply.error(Errno::EINVAL);
        };
        let (from, to) = ((parent, name.to_owned()), (newparent, newname.to_owned()));
        names::rename(&self.cx, request, from, to, mode, reply);
    }

    fn link(
        &self,
        request: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        self.cx.events.told.forget(ino);
        let (ino, to_dir) = (self.cx.numbers.ino(ino), self.cx.numbers.ino(newparent));
        names::link(
            &self.cx,
            request.into(),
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
        if snapshots::contains(ino) {
            return snapshots::open(&self.cx, request.into(), ino, flags.0, reply);
        }
        if self.cx.is_replay(request) {
            return replays::open(reply);
        }
        let ino = self.cx.numbers.ino(ino);
        opens::open(&self.cx, request, ino, flags.0, kill_suid_gid, reply);
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        kill_suid_gid: bool,
        creator: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let caller = self.cx.writer(request, kill_suid_gid).with_umask(umask);
        let new = new_inode(creator, FileKind::Regular, mode.bits());
        let (entry, flags) = (
            (self.cx.numbers.ino(parent), name),
            convert::open_flags(flags.0),
        );
        opens::create(&self.cx, caller, entry, new, flags, reply);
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
        if snapshots::contains(ino) {
            return snapshots::read(&self.cx, request.into(), ino, (offset, size), reply);
        }
        let (caller, file) = (request.into(), (self.cx.numbers.ino(ino), handle(fh)));
        // Only a direct read names a lock owner.
        let is_direct = lock_owner.is_some();
        reads::read(&self.cx, caller, file, (offset, size), is_direct, reply);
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
                false => self.cx.writer(
                    request,
                    write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
                ),
            },
            cx: Arc::clone(&self.cx),
            ino: self.cx.numbers.ino(ino),
            handle: handle(fh),
            offset,
            data: Bytes::copy_from_slice(data),
            origin: write_flags,
            flags: convert::open_flags(flags.0),
            syncs_times: convert::syncs_times(flags.0),
            reply,
        };
        write.start();
    }

    fn ioctl(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        ioctls::ioctl(&self.cx, request, (ino, fh), cmd, reply);
    }

    fn flush(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        if fh == script::HANDLE {
            return reply.ok();
        }
        self.cx.known.named(ino);
        self.cx.locks.flushed((ino, fh), lock_owner);
        let ino = self.cx.numbers.ino(ino);
        self.cx.empty(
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
        if snapshots::contains(ino) || fh == script::HANDLE {
            return reply.ok();
        }
        self.cx
            .pages
            .handle(self.cx.numbers.ino(ino), Event::Released(handle(fh)));
        self.cx
            .locks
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
        let ino = self.cx.numbers.ino(ino);
        self.cx.pages.handle(ino, Event::Synced);
        self.cx.empty(
            request,
            Call::Sync {
                ino,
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
        if self.cx.pages.barrier.is_opener(request.pid()) {
            return self.cx.pages.barrier.open(reply);
        }
        if snapshots::contains(ino) {
            return snapshots::open(&self.cx, request.into(), ino, flags.0, reply);
        }
        opens::open_dir(&self.cx, request, self.cx.numbers.ino(ino), flags.0, reply);
    }

    fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        if snapshots::contains(ino) {
            return snapshots::list(&self.cx, request.into(), ino, offset, reply);
        }
        directories::read(&self.cx, request, ino, fh, offset, reply);
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        if snapshots::contains(ino) {
            return snapshots::list_plus(&self.cx, request.into(), ino, offset, reply);
        }
        directories::read_plus(&self.cx, request, ino, fh, offset, reply);
    }

    fn releasedir(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        if Barrier::owns(fh) {
            return self.cx.pages.barrier.release(fh, reply);
        }
        if snapshots::contains(ino) {
            return reply.ok();
        }
        self.cx.listings.closed(fh);
        let dir = self.cx.numbers.ino(ino);
        self.cx.dirs.listings.table.lock().close(dir, handle(fh));
        self.cx
            .empty(request, Call::ReleaseDir { handle: handle(fh) }, reply);
    }

    fn statfs(&self, request: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        let Some(reply) = self.readers.park_if_requested(request.pid(), reply) else {
            return;
        };
        crate::handlers::space::statfs(&self.cx, request.into(), reply);
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        xattrs::set(&self.cx, request, ino, name, value, flags.bits(), reply);
    }

    fn getxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        xattrs::get(&self.cx, request, ino, name, size, reply);
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ino = self.cx.numbers.ino(ino);
        xattrs::read(&self.cx, request, Call::ListXattr { ino }, size, reply);
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        xattrs::remove(&self.cx, request, ino, name, reply);
    }

    fn getlk(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        let lock = (start, end, typ, 0);
        self.cx
            .locks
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
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let lock = (start, end, typ, pid);
        self.note_locking(request, ino);
        self.cx
            .locks
            .set(request.into(), (ino, fh), lock_owner, lock, sleep, reply);
    }

    fn flock(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.note_locking(request, ino);
        self.cx
            .locks
            .flock(request.into(), (ino, fh), owner, (typ, pid), sleep, reply);
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let Some(mode) = convert::allocate_mode(mode.bits()) else {
            return reply.error(errno(FsError::Unsupported));
        };
        let caller = Caller::from(request);
        let allocation = Allocation {
            cx: Arc::clone(&self.cx),
            caller: caller.keeping_set_id(privileges::is_privileged(caller)),
            ino: self.cx.numbers.ino(ino),
            handle: handle(fh),
            offset,
            len: length,
            mode,
            reply,
        };
        allocation.start();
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
        reply: ReplyCopyFileRange,
    ) {
        if snapshots::contains(ino_in) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let source = CopySource {
            ino: self.cx.numbers.ino(ino_in),
            handle: handle(fh_in),
            offset: offset_in,
        };
        let copy = RangeCopy {
            caller: request.into(),
            source,
            ino: self.cx.numbers.ino(ino_out),
            handle: handle(fh_out),
            offset,
            len,
        };
        copy.start(&self.cx, reply);
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let what = match whence {
            Whence::Data => SeekWhat::Data,
            Whence::Hole => SeekWhat::Hole,
        };
        let ino = self.cx.numbers.ino(ino);
        let call = Call::Seek {
            ino,
            handle: handle(fh),
            offset,
            what,
        };
        self.cx.call(request, call, move |outcome| match outcome {
            Ok(Reply::Offset(found)) => reply.offset(found),
            other => reply.error(failure(other)),
        });
    }
}
