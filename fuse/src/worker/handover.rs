//! Suspends a worker for an upgrade, and resumes it.
//!
//! A suspended worker has replied to every request that it has read, except for lock waits. New requests queue in the kernel.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fuser::INodeNo;
use polyfs_client::port::WRITE_BACK;
use polyfs_page_cache::{Event, OpenMode};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Handle;

use crate::adapter::Adapter;
use crate::context::Context;
use crate::mount::mountpoint;
use crate::notify::notifier::{Notifier, spawn_isolated};
use crate::protocol::capabilities::{READER_THREADS, write_back_zeroes};
use crate::readers::Readers;
use crate::saved::record::{CachedHandle, MountInfo, Record};

/// For the reader threads to work through the kernel's queue.
pub(super) const PARK_LIMIT: Duration = Duration::from_secs(5);
/// For each of the three phases: writing back, finishing requests, and suspending the client.
const PHASE_LIMIT: Duration = Duration::from_secs(20);
/// A notification that takes longer probably waits for a request that has not been read.
const NOTIFICATION_LIMIT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The parts of an adapter that an upgrade needs.
pub(super) struct AdapterState {
    pub(super) readers: Arc<Readers>,
    pub(super) cx: Arc<Context>,
}

impl AdapterState {
    pub(super) fn of(adapter: &Adapter) -> Self {
        Self {
            readers: Arc::clone(&adapter.readers),
            cx: Arc::clone(&adapter.cx),
        }
    }

    fn export(&self, client: Vec<u8>) -> Record {
        let handle = |(ino, handle, mode): (Ino, Handle, OpenMode)| CachedHandle {
            ino: self.cx.numbers.number(ino).0,
            handle: handle.0,
            synchronous: mode.is_synchronous,
            uses_cache: true,
            has_direct_writer: mode.writes_directly,
            writes_at_offsets: mode.writes_at_offsets,
            is_end_intact: Some(!self.cx.pages.was_end_zeroed(ino)),
        };
        Record {
            client,
            token: None,
            handles: self.cx.pages.handles().into_iter().map(handle).collect(),
            locks: self.cx.locks.export(),
            files: self.cx.files.export(),
            listings: self.cx.dirs.listings.table.lock().export(),
            directories: self.cx.dentries.export(),
            held_directories: self.cx.events.export(),
            keeps_facts: true,
            reported_losses: self.cx.mount_sync.reported.load(Ordering::Relaxed),
        }
    }

    pub(super) fn import(&self, record: &Record) {
        for open in &record.handles {
            let mode = OpenMode {
                writes_directly: open.has_direct_writer,
                can_dirty: true,
                is_synchronous: open.synchronous,
                writes_at_offsets: open.writes_at_offsets,
            };
            let (pages, ino) = (&self.cx.pages, self.cx.numbers.ino(INodeNo(open.ino)));
            pages.handle(ino, Event::Inherited(Handle(open.handle), mode));
            let protocol = self.readers.protocol.get();
            let never_zeroes = protocol.is_some_and(|it| !write_back_zeroes(it.minor));
            if !open.is_end_intact.unwrap_or(never_zeroes) {
                pages.handle(ino, Event::InheritedZeroedEnd);
            }
        }
        self.cx.locks.import(&record.locks);
        for &file in &record.files {
            self.cx.files.named(INodeNo(file));
        }
        self.cx.dirs.listings.table.lock().import(&record.listings);
        self.cx.dentries.import(&record.directories);
        self.cx.events.import(record.held_directories.as_deref());
        self.cx
            .mount_sync
            .reported
            .store(record.reported_losses, Ordering::Relaxed);
    }
}

/// Controls a serving worker.
pub struct Handover {
    state: AdapterState,
    notifier: Notifier,
    info: MountInfo,
    queue: OwnedFd,
    cancelled: AtomicBool,
}

impl Handover {
    /// Takes over a crashed worker's handles of cached listings.
    pub(super) fn inherit_listings(&self, handles: &[(Ino, Handle)]) {
        self.state.cx.dirs.listings.table.lock().import(handles);
    }

    pub(super) fn new(
        state: AdapterState,
        notifier: Notifier,
        info: MountInfo,
        queue: OwnedFd,
    ) -> Self {
        Self {
            state,
            notifier,
            info,
            queue,
            cancelled: AtomicBool::new(false),
        }
    }

