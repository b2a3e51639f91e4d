//! Syncing a whole mount, for sync(2), syncfs(2), umount(2) and `polyfs sync` (docs/design/caching.md#sync-syncfs-and-umount).
//!
//! The kernel does not pass these calls to every mount, so `polyfs sync` sends an ioctl, and `sync -f` is detected at its open.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, PipeWriter, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fuser::{ReplyEmpty, ReplyIoctl, Request};
use parking_lot::Mutex;
use polyfs_client::port::{WRITE_BACK, WRITE_BACK_RECEIVED};
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, Outcome};
use thiserror::Error;

use crate::caches::page_cache::PageCache;
use crate::calls::requests::Requests;
use crate::mount::table::polyfs_around;
use crate::process::caller::Caller;
use crate::process::signals;
use crate::protocol::capabilities::sync_method_is;
use crate::protocol::errno::errno;
use crate::trace::call::Operation;
use crate::trace::cause::Cause;

/// `_IO(0xD7, 1)`. Returns 0, or 1 if writes were lost.
pub(crate) const IOCTL_SYNC: u16 = 0xD701;
/// `_IO(0xD7, 2)`. Waits like [`IOCTL_SYNC`], but reports no loss.
pub(crate) const IOCTL_WRITE_BACK: u16 = 0xD702;
/// sync(2) and umount(2) hold up the whole host, so they wait no longer than this.
pub(crate) const HOST_SYNC_LIMIT: Duration = Duration::from_secs(30);
/// Even a mount that has long been stuck gets this time, in case its outage has just ended.
const HOST_SYNC_MIN: Duration = Duration::from_secs(2);
/// Bounds [`FailedOpens`], since an open is not always retried.
const FAILED_OPENS_MAX: usize = 256;

/// Why [`sync`] failed.
#[derive(Debug, Error)]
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

pub(crate) fn log_give_up() {
    tracing::error!(
        "a sync of this host gave up after {HOST_SYNC_LIMIT:?}; writes are still buffered, and are lost if the host stops. Run `polyfs status` for the cause"
    );
}

/// The mount's side.
#[derive(Clone)]
pub(crate) struct MountSync {
    client: ClientHandle,
    requests: Arc<Requests>,
    pages: Arc<PageCache>,
    /// The client's count of losses when the last ioctl returned.
    pub(crate) reported: Arc<AtomicU64>,
    /// The same for syncfs(2), which leaves a loss for the ioctl to report too.
    reported_to_syncfs: Arc<AtomicU64>,
    /// The calls of sync(2) that have given up, and whose write-back goes on.
    overdue: Arc<AtomicUsize>,
    /// Whether umount(2) waits for the reply to DESTROY, and is called by another process.
    delays_unmount: Arc<AtomicBool>,
    failed_opens: Arc<Mutex<FailedOpens>>,
}

impl MountSync {
    pub(crate) fn new(
        client: ClientHandle,
        requests: Arc<Requests>,
        pages: Arc<PageCache>,
    ) -> Self {
        Self {
            client,
            requests,
            pages,
            reported: Arc::default(),
            reported_to_syncfs: Arc::default(),
            overdue: Arc::default(),
            delays_unmount: Arc::default(),
            failed_opens: Arc::default(),
        }
    }

    /// SYNCFS. syncfs(2) waits like fsync(2). Any other caller may be sync(2), which ignores errors, and so consumes none.
    /// The kernel has waited for the replies to its write-backs (`fuse_sync_fs_writes`).
    pub(crate) fn syncfs(&self, request: &Request, reply: ReplyEmpty) {
        if sync_method_is("page") {
            return reply.error(fuser::Errno::ENOSYS);
        }
        let (this, before) = (self.clone(), self.reported_losses());
        let is_syncfs = signals::waits_in(request.pid(), &[libc::SYS_syncfs]);
        let losses = self.client.write_losses();
        let done = move |outcome: Outcome| {
            let has_loss = match is_syncfs {
                true => this.report_losses() > before,
                false => this.client.write_losses() > losses,
            };
            match outcome {
                Ok(_) if has_loss => reply.error(fuser::Errno::EIO),
                Ok(_) => reply.ok(),
                Err(error) => reply.error(errno(error)),
            }
        };
        match is_syncfs {
            true => self
                .requests
                .call(request.into(), WRITE_BACK_RECEIVED, done),
            false => self.write_back_for_host(request.into(), done),
        }
    }

