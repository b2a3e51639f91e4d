//! What a connection reports about its path and its peer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::time::Instant;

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
    /// The received bytes that belong to responses. A node also receives appends.
    responses: AtomicU64,
    last_moved: AtomicU64,
}

impl BulkBytes {
    pub(super) fn add_sent(&self, now: Instant, bytes: usize) {
        self.add(&self.sent, now, bytes);
    }

    pub(super) fn add_received(&self, now: Instant, bytes: usize, is_response: bool) {
        self.add(&self.received, now, bytes);
        if is_response {
            self.add(&self.responses, now, bytes);
        }
    }

    fn add(&self, count: &AtomicU64, now: Instant, bytes: usize) {
        if bytes > 0 {
            count.fetch_add(bytes as u64, Ordering::Relaxed);
            self.last_moved.store(now.0, Ordering::Relaxed);
        }
    }

    pub(super) fn last_moved(&self) -> Instant {
        Instant(self.last_moved.load(Ordering::Relaxed))
    }

    pub(super) fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }

    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    pub(super) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}
