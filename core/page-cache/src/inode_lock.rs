//! Waits for the kernel's lock of one inode (`i_rwsem`), under which the size can be raised safely.
//!
//! A buffered write takes that lock, reads the size, and zeroes the cache from there to its own offset, all before it sends
//! a request (`fuse_perform_write`). A raise in between would put bytes of the file into that range.

use core::time::Duration;

use polyfs_schema::time::Instant;

/// After this time, the lock's holder is assumed to wait for a page that is being read.
pub(crate) const FILL_TIME: Duration = Duration::from_millis(2);
/// After this time, it is assumed to be a SEEK_END that the adapter has taken for a read.
pub(crate) const SEEK_TIME: Duration = Duration::from_millis(50);
/// After this time, the size is raised without the lock.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(1);

/// The mount's own system call that takes the lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Attempt {
    #[default]
    None,
    /// The adapter has yet to start it.
    Due,
    Running,
    /// Its request has arrived.
    Succeeded,
    Failed,
}

/// One file's wait for the lock.
#[derive(Debug, Default)]
pub(crate) struct InodeLock {
    attempt: Attempt,
    /// Since when a raise has been waiting.
    since: Option<Instant>,
}

impl InodeLock {
    pub(crate) fn start_waiting(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    pub(crate) const fn stop_waiting(&mut self) {
        self.since = None;
        if matches!(self.attempt, Attempt::Due | Attempt::Failed) {
            self.attempt = Attempt::None;
        }
    }

    pub(crate) fn has_waited(&self, now: Instant, time: Duration) -> bool {
        self.deadline(time).is_some_and(|at| at <= now)
    }

    pub(crate) fn deadline(&self, time: Duration) -> Option<Instant> {
        self.since.map(|since| since + time)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.attempt == Attempt::Failed
    }

    pub(crate) fn request(&mut self) {
        self.advance(Attempt::None, Attempt::Due);
    }

    /// Returns whether the adapter must start an attempt.
    pub(crate) fn poll(&mut self) -> bool {
        self.advance(Attempt::Due, Attempt::Running)
    }

    pub(crate) fn on_locked(&mut self) {
        self.advance(Attempt::Running, Attempt::Succeeded);
    }

    pub(crate) fn on_ended(&mut self) {
        self.advance(Attempt::Running, Attempt::Failed);
        self.advance(Attempt::Succeeded, Attempt::None);
    }

    fn advance(&mut self, from: Attempt, to: Attempt) -> bool {
        let applies = self.attempt == from;
        if applies {
            self.attempt = to;
        }
        applies
    }
}
