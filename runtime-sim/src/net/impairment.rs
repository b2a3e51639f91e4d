//! A direction of a link that half works, as TCP experiences it.

use std::time::Duration;

use super::PEER_TIMEOUT;
use crate::chance;

/// Linux's shortest retransmission timeout. It doubles with each further loss of the same packet.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
/// Fast retransmission repairs most losses within a large frame. One packet in so many bytes needs a timeout if it is lost.
const FLIGHT_BYTES: usize = 24 << 10;

/// The packets that one direction drops.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Impairment {
    pub(crate) loss_percent: u32,
    /// Larger frames never arrive.
    pub(crate) frame_bytes_max: Option<usize>,
}

impl Impairment {
    pub(super) fn drops(self, bytes: usize) -> bool {
        self.frame_bytes_max.is_some_and(|max| bytes > max)
    }

    /// Draws whether one packet is lost.
    pub(super) fn loses_packet(self) -> bool {
        chance::happens(self.loss_percent * 10_000)
    }

    /// Draws the time that retransmissions add to a frame; `None` if the connection times out first. A frame that
    /// `is_queued` behind a retransmission shares its first flight.
    pub(super) fn retransmissions(self, bytes: usize, is_queued: bool) -> Option<Duration> {
        let mut total = Duration::ZERO;
        for _ in usize::from(is_queued)..=bytes / FLIGHT_BYTES {
            let mut waited = Duration::ZERO;
            while self.loses_packet() {
                waited = waited * 2 + RETRANSMISSION_TIMEOUT;
                if waited >= PEER_TIMEOUT {
                    return None;
                }
            }
            total += waited;
        }
        Some(total)
    }
}
