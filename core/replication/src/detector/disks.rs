//! The delays of a node's disks.

use core::time::Duration;

use polyfs_schema::time::Instant;

use super::gauge::{Gauge, WINDOW};

/// A payload write counts as one operation for each of these.
const OPERATION_BYTES: usize = 4 << 20;
/// A checkpoint counts as this many operations.
const CHECKPOINT_OPERATIONS: u32 = 8;
/// Calls wait for payloads, so an unfinished write of any size counts as at most this many.
const PENDING_OPERATIONS_MAX: u32 = 2;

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

    const fn queue(self) -> usize {
        match self {
            Self::Log => 0,
            Self::Payloads(_) => 1,
            Self::Checkpoint => 2,
            Self::Read => 3,
            Self::Lookup => 4,
        }
    }

    /// The number of operations that it counts as: once it has ended, and until then.
    fn weights(self) -> (u32, u32) {
        match self {
            Self::Log | Self::Read | Self::Lookup => (1, 1),
            Self::Payloads(bytes) => {
                let count = u32::try_from(bytes / OPERATION_BYTES).map_or(u32::MAX, |it| it.max(1));
                (count, count.min(PENDING_OPERATIONS_MAX))
            }
            Self::Checkpoint => (CHECKPOINT_OPERATIONS, CHECKPOINT_OPERATIONS),
        }
    }
}

/// The pending operations of one kind. Their delay is the time between completions, which does not grow with the load.
#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    pending: u32,
    progress: Instant,
    weights: (u32, u32),
}

impl Queue {
    fn wait(&self, now: Instant) -> Duration {
        match self.pending {
            0 => Duration::ZERO,
            _ => now.since(self.progress) / self.weights.1,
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
        let queue = &mut self.queues[work.queue()];
        if queue.pending == 0 {
            (queue.progress, queue.weights) = (now, work.weights());
        }
        queue.pending += 1;
    }

    pub(super) fn end(&mut self, now: Instant, work: DiskWork) {
        let queue = &mut self.queues[work.queue()];
        queue.pending = queue.pending.checked_sub(1).expect("it has begun");
        let took = now.since(queue.progress) / queue.weights.0;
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
        self.queues[DiskWork::Log.queue()].wait(now)
    }

    /// The times of the last two log writes, the latest first, if that was recent.
    pub(super) fn syncs(&self, now: Instant) -> [Duration; 2] {
        match now.since(self.syncs.0) < WINDOW {
            true => self.syncs.1,
            false => Default::default(),
        }
    }
}
