//! The descriptors that keep a mount alive, and what a keeper can do with them while it has no worker.

use std::cell::LazyCell;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use polyfs_client::DEFERRED_QUEUE;
use polyfs_driver::{ClientHandle, CrashJournal as _, ImportError};
use polyfs_schema::ids::SessionId;

use super::wire;
use crate::calls::syncfs::{HOST_SYNC_LIMIT, log_give_up};
use crate::mount::abort_on_exit::AbortOnExit;
use crate::mount::mountpoint::{self, MountError};
use crate::mount::table::is_block_device;
use crate::saved::journal::Journal;
use crate::saved::open_files::OpenFiles;
use crate::saved::record::MountInfo;

/// A read needs room for the largest request that fuser can negotiate. Only the pages that are used take memory.
const REQUEST_BYTES_MAX: usize = (16 << 20) + 4096;
/// Bounds one call of [`Connection::fail_requests`].
const FAILURES_MAX: usize = 1024;
/// Bounds the requests that one call of [`Connection::release_host`] looks at.
const INSPECTED_MAX: usize = 1 << 16;
/// The kernel can queue requests again from this version of the protocol (Linux 6.9).
const RESEND_MINOR: u32 = 40;

/// A FUSE connection and its journal. While any process holds it, requests wait for a worker.
#[derive(Debug)]
pub struct Connection {
    pub(super) info: MountInfo,
    /// No request is read from this descriptor.
    pub(super) device: OwnedFd,
    pub(super) journal: File,
}

impl Connection {
    /// Reassembles the [`Self::info`] and [`Self::descriptors`] that another process has sent.
    #[must_use]
    pub fn from_parts(info: MountInfo, [device, journal]: [OwnedFd; 2]) -> Self {
        Self {
            info,
            device,
            journal: journal.into(),
        }
    }

    /// The mount's fixed properties.
    #[must_use]
    pub const fn info(&self) -> &MountInfo {
        &self.info
    }

