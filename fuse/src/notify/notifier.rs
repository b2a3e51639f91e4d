//! Notifications that can block in the kernel.
//!
//! An invalidation waits uninterruptibly for the requests that have locked its pages. The kernel fails a dead worker's requests
//! only when its descriptor is closed, and a blocked thread would keep that open. So a worker notifies from threads whose
//! private descriptor table holds nothing but the keeper's descriptor, on which it reads no requests.

use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::ThreadId;
use std::time::Duration;

use fuser::INodeNo;
use nix::errno::Errno;
use parking_lot::Mutex;

use crate::process::proc_files;

const THREAD_NAME: &str = "polyfs-kernel";
const IDLE_THREADS_MAX: usize = 8;
const STALL_CHECK_INTERVAL: Duration = Duration::from_micros(150);
/// A thread is stalled if it sleeps in this many checks in a row.
const STALL_CHECKS: u32 = 2;
/// Where procfs does not show that, it is stalled after this time.
const STALL_LIMIT: Duration = Duration::from_millis(20);

type Job = Box<dyn FnOnce() + Send>;

/// A thread that exits when the last of these is dropped.
#[derive(Clone)]
struct Thread {
    id: ThreadId,
    jobs: mpsc::Sender<Job>,
}

/// The one descriptor that an isolated thread keeps. Both numbers stay open for the life of the process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Redirect {
    /// The keeper's descriptor.
    pub(crate) device: RawFd,
    /// The number that fuser writes to.
    pub(crate) session: RawFd,
}

/// Sends notifications and waits for them. Never call it from a request handler or under a lock.
#[derive(Clone)]
pub(crate) struct Notifier {
    kernel: fuser::Notifier,
    /// The descriptor that `kernel` writes to. It stays open for the life of the process.
    session: RawFd,
    /// `None` without a keeper.
    redirect: Option<Redirect>,
    idle_threads: Arc<Mutex<Vec<Thread>>>,
    running: Arc<AtomicUsize>,
}

impl Notifier {
    pub(crate) fn new(
        kernel: fuser::Notifier,
        session: RawFd,
        redirect: Option<Redirect>,
    ) -> io::Result<Self> {
        let this = Self {
            kernel,
            session,
            redirect,
            idle_threads: Arc::default(),
            running: Arc::default(),
        };
        // One thread exists even if the process later reaches its limit.
        this.idle_threads.lock().push(this.spawn()?);
        Ok(this)
    }

    pub(crate) fn inval_inode(&self, ino: INodeNo, offset: i64, len: i64) -> io::Result<()> {
        self.submit(move |kernel| kernel.inval_inode(ino, offset, len))
            .wait()
    }

    /// Unlike the other notifications, this waits for no request, and may be sent from anywhere.
    pub(crate) fn drop_attributes(&self, ino: INodeNo) {
        log_failure(ino, self.kernel.inval_inode(ino, -1, 0));
    }

    /// Whether the kernel has the inode in its cache. An empty STORE changes nothing, and waits for no request.
    pub(crate) fn has_inode(&self, ino: INodeNo) -> bool {
        store_unreadable(self.session, ino, 0, 0) != Err(Errno::ENOENT)
    }

    pub(crate) fn drop_name(&self, dir: INodeNo, name: OsString) {
        let sent = self.submit(move |kernel| kernel.inval_entry(dir, &name));
        log_failure(dir, sent.wait());
    }

    /// Writes dirty pages back and drops them.
    pub(crate) fn drop_pages(&self, ino: INodeNo, range: Range<u64>) {
        log_failure(ino, self.invalidate(ino, range).wait());
    }

    /// As [`Self::drop_pages`]. Calls `on_stall` if it has to wait for the page.
    pub(crate) fn drop_locked_page(&self, ino: INodeNo, page: Range<u64>, on_stall: impl FnOnce()) {
        let sent = self.invalidate(ino, page);
        let result = sent.wait_until_stalled().unwrap_or_else(|| {
            on_stall();
            sent.wait()
        });
        log_failure(ino, result);
    }

    fn invalidate(&self, ino: INodeNo, range: Range<u64>) -> Pending<()> {
        let offset = i64::try_from(range.start).unwrap_or(i64::MAX);
        // A length of 0 extends to the end of the file.
        let len = i64::try_from(range.end).map_or(0, |end| end - offset);
        self.submit(move |kernel| kernel.inval_inode(ino, offset, len))
    }

