//! The delays of a node's disks.

use core::time::Duration;

use polyfs_schema::time::Instant;

use super::gauge::{Gauge, WINDOW};

/// A payload write counts as one operation for each of these.
const OPERATION_BYTES: usize = 4 << 20;
/// A checkpoint counts as this many operations.
const CHECKPOINT_OPERATIONS: u32 = 8;

/// The kinds of disk operations. They may use different disks and threads, so one must not hide the stall of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskWork {
    /// A write and sync of the log.
    Log,
    /// A write and sync of so many bytes of payloads.
    Payloads(usize),
    /// A checkpoint.
    Checkpoint,
    /// A read of file data.
    Read,
    /// Reads of the database.
    Lookup,
}

impl DiskWork {
    const KINDS: usize = 5;

    /// Its queue, and the number of operations that it counts as.
    pub(super) fn queue_and_weight(self) -> (usize, u32) {
        match self {
            Self::Log => (0, 1),
            Self::Payloads(bytes) => {
                let operations = u32::try_from(bytes / OPERATION_BYTES).unwrap_or(u32::MAX);
                (1, operations.max(1))
            }
            Self::Checkpoint => (2, CHECKPOINT_OPERATIONS),
            Self::Read => (3, 1),
            Self::Lookup => (4, 1),
        }
    }
}

/// The pending operations of one kind. Their delay is the time between completions, which does not grow with the load.
#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    pending: u32,
    progress: Instant,
    weight: u32,
}

impl Queue {
    fn wait(&self, now: Instant) -> Duration {
        match self.pending {
            0 => Duration::ZERO,
            _ => now.since(self.progress) / self.weight,
        }
    }
}

/// The meters of all disk work.
#[derive(Debug, Default)]
pub(super) struct Disks {
    queues: [Queue; DiskWork::KINDS],
    delays: Gauge,
    /// When the latest log write ended, and how long it and the one before took.
    syncs: (Instant, [Duration; 2]),
}

impl Disks {
    pub(super) fn begin(&mut self, now: Instant, work: DiskWork) {
        let (index, weight) = work.queue_and_weight();
        let queue = &mut self.queues[index];
        if queue.pending == 0 {
            (queue.progress, queue.weight) = (now, weight);
        }
        queue.pending += 1;
    }

    pub(super) fn end(&mut self, now: Instant, work: DiskWork) {
        let queue = &mut self.queues[work.queue_and_weight().0];
        let took = queue.wait(now);
        queue.pending = queue.pending.checked_sub(1).expect("it has begun");
        queue.progress = now;
        self.delays.record(now, took);
        if work == DiskWork::Log {
            self.syncs = (now, [took, self.syncs.1[0]]);
        }
    }

    pub(super) const fn delays(&self) -> &Gauge {
        &self.delays
    }

    /// The longest that any operation has been waiting for a completion.
    pub(super) fn wait(&self, now: Instant) -> Duration {
        let waits = self.queues.iter().map(|queue| queue.wait(now));
        waits.max().unwrap_or_default()
    }

    pub(super) fn log_wait(&self, now: Instant) -> Duration {
        self.queues[DiskWork::Log.queue_and_weight().0].wait(now)
    }

    /// The times of the last two log writes, the latest first, if that was recent.
    pub(super) fn syncs(&self, now: Instant) -> [Duration; 2] {
        match now.since(self.syncs.0) < WINDOW {
            true => self.syncs.1,
            false => Default::default(),
        }
    }
}
