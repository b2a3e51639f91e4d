//! Learns of syncs on a kernel that sends no SYNCFS.
//!
//! sync(2) and syncfs(2) write back a mount's block device. So its only page is kept dirty, and its backing file is the root
//! of a hidden FUSE filesystem, which replies to each write once the mount is synced.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read as _};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, mpsc};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, ReplyXattr, Request,
    Session, SessionACL, WriteFlags,
};
use nix::poll::{PollFd, PollFlags, poll};
use parking_lot::Mutex;

use super::loop_device;
use crate::calls::syncfs::{HOST_SYNC_LIMIT, log_give_up};
use crate::mount::{block, detached};
use crate::notify::notifier::{spawn_isolated, unshare_descriptors};

/// How often a waiting write checks whether the mount has ended.
const TICK_MILLIS: u16 = 100;
/// A worker drops a request if it crashes or is being upgraded. One of an older release drops them all.
const REQUESTS_MAX: usize = 3;

/// A write of the page, which waits for whether the mount is synced.
type PageWrite = mpsc::Sender<bool>;

/// The loop device, until the mount ends.
#[derive(Clone, Default)]
struct Page(Arc<Mutex<Option<Arc<File>>>>);

impl Page {
    fn dirty(&self) {
        let zeros = vec![0; page_bytes()];
        if let Some(device) = &*self.0.lock()
            && let Err(error) = device.write_all_at(&zeros, 0)
        {
            tracing::warn!(%error, "cannot write to the loop device; sync(2) and syncfs(2) will not wait for this mount");
        }
    }

    fn is_retired(&self) -> bool {
        self.0.lock().is_none()
    }
}

fn page_bytes() -> usize {
    usize::try_from(procfs::page_size()).expect("a page fits in memory")
}

/// Once this is dropped, the page stays clean and no write waits.
pub(super) struct DirtyPage(Page);

impl DirtyPage {
    /// Returns the loop device too.
    pub(super) fn attach(
        on_sync: impl Fn(PipeWriter) + Send + 'static,
    ) -> io::Result<(Arc<File>, Self)> {
        let (page, (sender, writes)) = (Page::default(), mpsc::channel::<PageWrite>());
        let mut relay = Relay {
            page: page.clone(),
            on_sync,
            overdue: None,
        };
        polyfs_threads::spawn("polyfs-sync", move || {
            for write in writes {
                let _ = write.send(relay.sync());
            }
        })?;
        let device = Arc::new(loop_device::attach(&backing_file(sender)?, true)?);
        *page.0.lock() = Some(Arc::clone(&device));
        Ok((device, Self(page)))
    }

    pub(super) fn dirty(&self) {
        self.0.dirty();
    }
}

impl Drop for DirtyPage {
    fn drop(&mut self) {
        // The last close writes the page, so it must not hold the lock.
        let device = self.0.0.lock().take();
        drop(device);
    }
}

/// Turns each write of the page into a sync of the mount.
struct Relay<F> {
    page: Page,
    on_sync: F,
    /// A request that has outlasted the limit. Until it ends, writes fail at once.
    overdue: Option<PipeReader>,
}

impl<F: Fn(PipeWriter)> Relay<F> {
    /// Returns false if writes are unsaved or lost.
    fn sync(&mut self) -> bool {
        // First, so that a sync that starts from now on causes another write.
        self.page.dirty();
        self.overdue.take_if(|pipe| is_readable(pipe, 0));
        if self.overdue.is_some() {
            return self.page.is_retired();
        }
        let mut ticks = 0..HOST_SYNC_LIMIT.as_millis() / u128::from(TICK_MILLIS);
        for _ in 0..REQUESTS_MAX {
            if self.page.is_retired() {
                break;
            }
            let Ok((mut response, request)) = io::pipe() else {
                return false;
            };
            (self.on_sync)(request);
            if !ticks.any(|_| is_readable(&response, TICK_MILLIS) || self.page.is_retired()) {
                log_give_up();
                self.overdue = Some(response);
                return false;
            }
            let mut is_saved = [0];
            if is_readable(&response, 0) && response.read_exact(&mut is_saved).is_ok() {
                return is_saved == [1];
            }
        }
        true
    }
}

fn is_readable(pipe: &PipeReader, wait_millis: u16) -> bool {
    poll(
        &mut [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)],
        wait_millis,
    ) == Ok(1)
}

/// Starts the hidden filesystem, which ends when the returned file is released.
///
/// Its threads have their own descriptors. If the process is killed, they close the connection while another thread's close
/// of the loop device waits for it.
fn backing_file(writes: mpsc::Sender<PageWrite>) -> io::Result<File> {
    let (sender, started) = mpsc::channel();
    spawn_isolated(None, move || {
        let start = || {
            unshare_descriptors()?;
            let namespace = block::hold_namespace()?;
            let (connection, root) = detached::fuse_file()?;
            let (thread, number) = (nix::unistd::gettid(), root.as_raw_fd());
            let path = format!("/proc/self/task/{thread}/fd/{number}");
            let root = Mutex::new(Some(root));
            let mut config = Config::default();
            // `losetup --list` asks for the attributes, also while a write waits.
            config.n_threads = Some(2);
            let file = BackingFile { root, writes };
            let session = Session::from_fd(file, connection.into(), SessionACL::All, config)?;
            io::Result::Ok((path, session, namespace))
        };
        match start() {
            Ok((path, session, _namespace)) => {
                let _ = sender.send(Ok(path));
                let _ = session.run();
            }
            Err(error) => drop(sender.send(Err(error))),
        }
    })?;
    let path = started.recv().map_err(io::Error::other)??;
    let file = File::options().read(true).write(true).open(path)?;
    // Older kernels give the loop device the cached size, which is 0 until the first stat.
    file.metadata()?;
    Ok(file)
}

/// One page of zeros.
struct BackingFile {
    /// Keeps the filesystem until its file is open.
    root: Mutex<Option<OwnedFd>>,
    writes: mpsc::Sender<PageWrite>,
}

impl Filesystem for BackingFile {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attr = FileAttr {
            ino,
            size: procfs::page_size(),
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 0,
            flags: 0,
        };
        reply.attr(&Duration::ZERO, &attr);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        self.root.lock().take();
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.data(&vec![0; page_bytes().min(size as usize)]);
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (write, synced) = mpsc::channel();
        let _ = self.writes.send(write);
        match (synced.recv(), u32::try_from(data.len())) {
            (Ok(true), Ok(length)) => reply.written(length),
            _ => reply.error(Errno::EIO),
        }
    }

    // The defaults of these three would log, which an isolated thread must not.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }
}
