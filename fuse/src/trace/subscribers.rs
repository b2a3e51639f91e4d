//! The bounded queue of each reader. A call that finds a queue full is counted instead, and never waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::record::CallRecord;

const READERS_MAX: usize = 8;
const QUEUED_MAX: usize = 4096;
/// Bounds the memory of calls with very long paths.
const QUEUED_PATH_BYTES_MAX: usize = 2 << 20;

/// The calls that a reader has yet to receive.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) calls: Vec<CallRecord>,
    /// The number of later calls that did not fit.
    pub(super) dropped: u64,
    path_bytes: usize,
}

impl Backlog {
    fn has_space(&self) -> bool {
        self.calls.len() < QUEUED_MAX && self.path_bytes < QUEUED_PATH_BYTES_MAX
    }

    fn push(&mut self, call: CallRecord) {
        let paths = [&call.path, &call.path_base64, &call.to, &call.to_base64];
        self.path_bytes += paths.into_iter().flatten().map(String::len).sum::<usize>();
        self.calls.push(call);
    }
}

struct Queue {
    threshold: Duration,
    backlog: Mutex<Backlog>,
    filled: Condvar,
}

#[derive(Default)]
pub(super) struct Subscribers {
    /// The length of `queues`, so that an untraced mount takes no lock.
    count: AtomicUsize,
    queues: Mutex<Vec<Arc<Queue>>>,
}

impl Subscribers {
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Adds a reader of the calls that take at least `threshold`, unless there are too many.
    pub(super) fn subscribe(&self, threshold: Duration) -> Option<Subscription<'_>> {
        let mut queues = self.queues.lock();
        if queues.len() >= READERS_MAX {
            return None;
        }
        let queue = Arc::new(Queue {
            threshold,
            backlog: Mutex::default(),
            filled: Condvar::new(),
        });
        queues.push(Arc::clone(&queue));
        self.count.store(queues.len(), Ordering::Release);
        Some(Subscription { all: self, queue })
    }

    /// Calls `record`, without any lock, for each reader that wants the call and has space for it.
    pub(super) fn publish(&self, duration: Duration, record: &dyn Fn() -> CallRecord) {
        let queues = self.queues.lock().clone();
        for queue in queues.iter().filter(|it| duration >= it.threshold) {
            let has_space = queue.backlog.lock().has_space();
            match has_space.then(record) {
                Some(record) => queue.backlog.lock().push(record),
                None => queue.backlog.lock().dropped += 1,
            }
            queue.filled.notify_one();
        }
    }
}

/// Dropping it removes the reader.
pub(super) struct Subscription<'a> {
    all: &'a Subscribers,
    queue: Arc<Queue>,
}

impl Subscription<'_> {
    /// Empties the queue, after waiting up to `limit` for a call.
    pub(super) fn take(&self, limit: Duration) -> Backlog {
        let mut backlog = self.queue.backlog.lock();
        if backlog.calls.is_empty() {
            self.queue.filled.wait_for(&mut backlog, limit);
        }
        std::mem::take(&mut *backlog)
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut queues = self.all.queues.lock();
        queues.retain(|it| !Arc::ptr_eq(it, &self.queue));
        self.all.count.store(queues.len(), Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_counts_calls_and_affects_no_other_reader() {
        let (all, second) = (Subscribers::default(), Duration::from_secs(1));
        let readers = [Duration::ZERO, second].map(|it| all.subscribe(it).unwrap());
        for _ in 0..QUEUED_MAX {
            all.publish(Duration::ZERO, &CallRecord::default);
        }
        all.publish(Duration::ZERO, &|| panic!("no reader takes this call"));
        all.publish(second, &CallRecord::default);
        let backlogs = readers.map(|it| it.take(Duration::ZERO));
        assert_eq!(
            backlogs.map(|it| (it.calls.len(), it.dropped)),
            [(QUEUED_MAX, 2), (1, 0)]
        );
        assert!(all.is_empty());
    }

    #[test]
    fn long_paths_fill_a_queue_sooner() {
        let all = Subscribers::default();
        let reader = all.subscribe(Duration::ZERO).unwrap();
        let record = || CallRecord {
            path: Some("x".repeat(QUEUED_PATH_BYTES_MAX / 32)),
            ..CallRecord::default()
        };
        for _ in 0..40 {
            all.publish(Duration::ZERO, &record);
        }
        let backlog = reader.take(Duration::ZERO);
        assert_eq!((backlog.calls.len(), backlog.dropped), (32, 8));
    }

    #[test]
    fn the_number_of_readers_is_limited() {
        let all = Subscribers::default();
        let mut readers: Vec<_> = (0..99)
            .map_while(|_| all.subscribe(Duration::ZERO))
            .collect();
        assert_eq!(readers.len(), READERS_MAX);
        readers.pop();
        assert!(all.subscribe(Duration::ZERO).is_some());
    }
}
