//! The bounded queue of data that waits to be written to the disk cache.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use polyfs_schema::disk_cache::{CacheRange, TABLE_BYTES};

const BYTES_MAX: usize = 64 << 20;
/// Above the high watermark, misses wait for the low one, so that a single pass over a file caches all of it.
const HIGH_WATERMARK_BYTES: usize = 24 << 20;
const LOW_WATERMARK_BYTES: usize = 16 << 20;
/// A disk that takes longer loses stores instead of delaying reads.
const THROTTLE_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
struct State {
    stores: VecDeque<(CacheRange, Bytes)>,
    bytes: usize,
    /// Throttling has timed out since the queue was last empty.
    is_slow: bool,
}

/// A queue with one consumer.
#[derive(Debug, Default)]
pub(super) struct StoreQueue {
    state: Mutex<State>,
    changed: Condvar,
}

const fn cost(range: &CacheRange) -> usize {
    range.size() + TABLE_BYTES
}

impl StoreQueue {
    /// Returns false if the queue is full.
    pub(super) fn push(&self, range: CacheRange, data: Bytes) -> bool {
        let mut state = self.state.lock();
        let fits = state.bytes + cost(&range) <= BYTES_MAX;
        if fits {
            state.bytes += cost(&range);
            state.stores.push_back((range, data));
        }
        fits
    }

    /// The oldest store, which stays queued until [`Self::pop`].
    pub(super) fn front(&self) -> Option<(CacheRange, Bytes)> {
        self.state.lock().stores.front().cloned()
    }

    pub(super) fn pop(&self) {
        let state = &mut *self.state.lock();
        state.bytes -= state
            .stores
            .pop_front()
            .map_or(0, |(range, _)| cost(&range));
        state.is_slow &= state.bytes > 0;
        self.changed.notify_all();
    }

    pub(super) fn count(&self) -> usize {
        self.state.lock().stores.len()
    }

    /// Applies backpressure to a miss.
    pub(super) fn throttle(&self) {
        let mut state = self.state.lock();
        if state.bytes > HIGH_WATERMARK_BYTES {
            let waits = |state: &mut State| state.bytes > LOW_WATERMARK_BYTES && !state.is_slow;
            self.changed.wait_while_for(&mut state, waits, THROTTLE_MAX);
            state.is_slow = state.bytes > LOW_WATERMARK_BYTES;
        }
    }

    pub(super) fn flush(&self, limit: Duration) {
        self.changed
            .wait_while_for(&mut self.state.lock(), |state| state.bytes > 0, limit);
    }
}