    fn reported_losses(&self) -> u64 {
        let reported = self.reported.load(Ordering::Relaxed);
        reported.max(self.reported_to_syncfs.load(Ordering::Relaxed))
    }

    /// Returns the count of losses, which syncfs(2) then does not report again.
    fn report_losses(&self) -> u64 {
        let losses = self.client.write_losses();
        self.reported_to_syncfs.fetch_max(losses, Ordering::Relaxed);
        losses
    }

    /// A host syncs and unmounts one filesystem after another. In an outage, their limits therefore run from its start.
    fn host_limit(&self) -> Duration {
        let left = HOST_SYNC_LIMIT.saturating_sub(self.client.write_back_stall());
        left.max(HOST_SYNC_MIN)
    }

    /// Fails at [`Self::host_limit`], and at once while an earlier call is overdue. That call goes on, so status shows it as stuck.
    fn write_back_for_host(&self, caller: Caller, done: impl FnOnce(Outcome) + Send + 'static) {
        if self.overdue.load(Ordering::Relaxed) > 0 {
            return done(Err(FsError::Io));
        }
        let waiter = Arc::new(Mutex::new(Some(done)));
        let (overdue, late) = (Arc::clone(&self.overdue), Arc::downgrade(&waiter));
        let give_up = move || {
            let count = |_: &_| _ = overdue.fetch_add(1, Ordering::Relaxed);
            if let Some(done) = late
                .upgrade()
                .and_then(|it| it.lock().take().inspect(count))
            {
                log_give_up();
                done(Err(FsError::Io));
            }
        };
        self.client.after(self.host_limit(), Box::new(give_up));
        let overdue = Arc::clone(&self.overdue);
        self.requests
            .call(caller, WRITE_BACK_RECEIVED, move |outcome| {
                let done = waiter.lock().take();
                match done {
                    Some(done) => done(outcome),
                    None => _ = overdue.fetch_sub(1, Ordering::Relaxed),
                }
            });
    }

    /// A write of the loop device's page. Responds with one byte: whether all is saved. The kernel's flusher writes the
    /// page every 5 s, so this must leave the page cache alone.
    pub(crate) fn for_device(&self, mut response: PipeWriter) {
        let (this, before) = (self.clone(), self.reported_losses());
        let done = move |outcome: Outcome| {
            let is_saved = this.report_losses() == before && outcome.is_ok();
            let _ = response.write_all(&[is_saved.into()]);
        };
        let client = self.client.clone();
        self.pages.after_write_backs(move |are_received| {
            let call = match are_received {
                true => WRITE_BACK_RECEIVED,
                false => WRITE_BACK,
            };
            client.call(call, Box::new(done));
        });
    }

    pub(crate) fn set_delays_unmount(&self, delays: bool) {
        self.delays_unmount.store(delays, Ordering::Relaxed);
    }

    /// DESTROY. Starts the mount's shutdown with `end`, and blocks while the writes are saved.
    pub(crate) fn unmount(&self, end: impl FnOnce()) {
        if !self.delays_unmount.load(Ordering::Relaxed) {
            return end();
        }
        let ((sender, saved), limit) = (mpsc::channel::<()>(), self.host_limit());
        self.client
            .call(WRITE_BACK, Box::new(move |_| drop(sender)));
        end();
        if saved.recv_timeout(limit) == Err(mpsc::RecvTimeoutError::Timeout) {
            log_give_up();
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
        let (caller, before, this) = (request.into(), client.write_losses(), self.clone());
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
                this.report_losses();
                failed_opens.lock().record(tid, error);
                done(Err(error));
            });
    }
}

/// Whether an open comes from `sync -f`. Where the kernel does not pass syncfs(2) on, the mount can delay only that open.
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
