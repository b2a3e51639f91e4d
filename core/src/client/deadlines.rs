//! Until when each call must have ended, unless it goes on: however many questions it takes.
//!
//! Owns that time alone. What becomes of a call that is not over by then is the business of whatever it waits for.

use alloc::collections::BTreeMap;

use super::Client;
use super::port::CallId;
use super::questions::Owner;
use crate::limits::CALL_DEADLINE;
use crate::time::Instant;
use crate::vfs::Call;

/// All calls under way that must end. Who waits for a lock waits as long as somebody else has it.
#[derive(Debug, Default)]
pub(super) struct Deadlines(BTreeMap<CallId, Instant>);

impl Deadlines {
    /// A call has come.
    pub(super) fn begins(&mut self, now: Instant, id: CallId, call: &Call) {
        if !matches!(call, Call::SetLock { wait: true, .. }) {
            self.0.insert(id, now + CALL_DEADLINE);
        }
    }

    /// Something was carried out for it then, or for what it has waited behind: it may take so long from there.
    pub(super) fn goes_on(&mut self, since: Instant, id: CallId) {
        if let Some(deadline) = self.0.get_mut(&id) {
            *deadline = (*deadline).max(since + CALL_DEADLINE);
        }
    }

    /// It is answered.
    pub(super) fn ended(&mut self, id: CallId) {
        self.0.remove(&id);
    }

    /// Until when it must have ended.
    pub(super) fn of(&self, id: CallId) -> Option<Instant> {
        self.0.get(&id).copied()
    }
}

impl Client {
    /// Until when a question must be answered because a call needs it.
    pub(super) fn call_ends(&self, owner: Owner) -> Option<Instant> {
        let call = match owner {
            Owner::Task(id) | Owner::Part(id, _) => self.tasks.call(id),
            Owner::Job(ino) => self.files.call_of_job(ino),
            Owner::Read(id, _) => self.files.call_of_read(id),
            // For all who wait for it, and for what was written.
            Owner::Acquire(_) | Owner::Map(_) | Owner::Nobody => None,
        };
        self.deadlines.of(call?)
    }
}