    /// Raises the kernel's size of a file to `size`, which must not be 0, and changes no cached byte. The kernel then locks
    /// the last page, for which `on_raised` does not wait.
    pub(crate) fn raise_size(&self, ino: INodeNo, size: u64, on_raised: impl FnOnce()) {
        let session = self.session;
        let sent = self.submit(move |_| store_unreadable_byte(session, ino, size - 1));
        let result = sent.wait_until_stalled();
        on_raised();
        log_failure(ino, result.unwrap_or_else(|| sent.wait()));
    }

    /// Makes system calls on the mount itself. They must use no descriptor of the process.
    pub(crate) fn call_mount<T: Send + 'static>(
        &self,
        limit: Duration,
        calls: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let result = self.submit(|_| calls()).result.recv_timeout(limit);
        result.map_err(io::Error::other)?
    }

    /// Whether a thread is inside a notification.
    pub(crate) fn is_busy(&self) -> bool {
        self.running.load(Ordering::Relaxed) > 0
    }

    fn submit<T: Send + 'static>(
        &self,
        notify: impl FnOnce(&fuser::Notifier) -> io::Result<T> + Send + 'static,
    ) -> Pending<T> {
        let (this, thread) = (self.clone(), self.thread());
        let (tid, (sender, result)) = (Arc::new(OnceLock::new()), mpsc::sync_channel(1));
        let (own_tid, own_thread) = (Arc::clone(&tid), thread.clone());
        self.running.fetch_add(1, Ordering::Relaxed);
        let job = Box::new(move || {
            own_tid.get_or_init(|| nix::unistd::gettid().as_raw().cast_unsigned());
            let result = notify(&this.kernel);
            this.running.fetch_sub(1, Ordering::Relaxed);
            let mut idle = this.idle_threads.lock();
            if idle.len() < IDLE_THREADS_MAX {
                idle.push(own_thread);
            }
            drop(idle);
            let _ = sender.send(result);
        });
        let _ = thread.jobs.send(job);
        Pending { tid, result }
    }

    /// An idle thread. The caller cannot send in its place, because it may have to release the page that blocks it.
    fn thread(&self) -> Thread {
        loop {
            if let Some(idle) = self.idle_threads.lock().pop() {
                return idle;
            }
            match self.spawn() {
                Ok(thread) => return thread,
                Err(_) => std::thread::sleep(STALL_LIMIT),
            }
        }
    }

    fn spawn(&self) -> io::Result<Thread> {
        let (sender, jobs) = mpsc::channel::<Job>();
        let idle = Arc::downgrade(&self.idle_threads);
        let next = move || {
            jobs.recv_timeout(polyfs_threads::IDLE_MAX)
                .ok()
                .or_else(|| {
                    retire(&mut idle.upgrade()?.lock());
                    jobs.recv().ok()
                })
        };
        let work = move || std::iter::from_fn(next).for_each(|job| job());
        let started = match self.redirect {
            Some(_) => spawn_isolated(self.redirect, work),
            None => polyfs_threads::spawn(THREAD_NAME, work),
        }?;
        Ok(Thread {
            id: started.thread().id(),
            jobs: sender,
        })
    }
}

/// Lets the calling thread exit, unless it is the last idle one.
fn retire(idle: &mut Vec<Thread>) {
    if idle.len() > 1 {
        idle.retain(|it| it.id != std::thread::current().id());
    }
}

/// A notification in progress.
struct Pending<T> {
    /// The thread that sends it, once it has begun.
    tid: Arc<OnceLock<u32>>,
    result: mpsc::Receiver<io::Result<T>>,
}

impl<T> Pending<T> {
    fn wait(&self) -> io::Result<T> {
        self.result.recv().map_err(io::Error::other)?
    }

    /// Returns `None` once the thread waits for a page, which is an uninterruptible sleep.
    fn wait_until_stalled(&self) -> Option<io::Result<T>> {
        let (mut sleeps, mut unseen) = (0, Duration::ZERO);
        while sleeps < STALL_CHECKS && unseen < STALL_LIMIT {
            if let Ok(result) = self.result.recv_timeout(STALL_CHECK_INTERVAL) {
                return Some(result);
            }
            match self.tid.get().map(|tid| proc_files::state(*tid)) {
                Some(Some('D')) => sleeps += 1,
                Some(Some('R')) | None => sleeps = 0,
                Some(_) => unseen += STALL_CHECK_INTERVAL,
            }
        }
        None
    }
}

fn log_failure(ino: INodeNo, result: io::Result<()>) {
    // ENOENT: the kernel has nothing to invalidate.
    if let Err(error) = result
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::info!(?ino, %error, "cannot update the kernel's cache");
    }
}

