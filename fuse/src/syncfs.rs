//! Syncing a whole mount. The kernel does not forward syncfs(2) to FUSE, so `polyfs sync` sends an ioctl instead.
//!
//! Owns both ends of that ioctl, and the detection of `sync -f`.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fuser::{ReplyIoctl, Request};
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, Outcome};
use thiserror::Error;

use crate::errno::errno;
use crate::mount_table::polyfs_around;
use crate::requests::Requests;

/// `_IO(0xD7, 1)`. Returns 0, or 1 if writes were lost.
pub(crate) const IOCTL_SYNC: u16 = 0xD701;

/// Why [`sync`] failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SyncError {
    /// The path cannot be opened.
    #[error(transparent)]
    Open(#[from] io::Error),
    /// The path is on another filesystem.
    #[error("it is not on a PolyFS mount")]
    NotPolyfs,
    /// The mount does not know the ioctl.
    #[error("the mount runs an older polyfs without this command; remount it with this version")]
    Unsupported,
    /// Write-back did not complete.
    #[error(
        "not all writes could be saved: {0}; run `polyfs status` for the cause, then try again"
    )]
    Unsaved(io::Error),
    /// The mount has discarded writes.
    #[error("some writes since the last sync were lost; the mount's log names the files")]
    Lost,
}

/// Waits until everything written so far through the mount that contains `path` is durable.
///
/// # Errors
/// If `path` is not on PolyFS, write-back times out, or writes were lost since the previous sync.
#[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper in std")]
pub fn sync(path: &Path) -> Result<(), SyncError> {
    // During an outage, already the lookup of the mount point times out.
    let classify = |error: io::Error| match error.raw_os_error() {
        Some(libc::EIO) => SyncError::Unsaved(error),
        _ => error.into(),
    };
    let root =
        polyfs_around(&path.canonicalize().map_err(classify)?).ok_or(SyncError::NotPolyfs)?;
    let root = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(root)
        .map_err(classify)?;
    // SAFETY: the descriptor is open, and this request has no argument.
    match unsafe { libc::ioctl(root.as_raw_fd(), IOCTL_SYNC.into(), 0) } {
        0 => Ok(()),
        1.. => Err(SyncError::Lost),
        _ => {
            let error = io::Error::last_os_error();
            Err(match error.raw_os_error() {
                Some(libc::ENOTTY | libc::ENOSYS) => SyncError::Unsupported,
                _ => SyncError::Unsaved(error),
            })
        }
    }
}

/// The mount's side.
pub(crate) struct MountSync {
    client: ClientHandle,
    requests: Arc<Requests>,
    /// The client's count of losses when the last ioctl returned.
    pub(crate) reported: Arc<AtomicU64>,
}

impl MountSync {
    pub(crate) fn new(client: ClientHandle, requests: Arc<Requests>) -> Self {
        Self {
            client,
            requests,
            reported: Arc::default(),
        }
    }

    /// A loss is reported by the next sync and by all that overlap it.
    pub(crate) fn ioctl(&self, request: &Request, reply: ReplyIoctl) {
        let (client, reported) = (self.client.clone(), Arc::clone(&self.reported));
        let before = reported.load(Ordering::Relaxed);
        self.requests
            .call(request.into(), Call::SYNC_MOUNT, move |outcome| {
                let losses = client.write_losses();
                // A discarded queue also fails the call, but retrying would not save it.
                if let Err(error) = outcome
                    && losses == before
                {
                    return reply.error(errno(error));
                }
                reported.fetch_max(losses, Ordering::Relaxed);
                reply.ioctl(i32::from(losses > before), &[]);
            });
    }

    /// Syncs the mount, then makes `call`. Fails if writes are lost meanwhile.
    pub(crate) fn before(
        &self,
        request: &Request,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let (client, requests) = (self.client.clone(), Arc::clone(&self.requests));
        let (caller, before) = (request.into(), client.write_losses());
        self.requests
            .call(caller, Call::SYNC_MOUNT, move |outcome| match outcome {
                Ok(_) if client.write_losses() > before => done(Err(FsError::Io)),
                Ok(_) => requests.call(caller, call, done),
                Err(_) => done(outcome),
            });
    }
}

/// Whether an open comes from `sync -f`. That open is the only request of the command that the mount can delay.
pub(crate) fn precedes_syncfs(tid: u32, open_flags: i32) -> bool {
    let read = |name| fs::read(format!("/proc/{tid}/{name}")).unwrap_or_default();
    open_flags & (libc::O_NONBLOCK | libc::O_DIRECTORY) == libc::O_NONBLOCK
        && read("comm") == b"sync\n"
        && read("cmdline")
            .split(|byte| *byte == 0)
            .any(|word| word == b"-f" || word.starts_with(b"--f"))
}
