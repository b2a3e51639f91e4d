//! Taking a mount down: write everything back, give everything back, close the session.
//!
//! Owns the order of these.

use alloc::vec::Vec;
use core::time::Duration;

use super::Client;
use crate::limits::CALL_DEADLINE;
use crate::place::Ino;
use crate::time::Instant;

use super::timers::Wake;

/// An unmount that takes longer than a call may goes on while something is saved in each span of this.
const SAVES_WITHIN: Duration = Duration::from_secs(10);

/// How far it has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unmount {
    No,
    /// Calls end and dirty data is written back: until then, and longer if by then more was saved than so much.
    Draining(Instant, Instant),
    /// Leases are on their way back.
    Releasing(Instant),
    /// The session is being closed.
    Closing,
}

impl Client {
    pub(super) fn start_unmount(&mut self) {
        if self.unmount == Unmount::No {
            let deadline = self.now.mono + CALL_DEADLINE;
            self.timers.set(deadline, Wake::Session);
            self.unmount = Unmount::Draining(deadline, self.files_saved());
            self.sync_everything();
            self.fail_lock_waits();
        }
    }

    /// Whether what is under way must be given up; not while any of it still gets anywhere.
    fn gives_up(&mut self, deadline: Instant, before: Instant) -> bool {
        let (now, saved) = (self.now.mono, self.files_saved());
        if now < deadline {
            return false;
        }
        if saved == before || !self.owes() {
            return true;
        }
        let deadline = now + SAVES_WITHIN;
        self.timers.set(deadline, Wake::Session);
        self.unmount = Unmount::Draining(deadline, saved);
        false
    }

    pub(super) fn drive_unmount(&mut self) {
        if let Unmount::Draining(deadline, saved) = self.unmount
            && ((self.tasks.is_idle() && self.files_are_quiet()) || self.gives_up(deadline, saved))
        {
            self.say_lost();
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
