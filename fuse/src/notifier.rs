//! Notifications that can block in the kernel.
//!
//! An invalidation waits uninterruptibly for the requests that have locked its pages. The kernel fails a dead worker's requests
//! only when its descriptor is closed, and a blocked thread would keep that open. So a worker notifies from threads whose
//! private descriptor table holds nothing but the keeper's descriptor, on which it reads no requests.

use std::ffi::OsStr;
use std::io;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use fuser::INodeNo;
use nix::errno::Errno;
use parking_lot::Mutex;

type Job = Box<dyn FnOnce() + Send>;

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
    /// `None` without a keeper: the calling thread then sends.
    redirect: Option<Redirect>,
    idle_threads: Arc<Mutex<Vec<mpsc::Sender<Job>>>>,
    running: Arc<AtomicUsize>,
}

impl Notifier {
    pub(crate) fn new(kernel: fuser::Notifier, session: RawFd, redirect: Option<Redirect>) -> Self {
        Self {
            kernel,
            session,
            redirect,
            idle_threads: Arc::default(),
            running: Arc::default(),
        }
    }

    pub(crate) fn inval_inode(&self, ino: INodeNo, offset: i64, len: i64) -> io::Result<()> {
        self.send(move |kernel| kernel.inval_inode(ino, offset, len))
    }

    pub(crate) fn inval_entry(&self, dir: INodeNo, name: &OsStr) -> io::Result<()> {
        let name = name.to_owned();
        self.send(move |kernel| kernel.inval_entry(dir, &name))
    }

    /// Raises the kernel's size of a file to `size`, which must not be 0. Changes no cached byte.
    pub(crate) fn raise_size(&self, ino: INodeNo, size: u64) -> io::Result<()> {
        let session = self.session;
        self.send(move |_| store_unreadable_byte(session, ino, size - 1))
    }

    /// Whether an isolated thread is inside a notification.
    pub(crate) fn is_busy(&self) -> bool {
        self.running.load(Ordering::Relaxed) > 0
    }

    fn send(
        &self,
        notify: impl FnOnce(&fuser::Notifier) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        // If no thread can be started, coherence matters more than a clean crash.
        let Some(thread) = self.isolated_thread() else {
            return notify(&self.kernel);
        };
        let (kernel, (sender, result)) = (self.kernel.clone(), mpsc::sync_channel(1));
        self.running.fetch_add(1, Ordering::Relaxed);
        let _ = thread.send(Box::new(move || drop(sender.send(notify(&kernel)))));
        let result = result.recv();
        self.running.fetch_sub(1, Ordering::Relaxed);
        self.idle_threads.lock().push(thread);
        result.map_err(io::Error::other)?
    }

    fn isolated_thread(&self) -> Option<mpsc::Sender<Job>> {
        let redirect = self.redirect?;
        let idle = self.idle_threads.lock().pop();
        idle.or_else(|| {
            let (sender, jobs) = mpsc::channel::<Job>();
            spawn_isolated(Some(redirect), move || jobs.iter().for_each(|job| job())).ok()?;
            Some(sender)
        })
    }
}

/// Only STORE raises a size unconditionally, and only with a payload. The kernel would copy that even over a dirty page, and
/// so undo a local write. But it raises the size first, so the payload is a null pointer, which it then fails to read.
#[expect(unsafe_code, reason = "a slice cannot be unreadable")]
#[expect(clippy::host_endian_bytes, reason = "FUSE uses the host's byte order")]
fn store_unreadable_byte(session: RawFd, ino: INodeNo, offset: u64) -> io::Result<()> {
    const FUSE_NOTIFY_STORE: i32 = 4;
    const MESSAGE_BYTES: u32 = 41;
    let header = [
        // `fuse_out_header`: length, code and request ID.
        &MESSAGE_BYTES.to_ne_bytes()[..],
        &FUSE_NOTIFY_STORE.to_ne_bytes(),
        &0_u64.to_ne_bytes(),
        // `fuse_notify_store_out`: inode, offset, size and padding.
        &ino.0.to_ne_bytes(),
        &offset.to_ne_bytes(),
        &1_u32.to_ne_bytes(),
        &0_u32.to_ne_bytes(),
    ]
    .concat();
    let parts = [(header.as_ptr(), header.len()), (std::ptr::null(), 1)];
    let parts = parts.map(|(base, iov_len)| libc::iovec {
        iov_base: base.cast_mut().cast(),
        iov_len,
    });
    // SAFETY: `parts` has two elements. Only the kernel follows their pointers, for reading, and it checks them.
    match Errno::result(unsafe { libc::writev(session, parts.as_ptr(), 2) }) {
        // ENOENT: the kernel has evicted the inode.
        Ok(_) | Err(Errno::EFAULT | Errno::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Runs `work` on a thread that holds none of the process's descriptors. It must not use or drop any, nor log.
pub(crate) fn spawn_isolated<T: Send + 'static>(
    redirect: Option<Redirect>,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<std::thread::JoinHandle<T>> {
    std::thread::Builder::new()
        .name("polyfs-kernel".into())
        .spawn(move || {
            isolate(redirect);
            work()
        })
}

#[expect(unsafe_code, reason = "descriptors are closed by number")]
fn isolate(redirect: Option<Redirect>) {
    // SAFETY: it takes no pointer, and every descriptor stays valid.
    if unsafe { libc::unshare(libc::CLONE_FILES) } != 0 {
        let error = io::Error::last_os_error();
        return tracing::info!(%error, "cannot isolate a thread; the mount may hang if its worker crashes");
    }
    if let Some(Redirect { device, session }) = redirect {
        // SAFETY: it changes only this thread's table.
        unsafe { libc::dup2(device, session) };
    }
    // close_range(2) needs Linux 5.9.
    let entries = std::fs::read_dir("/proc/thread-self/fd")
        .into_iter()
        .flatten()
        .flatten();
    let open: Vec<RawFd> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    for fd in open {
        if redirect.is_none_or(|kept| kept.session != fd) {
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
    fn an_isolated_thread_holds_only_the_redirected_descriptor() {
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
