//! Detects a peer that has gone silent, and a path that has stopped carrying frames.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use polyfs_replication::route::STALL;
use polyfs_schema::limits::{ROUND_TRIP_MAX, SILENCE_MAX};

use polyfs_schema::time::Instant;

use super::{CHECK_EVERY, Conn};
use crate::runtime::Runtime;

impl Conn {
    /// Whether the peer owes a response, and has not even acknowledged a ping for [`STALL`].
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.is_unanswered_for(STALL)
    }

    /// The same for `span` and two round trips.
    #[must_use]
    pub fn is_unanswered_for(&self, span: Duration) -> bool {
        self.until_unanswered_for(span)
            .is_some_and(|it| it.is_zero())
    }

    /// `None` if the peer owes nothing.
    fn until_unanswered_for(&self, span: Duration) -> Option<Duration> {
        let out = self.out.lock();
        let out = out.as_ref().filter(|it| it.awaits_peer())?;
        let limit = span + out.outbox.round_trip().min(ROUND_TRIP_MAX) * 2;
        Some(limit.saturating_sub((self.clock)().since(out.unanswered_since)))
    }

    /// For how long no bulk data has moved in either direction.
    #[must_use]
    pub fn idle_time(&self) -> Duration {
        (self.clock)().since(self.bulk_bytes.last_moved())
    }

    /// How long an acknowledgement takes now.
    pub(crate) fn latency(&self) -> Duration {
        let (now, out) = ((self.clock)(), self.out.lock());
        (out.as_ref()).map_or(Duration::ZERO, |out| out.outbox.latency(now))
    }

    /// Makes [`Self::latency`] current.
    pub(crate) fn ping(&self) {
        if let Some(out) = self.out.lock().as_mut() {
            out.outbox.ping();
            self.wake_writer(out);
        }
    }

    /// Whether it is direct, and waits for one of a series of retransmissions.
    pub(crate) fn is_losing_packets(&self) -> bool {
        let (now, out) = ((self.clock)(), self.out.lock());
        self.relay.is_none() && (out.as_ref()).is_some_and(|out| out.outbox.is_losing_packets(now))
    }

    /// The latest wait for a retransmission that has ended since the last call.
    #[must_use]
    pub fn take_retransmission(&self) -> Option<Range<Instant>> {
        self.out.lock().as_mut()?.outbox.take_retransmission()
    }

    /// Sets the function that is called at each check while the connection is stalled or losing packets.
    pub(crate) fn on_stall(&self, report: Box<dyn Fn() + Send + Sync>) {
        self.on_stall.get_or_init(|| report);
    }

    /// Pings a quiet peer that owes a response, and closes the connection if it stays silent. TCP cannot detect that
    /// behind a proxy.
    pub(super) async fn watch_peer<R: Runtime>(self: Arc<Self>, runtime: R) {
        while self.is_open() {
            self.watchdog.notified().await;
            // Counted in checks, so that a pause of this process is not blamed on the peer.
            let mut observed = Duration::ZERO;
            loop {
                // A stall is reported at once: an election may have to follow within the same pause.
                let until_stall = self.until_unanswered_for(STALL);
                let early = until_stall.filter(|it| !it.is_zero() && *it < CHECK_EVERY);
                match early {
                    Some(span) => runtime.sleep(span).await,
                    None => runtime.rest(CHECK_EVERY).await,
                }
                let Some(silence) = self.check_peer() else {
                    break;
                };
                observed = silence.min(observed + early.unwrap_or(CHECK_EVERY));
                if observed >= SILENCE_MAX {
                    tracing::info!(peer = ?self.peer, "peer is unresponsive; closing the connection");
                    return self.close();
                }
                if let Some(report) = self.on_stall.get()
                    && (self.is_stalled() || self.is_losing_packets())
                {
                    report();
                }
            }
        }
    }

    /// How long the peer has been silent; `None` if it owes nothing.
    fn check_peer(&self) -> Option<Duration> {
        let mut out = self.out.lock();
        let out = out.as_mut()?;
        out.is_watched = out.awaits_peer();
        let now = (self.clock)();
        let silence = now.since(out.silent_since);
        // Frames may keep arriving while none gets through in the other direction.
        let is_unanswered = now.since(out.unanswered_since) >= CHECK_EVERY * 3 / 2;
        if out.is_watched && (silence >= CHECK_EVERY / 2 || is_unanswered) {
            out.outbox.ping();
            self.wake_writer(out);
        }
        out.is_watched.then_some(silence)
    }
}
