//! Flow control: how many payload bytes may be in flight in one direction.
//!
//! The window is about the number of bytes that completed in the last [`HORIZON`]. It is measured end to end, so it follows
//! the bottleneck wherever that is: the mount's link, the leader's links or a disk. While requests complete quickly it only
//! grows, because a low rate then means an idle application.

use alloc::collections::VecDeque;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::limits::SHORT_BYTES_MAX;
use polyfs_schema::time::Instant;

use crate::ids::RequestId;

/// Smaller transfers bypass the window, so a database's commits do not queue behind a copy.
pub(super) const BULK_BYTES_MIN: usize = 64 << 10;
/// So many short transfers at a time may pass a window that long ones fill.
const OVERTAKING_MAX: usize = 4;
/// The queueing delay that a full window causes. Well above a commit's latency at a 300 ms round trip.
const HORIZON: Duration = Duration::from_secs(2);
/// A request that takes this long was limited by the path.
const SLOW: Duration = Duration::from_secs(1);
const WINDOW_MIN: usize = 2 << 20;
const WINDOW_INITIAL: usize = 4 << 20;
/// Below the 64 MiB that a connection queues before it drops responses.
const WINDOW_MAX: usize = 48 << 20;
/// Writers may buffer this many windows ...
const BUFFERED_WINDOWS: usize = 4;
/// ... and at least this much until the path has proved slow.
const BUFFER_INITIAL: usize = 32 << 20;

/// See the module.
#[derive(Debug)]
pub(super) struct Window {
    size: usize,
    in_flight: usize,
    /// The bytes that each occupies; none if it has overtaken.
    admitted: SortedMap<RequestId, usize>,
    waiting: VecDeque<(RequestId, usize)>,
    last_completion: Instant,
    has_been_slow: bool,
}

impl Window {
    pub(super) fn enqueue(&mut self, id: RequestId, bytes: usize) {
        self.waiting.push_back((id, bytes));
    }

    /// The next waiting request, if it fits and leaves at most `long_max` long ones in flight, or else a short one behind it.
    pub(super) fn admit(&mut self, long_max: usize) -> Option<RequestId> {
        let &(_, first) = self.waiting.front()?;
        let is_long = |bytes: usize| bytes > SHORT_BYTES_MAX;
        let occupied = || self.admitted.values().copied();
        let fits = first <= self.size.saturating_sub(self.in_flight)
            && (!is_long(first) || occupied().filter(|it| is_long(*it)).count() < long_max);
        let (id, bytes) = if fits {
            self.waiting.pop_front()?
        } else if occupied().any(is_long)
            && occupied().filter(|it| *it == 0).count() < OVERTAKING_MAX
        {
            let at = self.waiting.iter().position(|(_, it)| !is_long(*it))?;
            (self.waiting.remove(at)?.0, 0)
        } else {
            return None;
        };
        self.in_flight += bytes;
        self.admitted.insert(id, bytes);
        Some(id)
    }

    /// The request no longer occupies the window.
    pub(super) fn release(&mut self, id: RequestId) {
        self.in_flight -= self.admitted.remove(&id).unwrap_or(0);
    }

    /// The request ended before it was admitted.
    pub(super) fn cancel(&mut self, id: RequestId) {
        self.waiting.retain(|(waiting, _)| *waiting != id);
    }

    /// A transfer that began at `sent` has succeeded.
    pub(super) fn completed(&mut self, now: Instant, sent: Instant, bytes: usize) {
        let busy = now.since(sent.max(self.last_completion));
        self.last_completion = now;
        let recent = (self.size - WINDOW_MIN + bytes) as u128;
        let recent = recent * HORIZON.as_nanos() / (HORIZON + busy).as_nanos();
        let measured = WINDOW_MIN + usize::try_from(recent).expect("it only shrank");
        let is_slow = now.since(sent) >= SLOW;
        self.has_been_slow |= is_slow;
        if is_slow || measured > self.size {
            self.size = measured.min(WINDOW_MAX);
        }
    }

    /// The dirty bytes that keep this window full and are saved within several seconds.
    pub(super) fn buffer_limit(&self) -> usize {
        let floor = if self.has_been_slow {
            0
        } else {
            BUFFER_INITIAL
        };
        floor.max(self.size * BUFFERED_WINDOWS)
    }

    pub(super) fn is_full(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) const fn last_completion(&self) -> Instant {
        self.last_completion
    }

    pub(super) fn admitted(&self) -> impl Iterator<Item = RequestId> {
        self.admitted.keys().copied()
    }
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: WINDOW_INITIAL,
            in_flight: 0,
            admitted: SortedMap::new(),
            waiting: VecDeque::new(),
            last_completion: Instant(0),
            has_been_slow: false,
        }
    }
}
