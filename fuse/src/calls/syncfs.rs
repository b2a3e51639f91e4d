//! Syncing a whole mount. The kernel does not forward syncfs(2) to FUSE, so `polyfs sync` sends an ioctl instead.
//!
//! Owns both ends of the ioctls, and the detection of `sync -f`.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fuser::{ReplyIoctl, Request};
use parking_lot::Mutex;
use polyfs_client::port::WRITE_BACK;
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, Outcome};
use thiserror::Error;

use crate::calls::requests::Requests;
use crate::mount::table::polyfs_around;
use crate::protocol::errno::errno;
use crate::trace::call::Operation;
use crate::trace::cause::Cause;

/// `_IO(0xD7, 1)`. Returns 0, or 1 if writes were lost.
pub(crate) const IOCTL_SYNC: u16 = 0xD701;
/// `_IO(0xD7, 2)`. Waits like [`IOCTL_SYNC`], but reports no loss.
pub(crate) const IOCTL_WRITE_BACK: u16 = 0xD702;
/// Bounds [`FailedOpens`], since an open is not always retried.
const FAILED_OPENS_MAX: usize = 256;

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
pub fn sync(path: &Path) -> Result<(), SyncError> {
    send_ioctl(path, IOCTL_SYNC)
}

/// Waits like [`sync`], but leaves the report of lost writes to the next [`sync`]. It is for a caller that is not the writer.
///
/// # Errors
/// If `path` is not on PolyFS, or write-back times out. A mount of an older release also reports its losses.
pub fn write_back(path: &Path) -> Result<(), SyncError> {
    match send_ioctl(path, IOCTL_WRITE_BACK) {
        Err(SyncError::Unsupported) => sync(path),
        result => result,
    }
}

#[expect(unsafe_code, reason = "ioctl(2) has no safe wrapper in std")]
fn send_ioctl(path: &Path, command: u16) -> Result<(), SyncError> {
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
    match unsafe { libc::ioctl(root.as_raw_fd(), command.into(), 0) } {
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

/// The threads of `sync -f` whose open has failed. GNU sync retries for writing, and ignores the first error if that succeeds.
#[derive(Default)]
struct FailedOpens(VecDeque<(u32, FsError)>);

impl FailedOpens {
    fn record(&mut self, tid: u32, error: FsError) {
        if self.0.len() >= FAILED_OPENS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((tid, error));
    }

    /// The error to repeat, if this open is the retry. Any open ends the thread's record.
    fn take(&mut self, tid: u32, call: &Call) -> Option<FsError> {
        let index = self.0.iter().position(|(failed, _)| *failed == tid)?;
        let (_, error) = self.0.remove(index)?;
        matches!(call, Call::Open { flags, .. } if flags.write).then_some(error)
    }
}

/// The mount's side.
pub(crate) struct MountSync {
    client: ClientHandle,
    requests: Arc<Requests>,
    /// The client's count of losses when the last ioctl returned.
    pub(crate) reported: Arc<AtomicU64>,
    failed_opens: Arc<Mutex<FailedOpens>>,
}

impl MountSync {
    pub(crate) fn new(client: ClientHandle, requests: Arc<Requests>) -> Self {
        Self {
            client,
            requests,
            reported: Arc::default(),
            failed_opens: Arc::default(),
        }
    }

    /// A loss is reported by the next sync and by all that overlap it. The next fsync still reports it too.
    pub(crate) fn ioctl(&self, request: &Request, reply: ReplyIoctl) {
        let (client, reported) = (self.client.clone(), Arc::clone(&self.reported));
        let before = reported.load(Ordering::Relaxed);
        self.requests
            .call(request.into(), WRITE_BACK, move |outcome| {
                let losses = client.write_losses();
                // A loss takes precedence over a timeout, because retrying would not undo it.
                if let Err(error) = outcome
                    && losses == before
                {
                    return reply.error(errno(error));
                }
                reported.fetch_max(losses, Ordering::Relaxed);
                reply.ioctl(i32::from(losses > before), &[]);
            });
    }

    /// Serves [`IOCTL_WRITE_BACK`].
    pub(crate) fn write_back(&self, request: &Request, reply: ReplyIoctl) {
        self.requests
            .call(request.into(), WRITE_BACK, move |outcome| match outcome {
                Ok(_) => reply.ioctl(0, &[]),
                Err(error) => reply.error(errno(error)),
            });
    }

    /// Syncs the mount, then makes `call`. Fails if writes are lost meanwhile.
    pub(crate) fn before(
        &self,
        request: &Request,
        call: Call,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let (tid, failed_opens) = (request.pid(), Arc::clone(&self.failed_opens));
        let repeated = failed_opens.lock().take(tid, &call);
        if let Some(error) = repeated {
            return done(Err(error));
        }
        let (client, requests) = (self.client.clone(), Arc::clone(&self.requests));
        let (caller, before) = (request.into(), client.write_losses());
        self.requests
            .call(caller, Call::SYNC_MOUNT, move |outcome| {
                let error = match outcome {
                    Ok(_) if client.write_losses() > before => {
                        let sync = Operation::of(&Call::SYNC_MOUNT);
                        requests.tracer.refuse(tid, sync, Cause::LostDuringSync)
                    }
                    Ok(_) => return requests.call(caller, call, done),
                    Err(error) => error,
                };
                failed_opens.lock().record(tid, error);
                done(Err(error));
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

#[cfg(test)]
mod tests {
    use polyfs_schema::place::Ino;
    use polyfs_schema::vfs::OpenFlags;

    use super::*;

    fn open(write: bool) -> Call {
        let flags = OpenFlags {
            read: !write,
            write,
            ..OpenFlags::default()
        };
        Call::Open { ino: Ino(2), flags }
    }

    #[test]
    fn only_the_retry_of_a_failed_open_fails_again() {
        let mut failed = FailedOpens::default();
        failed.record(7, FsError::NoSpace);
        assert_eq!(failed.take(8, &open(true)), None);
        assert_eq!(failed.take(7, &open(true)), Some(FsError::NoSpace));
        assert_eq!(failed.take(7, &open(true)), None);
        failed.record(7, FsError::Io);
        assert_eq!(failed.take(7, &open(false)), None, "the next argument");
        assert_eq!(failed.take(7, &open(true)), None);
    }
}