    /// The descriptor through which the lock waits must be answered.
    #[must_use]
    pub fn queue(&self) -> BorrowedFd<'_> {
        self.queue.as_fd()
    }

    /// Blocks until the kernel has ended the connection.
    pub fn wait_until_unmounted(&self) {
        self.state.readers.ended.wait();
    }

    /// As [`Self::wait_until_unmounted`], without a thread. Only one task may wait.
    pub async fn unmounted(&self) {
        std::future::poll_fn(|task| self.state.readers.poll_end(task.waker())).await;
    }

    /// Blocks until the worker is suspended. Whatever the result, [`Self::resume`] makes it serve again.
    ///
    /// # Errors
    /// If the cluster does not respond in time, if the mount is no longer at its path, and after [`Self::cancel`].
    pub fn suspend(&self) -> io::Result<Record> {
        let client = &self.state.cx.client;
        // The successor would not know which names the kernel caches.
        let names = &self.state.cx.dirs.names;
        names.set_paused(true);
        self.poll("cached names to expire", || {
            Ok(names.is_empty().then_some(()))
        })?;
        // While still serving: this shortens the pause.
        let (sender, synced) = mpsc::channel();
        client.call(
            WRITE_BACK,
            Box::new(move |outcome| drop(sender.send(outcome))),
        );
        self.poll("buffered writes", || Ok(synced.try_recv().ok()))?
            .map_err(io::Error::other)?;
        self.drain()?;
        self.state.cx.requests.close_snapshots();
        let (sender, suspended) = mpsc::channel();
        client.suspend(
            PHASE_LIMIT,
            Box::new(move |result| drop(sender.send(result))),
        );
        let record = self.poll("leases to be returned", || Ok(suspended.try_recv().ok()))?;
        Ok(self
            .state
            .export(record.map_err(|error| io::Error::other(error.to_string()))?))
    }

    /// Makes [`Self::suspend`] return early.
    pub fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    /// Serves requests. Must not be called during [`Self::suspend`], or after a successor has begun to serve.
    pub fn resume(&self) {
        self.cancelled.store(false, Ordering::Relaxed);
        self.state.cx.client.resume();
        self.state.cx.dirs.names.set_paused(false);
        self.state.cx.requests.release_lock_waits();
        self.state.readers.unpark();
    }

    /// Stops reading requests, and waits for those in progress.
    fn drain(&self) -> io::Result<()> {
        let AdapterState { readers, cx } = &self.state;
        let (client, requests) = (&cx.client, &cx.requests);
        self.park_readers()?;
        let mut unblocked = client.now();
        self.poll("calls in progress", || {
            requests.hold_lock_waits();
            if requests.activity.is_idle() {
                return Ok(Some(()));
            }
            if !self.notifier.is_busy() {
                unblocked = client.now();
            } else if client.now().since(unblocked) > NOTIFICATION_LIMIT {
                readers.unpark();
                std::thread::sleep(NOTIFICATION_LIMIT);
                self.park_readers()?;
                unblocked = client.now();
            }
            Ok(None)
        })
    }

    fn park_readers(&self) -> io::Result<()> {
        let (path, readers) = (self.info.path().to_owned(), &self.state.readers);
        if mountpoint::mounted_device(&path) != self.info.device {
            return Err(io::Error::other(format!(
                "the filesystem is no longer mounted at {}",
                path.display()
            )));
        }
        let (sender, tid) = mpsc::channel();
        let (start, started) = mpsc::channel();
        spawn_isolated(None, move || {
            let _ = sender.send(nix::unistd::gettid().as_raw().cast_unsigned());
            let _ = started.recv();
            for _ in 0..READER_THREADS {
                let _ = nix::sys::statfs::statfs(&path);
            }
        })?;
        // Not on that thread: if it ran late, it would park the readers after a resume.
        readers.park_for(tid.recv().map_err(io::Error::other)?);
        let _ = start.send(());
        if readers.wait_until_parked(PARK_LIMIT) {
            Ok(())
        } else {
            Err(io::Error::other("timed out pausing the kernel's requests"))
        }
    }

    fn poll<T>(
        &self,
        what: &str,
        mut check: impl FnMut() -> io::Result<Option<T>>,
    ) -> io::Result<T> {
        let started = self.state.cx.client.now();
        loop {
            if let Some(value) = check()? {
                return Ok(value);
            }
            if self.cancelled.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            if self.state.cx.client.now().since(started) > PHASE_LIMIT {
                return Err(io::Error::other(format!(
                    "timed out waiting for {what}; run `polyfs status` for the cause, then try again"
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
