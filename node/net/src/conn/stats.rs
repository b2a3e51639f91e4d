//! What a connection reports about its path and its peer.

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
