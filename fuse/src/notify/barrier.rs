//! Waits until the requests that the kernel has queued have reached their handlers.
//!
//! RELEASEDIR passes through the same queues as write-back, in order (`flush_bg_queue`). So the mount opens and closes its own
//! root once for each reader thread. Those threads then meet, which shows that none still holds an earlier request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use fuser::{FileHandle, FopenFlags, ReplyEmpty, ReplyOpen};
use parking_lot::{Condvar, Mutex};
use rustix::fs::{Mode, OFlags};

use crate::notify::notifier::Notifier;
use crate::notify::refresh::OwnMount;
use crate::protocol::capabilities::READER_THREADS;

/// Opening the root can need the cluster.
const OPEN_LIMIT: Duration = Duration::from_secs(2);
/// The queue moves at the speed of the link.
const QUEUE_LIMIT: Duration = Duration::from_secs(30);
/// An upgrade may have parked the other reader threads.
const MEETING_LIMIT: Duration = Duration::from_millis(500);
/// Marks the barrier's handles. The other bits are the round.
const HANDLE_TAG: u64 = 0xffff << 48;

#[derive(Default)]
struct Round {
    number: u64,
    is_running: bool,
    /// The thread that is opening the root.
    opener: Option<u32>,
    opened: usize,
    released: usize,
}

impl Round {
    const fn awaits(&self, number: u64) -> bool {
        self.number == number && self.is_running && self.released < READER_THREADS
    }
}

/// One mount's barrier. Concurrent callers share a round.
#[derive(Default)]
pub(crate) struct Barrier {
    round: Mutex<Round>,
    changed: Condvar,
}

impl Barrier {
    /// Returns when a round that began after this call has ended. Only the caller that runs it gets its error.
    pub(crate) fn pass(self: &Arc<Self>, kernel: &Notifier, mount: &OwnMount) -> io::Result<()> {
        let mut round = self.round.lock();
        let number = round.number + 1;
        self.changed
            .wait_while(&mut round, |it| it.is_running && it.number <= number);
        if round.number >= number {
            return Ok(());
        }
        *round = Round {
            number,
            is_running: true,
            ..Round::default()
        };
        drop(round);
        let result = self.run(kernel, number, mount.clone());
        *self.round.lock() = Round {
            number,
            ..Round::default()
        };
        self.changed.notify_all();
        result
    }

    fn run(self: &Arc<Self>, kernel: &Notifier, number: u64, mount: OwnMount) -> io::Result<()> {
        let this = Arc::clone(self);
        kernel.call_mount(OPEN_LIMIT, move || this.open_and_close(number, &mount))?;
        if self.round.lock().opened < READER_THREADS {
            return Err(io::Error::other("the mount is detached"));
        }
        // On a notifier's thread, so that an upgrade resumes the readers for it.
        let this = Arc::clone(self);
        kernel.call_mount(QUEUE_LIMIT, move || {
            this.changed
                .wait_while(&mut this.round.lock(), |it| it.awaits(number));
            Ok(())
        })
    }

    fn open_and_close(&self, number: u64, mount: &OwnMount) -> io::Result<()> {
        let root = mount.root()?;
        let mut round = self.round.lock();
        if !round.awaits(number) {
            return Ok(());
        }
        round.opener = Some(nix::unistd::gettid().as_raw().cast_unsigned());
        drop(round);
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let open = |_| rustix::fs::openat(&root, ".", flags, Mode::empty());
        let opened: Result<Vec<_>, _> = (0..READER_THREADS).map(open).collect();
        // The thread goes on to other work.
        let mut round = self.round.lock();
        round.opener = round.opener.filter(|_| round.number != number);
        drop(round);
        Ok(opened.map(drop)?)
    }

    pub(crate) fn is_opener(&self, tid: u32) -> bool {
        self.round.lock().opener == Some(tid)
    }

    /// OPENDIR by the opener.
    pub(crate) fn open(&self, reply: ReplyOpen) {
        let mut round = self.round.lock();
        round.opened += 1;
        reply.opened(
            FileHandle(HANDLE_TAG | round.number),
            FopenFlags::FOPEN_KEEP_CACHE,
        );
    }

    pub(crate) const fn owns(handle: FileHandle) -> bool {
        handle.0 & HANDLE_TAG == HANDLE_TAG
    }

    /// RELEASEDIR of such a handle. Blocks the reader thread until the others have arrived.
    pub(crate) fn release(&self, handle: FileHandle, reply: ReplyEmpty) {
        // This frees a background slot for the next one.
        reply.ok();
        let (mut round, number) = (self.round.lock(), handle.0 & !HANDLE_TAG);
        round.released += usize::from(round.number == number);
        self.changed.notify_all();
        self.changed
            .wait_while_for(&mut round, |it| it.awaits(number), MEETING_LIMIT);
    }
}
