//! What a connection reports about its path and its peer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use polyfs_schema::limits::CLIENT_RETRY;

/// Measurements of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// The recent round trip without queueing, at most [`polyfs_schema::limits::ROUND_TRIP_MAX`]; zero until measured.
    pub round_trip: Duration,
    /// How long the peer has sent nothing while it owed a response. Pings keep this short while the peer runs.
    pub silence: Duration,
    /// Bulk bytes that the peer has acknowledged, plus bulk bytes received.
    pub transferred: u64,
    /// Bytes that wait to be sent.
    pub queued: usize,
}

impl LinkStats {
    /// Whether the peer shows signs of life, however long its responses take.
    #[must_use]
    pub fn is_responsive(&self) -> bool {
        self.silence < CLIENT_RETRY + self.round_trip * 2
    }
}

/// Counts the bulk bytes of a connection in each direction.
#[derive(Default)]
pub(super) struct BulkBytes {
    sent: AtomicU64,
    received: AtomicU64,
}

impl BulkBytes {
    pub(super) fn add_sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn add_received(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    pub(super) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}
