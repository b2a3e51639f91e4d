//! Taking a mount down: write everything back, give everything back, close the session.
//!
//! Owns the order of these.

use alloc::vec::Vec;
use core::time::Duration;

use super::Client;
use crate::limits::{CALL_DEADLINE, LEASE_TERM};
use crate::place::Ino;
use crate::time::Instant;

use super::timers::Wake;

/// How often a draining unmount checks for a timeout.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How far it has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unmount {
    No,
    /// Calls end and dirty data is written back.
    Draining {
        since: Instant,
        check_at: Instant,
    },
    /// Leases are on their way back.
    Releasing(Instant),
    /// The session is being closed.
    Closing,
}

impl Client {
    pub(super) fn start_unmount(&mut self) {
        if self.unmount == Unmount::No {
            let since = self.now.mono;
            self.unmount = Unmount::Draining {
                since,
                check_at: since,
            };
            self.sync_everything();
            self.fail_lock_waits();
        }
    }

    /// Whether what is under way must be given up; not while any of it still gets anywhere.
    fn gives_up(&mut self, since: Instant) -> bool {
        let now = self.now.mono;
        let check_at = now + CHECK_INTERVAL;
        self.timers.set(check_at, Wake::Session);
        self.unmount = Unmount::Draining { since, check_at };
        self.refresh_progress();
        match self.owed_progress() {
            Some(progress) => now >= since.max(progress) + self.deadlines.timeout(),
            None => now >= self.cleanup_deadline(since),
        }
    }

    /// Only unsaved data is worth a longer wait.
    fn cleanup_deadline(&self, since: Instant) -> Instant {
        since + self.deadlines.timeout().min(CALL_DEADLINE)
    }

    pub(super) fn drive_unmount(&mut self) {
        if let Unmount::Draining { since, check_at } = self.unmount
            && ((self.tasks.is_idle() && self.files_are_quiet())
                || (self.now.mono >= check_at && self.gives_up(since)))
        {
            self.say_lost();
            let deadline = self
                .cleanup_deadline(since)
                .max(self.files_saved() + LEASE_TERM);
            self.timers.set(deadline, Wake::Session);
            self.unmount = Unmount::Releasing(deadline);
            self.return_all_locks();
            self.forget_views();
            let inos: Vec<Ino> = self.used_files();
            for ino in inos {
                self.give_back(ino);
            }
        }
        if let Unmount::Releasing(deadline) = self.unmount
            && (self.questions.is_idle() || self.now.mono >= deadline)
        {
            self.unmount = Unmount::Closing;
            self.close_session();
        }
    }
}