    /// See [`Self::from_parts`].
    #[must_use]
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.device.as_fd(), self.journal.as_fd()]
    }

    /// Aborts the connection when this process ends, even if a thread of a dead worker still holds it.
    pub fn abort_on_exit(&self) {
        std::mem::forget(self.info.device().and_then(AbortOnExit::start));
    }

    /// Whether the filesystem was unmounted or the connection aborted.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        poll(
            &mut [PollFd::new(self.device.as_fd(), PollFlags::empty())],
            PollTimeout::ZERO,
        ) == Ok(1)
    }

    /// The number of files that a dead worker left with unsaved writes.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub fn unsaved_files(&self) -> io::Result<usize> {
        let journal = Journal::load(&self.journal)?;
        Ok(journal.unsaved().len().max(journal.has_queue().into()))
    }

    /// Whether a dead worker left deferred changes for [`Self::rescue`].
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub fn has_deferred_changes(&self) -> io::Result<bool> {
        Ok(Journal::load(&self.journal)?.has_queue())
    }

    /// Commits a dead worker's deferred changes, or records their files as unsaved. It blocks as long as that takes. `start`
    /// creates the client from the journal's records.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub fn rescue(
        &self,
        start: impl FnOnce(&[Vec<u8>]) -> Result<ClientHandle, ImportError>,
    ) -> io::Result<()> {
        let files = Arc::new(OpenFiles::load(&self.journal, 0)?);
        let records = files.with_journal(|it| it.queue_records())?;
        match start(&records) {
            Ok(client) => {
                let (done, finished) = mpsc::channel::<()>();
                client.use_journal(Arc::clone(&files) as _);
                client.resume();
                client.unmount(Box::new(|| drop(done)));
                let _ = finished.recv();
            }
            Err(error) => {
                tracing::error!(%error, "deferred changes were lost in a worker crash");
                files.set_unsaved(DEFERRED_QUEUE, true);
            }
        }
        files.with_journal(Journal::clear_queue);
        Ok(())
    }

    /// Whether a dead worker had lost writes, and the master had yet to record that.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub fn has_unreported_loss(&self) -> io::Result<bool> {
        Ok(Journal::load(&self.journal)?.has_unreported_loss())
    }

    /// A dead worker's latest session, which proves the mount's writer epoch. `None` if its release did not record that.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub fn latest_session(&self) -> io::Result<Option<SessionId>> {
        Ok(Journal::load(&self.journal)?.session())
    }

    /// Replies EIO to the queued requests.
    ///
    /// # Errors
    /// If /dev/fuse cannot be opened.
    pub fn fail_requests(&self) -> io::Result<()> {
        let mut queue = self.open_queue(libc::O_NONBLOCK)?;
        let mut buffer = vec![0; REQUEST_BYTES_MAX];
        let kept: LazyCell<_> = LazyCell::new(crate::mount::users::names_above_nested_mounts);
        for _ in 0..FAILURES_MAX {
            let Ok(len) = queue.read(&mut buffer) else {
                break;
            };
            if let Some(reply) = wire::failure(&buffer[..len], &kept) {
                tracing::warn!(
                    cause = "no-worker",
                    "call failed with EIO: the mount's worker crashed, and no other has started yet"
                );
                // If this fails, closing the queue ends the request.
                let _ = queue.write_all(&reply);
            }
        }
        Ok(())
    }

    /// Ends the syncs and the unmount that wait for a worker, since they hold up the whole host. Other requests stay queued.
    /// No worker may be serving, and there has been none for `waited`.
    ///
    /// # Errors
    /// If /dev/fuse cannot be opened.
    pub fn release_host(&self, waited: Duration) -> io::Result<()> {
        let protocol = self.info.protocol;
        if !self.is_on_block_device()
            && protocol.capabilities & fuser::InitFlags::FUSE_HAS_SYNCFS.bits() == 0
        {
            return Ok(());
        }
        let is_overdue = waited >= HOST_SYNC_LIMIT;
        let is_detached = mountpoint::mounted_device(self.info.path()) != self.info.device;
        if protocol.minor < RESEND_MINOR {
            // Such a kernel sends no SYNCFS, and no DESTROY while the mount is attached.
            return match is_overdue && is_detached {
                true => self.fail_requests(),
                false => Ok(()),
            };
        }
        if !is_overdue && !is_detached {
            return Ok(());
        }
        let mut queue = self.open_queue(libc::O_NONBLOCK)?;
        let mut buffer = vec![0; REQUEST_BYTES_MAX];
        for _ in 0..INSPECTED_MAX {
            let Ok(len) = queue.read(&mut buffer) else {
                break;
            };
            match wire::opcode(&buffer[..len]) {
                Some(wire::SYNCFS) if is_overdue => log_give_up(),
                Some(wire::DESTROY) => {}
                _ => continue,
            }
            let kept: LazyCell<_> = LazyCell::new(crate::mount::users::names_above_nested_mounts);
            let _ = queue.write_all(&wire::failure(&buffer[..len], &kept).unwrap_or_default());
        }
        // It fails only if the connection has ended.
        let _ = queue.write(&wire::resend());
        Ok(())
    }

    fn is_on_block_device(&self) -> bool {
        self.info.device().is_some_and(is_block_device)
    }

    /// Detaches the mount, unless something else is at its path by now.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn detach(&self) -> Result<(), MountError> {
        let path = self.info.path();
        if self.has_ended() || mountpoint::mounted_device(path) != self.info.device {
            return Ok(());
        }
        match self.is_on_block_device() {
            true => mountpoint::abort_and_detach(path),
            false => mountpoint::release(path, true),
        }
    }

    /// A descriptor to read requests from. When it is closed, those without a reply fail with ECONNABORTED.
    /// A duplicate is no substitute for a clone: the keeper would hold it open, and a crashed worker's requests would hang.
    #[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper")]
    pub(super) fn open_queue(&self, flags: i32) -> io::Result<File> {
        let queue = File::options()
            .read(true)
            .write(true)
            .custom_flags(flags)
            .open("/dev/fuse")?;
        let mut source = self.device.as_raw_fd().cast_unsigned();
        let fuse_dev_ioc_clone = nix::request_code_read!(229, 0, size_of::<u32>());
        // SAFETY: the argument points to a u32 that outlives the call.
        nix::Error::result(unsafe {
            libc::ioctl(queue.as_raw_fd(), fuse_dev_ioc_clone, &raw mut source)
        })
        .map_err(|errno| clone_failed(&errno.into()))?;
        Ok(queue)
    }
}

fn clone_failed(error: &io::Error) -> io::Error {
    let message = format!(
        "the ioctl FUSE_DEV_IOC_CLONE failed: {error}. `polyfs mount` needs it, and an emulator or sandbox may lack it; run the command outside of those"
    );
    io::Error::new(error.kind(), message)
}
