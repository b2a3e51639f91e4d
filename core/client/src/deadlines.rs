//! The deadline of each running call, which progress extends.
//!
//! The part that a call waits for decides what happens when it expires. Timeouts count only the time in which the mount
//! ran. Leases and the session count real time, because other machines rely on their end.

use alloc::collections::VecDeque;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Call;

use crate::port::CallId;

/// A timer that is this late shows a pause: the process was stopped or starved, or its machine suspended.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Beyond this many pauses, the two oldest count as one.
const PAUSES_KEPT: usize = 64;

/// The deadlines of running calls. A blocking lock call has none.
#[derive(Debug)]
pub(super) struct Deadlines {
    calls: SortedMap<CallId, Instant>,
    timeout: Duration,
    /// The end and the length of each of the mount's pauses, oldest first.
    pauses: VecDeque<(Instant, Duration)>,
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

    /// The deadline of a wait whose last progress was at `since`.
    pub(super) fn after(&self, since: Instant) -> Instant {
        since + self.timeout + self.paused_since(since)
    }

    pub(super) fn paused_since(&self, since: Instant) -> Duration {
        let later = self.pauses.iter().rev().take_while(|(end, _)| *end > since);
        later.map(|(end, span)| end.since(since).min(*span)).sum()
    }

    /// The mount has not run for `span` before `now`.
    pub(super) fn note_pause(&mut self, now: Instant, span: Duration) {
        if self.pauses.len() == PAUSES_KEPT
            && let Some((_, oldest)) = self.pauses.pop_front()
        {
            self.pauses[0].1 += oldest;
        }
        self.pauses.push_back((now, span));
        for deadline in self.calls.values_mut() {
            *deadline = *deadline + span;
        }
    }

    /// Restarts a call's timeout from progress made at `since`.
    pub(super) fn extend(&mut self, since: Instant, id: CallId) {
        let extended = self.after(since);
        if let Some(deadline) = self.calls.get_mut(&id) {
            *deadline = extended.max(*deadline);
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
            pauses: VecDeque::new(),
        }
    }
}
