//! Slow disk operations. Blocking work runs in no time, so its lane counts the operations and then waits for them.

use std::time::Duration;

/// A kind of operation that can be slow by itself. The *data files* hold file data, and may have a disk of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    /// Each sync of any file or of the directory.
    Sync,
    /// The reads of data files in one piece of blocking work.
    DataRead,
    /// The writes and syncs of data files in one piece of blocking work.
    DataWrite,
}

/// The operations of one piece of blocking work.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage([u32; 3]);

impl Usage {
    pub fn count(&mut self, operation: DiskOperation) {
        let count = &mut self.0[operation as usize];
        *count = match operation {
            DiskOperation::Sync => count.saturating_add(1),
            DiskOperation::DataRead | DiskOperation::DataWrite => 1,
        };
    }

    pub fn ignore(&mut self, operation: DiskOperation) {
        self.0[operation as usize] = 0;
    }
}

/// The latency of each kind of operation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Latencies([Duration; 3]);

impl Latencies {
    pub fn set(&mut self, operation: DiskOperation, latency: Duration) {
        self.0[operation as usize] = latency;
    }

    pub fn is_slow(&self, operation: DiskOperation) -> bool {
        !self.0[operation as usize].is_zero()
    }

    pub fn total(&self, usage: Usage) -> Duration {
        (self.0.iter().zip(usage.0))
            .map(|(latency, count)| latency.saturating_mul(count))
            .fold(Duration::ZERO, Duration::saturating_add)
    }
}
