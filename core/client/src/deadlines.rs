//! The deadline of each running call, which progress extends.
//!
//! The part that a call waits for decides what happens when it expires.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Call;

use crate::port::CallId;

/// The deadlines of running calls. A blocking lock call has none.
#[derive(Debug)]
pub(super) struct Deadlines {
    calls: SortedMap<CallId, Instant>,
    timeout: Duration,
}

impl Deadlines {
    /// How long a call may go without progress.
    pub(super) const fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) const fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    pub(super) fn start(&mut self, now: Instant, id: CallId, call: &Call) {
        if !matches!(call, Call::SetLock { wait: true, .. }) {
            self.calls.insert(id, now + self.timeout);
        }
    }

    /// Restarts a call's timeout from progress made at `since`.
    pub(super) fn extend(&mut self, since: Instant, id: CallId) {
        if let Some(deadline) = self.calls.get_mut(&id) {
            *deadline = (*deadline).max(since + self.timeout);
        }
    }

    pub(super) fn ended(&mut self, id: CallId) {
        self.calls.remove(&id);
    }

    pub(super) fn running(&self) -> impl Iterator<Item = CallId> {
        self.calls.keys().copied()
    }

    /// A call's deadline.
    pub(super) fn of(&self, id: CallId) -> Option<Instant> {
        self.calls.get(&id).copied()
    }
}

impl Default for Deadlines {
    fn default() -> Self {
        Self {
            calls: SortedMap::new(),
            timeout: CALL_DEADLINE,
        }
    }
}
