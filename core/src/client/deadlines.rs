//! Until when each call must have ended, unless it goes on: however many questions it takes.
//!
//! Owns that time alone. What becomes of a call that is not over by then is the business of whatever it waits for.

use alloc::collections::BTreeMap;
use core::time::Duration;

use super::Client;
use super::port::CallId;
use super::questions::Owner;
use crate::limits::CALL_DEADLINE;
use crate::time::Instant;
use crate::vfs::Call;

/// All calls under way that must end. Who waits for a lock waits as long as somebody else has it.
#[derive(Debug)]
pub(super) struct Deadlines {
    calls: BTreeMap<CallId, Instant>,
    timeout: Duration,
}

impl Default for Deadlines {
    fn default() -> Self {
        Self {
            calls: BTreeMap::new(),
            timeout: CALL_DEADLINE,
        }
    }
}

impl Deadlines {
    /// How long a call may go without progress.
    pub(super) const fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) const fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// A call has come.
    pub(super) fn begins(&mut self, now: Instant, id: CallId, call: &Call) {
        if !matches!(call, Call::SetLock { wait: true, .. }) {
            self.calls.insert(id, now + self.timeout);
        }
    }

    /// Something was carried out for it then, or for what it has waited behind: it may take so long from there.
    pub(super) fn goes_on(&mut self, since: Instant, id: CallId) {
        if let Some(deadline) = self.calls.get_mut(&id) {
            *deadline = (*deadline).max(since + self.timeout);
        }
    }

    /// It is answered.
    pub(super) fn ended(&mut self, id: CallId) {
        self.calls.remove(&id);
    }

    /// Until when it must have ended.
    pub(super) fn of(&self, id: CallId) -> Option<Instant> {
        self.calls.get(&id).copied()
    }
}

impl Client {
    /// The call that needs a request's response.
    pub(super) fn call_of(&self, owner: Owner) -> Option<CallId> {
        match owner {
            Owner::Task(id) | Owner::Part(id, _) => self.tasks.call(id),
            Owner::Job(ino) => self.files.call_of_job(ino),
            Owner::Read(id, _) => self.files.call_of_read(id),
            // For all who wait for it, and for what was written.
            Owner::Batch(..) | Owner::Acquire(_) | Owner::Map(_) | Owner::Nobody => None,
        }
    }

    /// When a new request times out. Write-back never does: its data would be lost.
    pub(super) fn request_deadline(&self, owner: Owner) -> Option<Instant> {
        let now = self.now.mono;
        match (self.call_of(owner), owner) {
            (Some(call), _) => self
                .deadlines
                .of(call)
                .or(Some(now + self.deadlines.timeout)),
            (None, Owner::Job(_) | Owner::Batch(..))
                if !crate::planted!("write_back_times_out") =>
            {
                None
            }
            (None, _) => Some(now + CALL_DEADLINE),
        }
    }
}