/// Only STORE raises a size unconditionally, and only with a payload. The kernel would copy that even over a dirty page, and
/// so undo a local write. But it raises the size first, so the payload is a null pointer, which it then fails to read.
fn store_unreadable_byte(session: RawFd, ino: INodeNo, offset: u64) -> io::Result<()> {
    match store_unreadable(session, ino, offset, 1) {
        // ENOENT: the kernel has evicted the inode.
        Ok(()) | Err(Errno::EFAULT | Errno::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[expect(unsafe_code, reason = "a slice cannot be unreadable")]
#[expect(clippy::host_endian_bytes, reason = "FUSE uses the host's byte order")]
fn store_unreadable(session: RawFd, ino: INodeNo, offset: u64, bytes: u32) -> nix::Result<()> {
    const FUSE_NOTIFY_STORE: i32 = 4;
    const HEADER_BYTES: u32 = 40;
    let header = [
        // `fuse_out_header`: length, code and request ID.
        &(HEADER_BYTES + bytes).to_ne_bytes()[..],
        &FUSE_NOTIFY_STORE.to_ne_bytes(),
        &0_u64.to_ne_bytes(),
        // `fuse_notify_store_out`: inode, offset, size and padding.
        &ino.0.to_ne_bytes(),
        &offset.to_ne_bytes(),
        &bytes.to_ne_bytes(),
        &0_u32.to_ne_bytes(),
    ]
    .concat();
    let parts = [
        (header.as_ptr(), header.len()),
        (std::ptr::null(), bytes as usize),
    ];
    let parts = parts.map(|(base, iov_len)| libc::iovec {
        iov_base: base.cast_mut().cast(),
        iov_len,
    });
    // SAFETY: `parts` has two elements. Only the kernel follows their pointers, for reading, and it checks them.
    Errno::result(unsafe { libc::writev(session, parts.as_ptr(), 2) }).map(drop)
}

/// Runs `work` on a thread that holds none of the process's descriptors. It must not use or drop any, nor log.
pub(crate) fn spawn_isolated<T: Send + 'static>(
    redirect: Option<Redirect>,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<std::thread::JoinHandle<T>> {
    polyfs_threads::spawn(THREAD_NAME, move || {
        isolate(redirect);
        work()
    })
}

/// Gives this thread a descriptor table of its own, unless it has one.
#[expect(unsafe_code, reason = "nix has unshare(2) only with another feature")]
pub(crate) fn unshare_descriptors() -> io::Result<()> {
    // SAFETY: it takes no pointer, and every descriptor stays valid.
    Ok(nix::Error::result(unsafe { libc::unshare(libc::CLONE_FILES) }).map(drop)?)
}

#[expect(unsafe_code, reason = "descriptors are closed by number")]
fn isolate(redirect: Option<Redirect>) {
    if let Err(error) = unshare_descriptors() {
        return tracing::info!(%error, "cannot isolate a thread; the mount may hang if its worker crashes");
    }
    if let Some(Redirect { device, session }) = redirect {
        // SAFETY: it changes only this thread's table.
        unsafe { libc::dup2(device, session) };
    }
    let namespace = redirect.and_then(|_| crate::mount::block::hold_namespace().ok());
    let namespace = namespace.map(std::os::fd::IntoRawFd::into_raw_fd);
    // close_range(2) needs Linux 5.9.
    let entries = std::fs::read_dir("/proc/thread-self/fd")
        .into_iter()
        .flatten()
        .flatten();
    let open: Vec<RawFd> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    for fd in open {
        if redirect.is_none_or(|kept| kept.session != fd) && namespace != Some(fd) {
            // SAFETY: this is a private copy, which no value on this thread owns.
            unsafe { libc::close(fd) };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{File, read_link};
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "the test probes for a system call")]
    fn an_isolated_thread_holds_only_the_redirected_descriptor() {
        // SAFETY: without flags, it changes nothing.
        if unsafe { libc::unshare(0) } != 0 {
            return polyfs_seeds::skip("it needs unshare(2), which containers often forbid");
        }
        let files = ["/dev/zero", "/dev/null"].map(|path| File::open(path).unwrap());
        let [device, session] = files.each_ref().map(File::as_raw_fd);
        let targets = move || {
            [device, session].map(|fd| read_link(format!("/proc/thread-self/fd/{fd}")).ok())
        };
        let thread = spawn_isolated(Some(Redirect { device, session }), targets).unwrap();
        assert_eq!(thread.join().unwrap(), [None, Some("/dev/zero".into())]);
        assert_eq!(
            targets(),
            [Some("/dev/zero".into()), Some("/dev/null".into())]
        );
    }
}
