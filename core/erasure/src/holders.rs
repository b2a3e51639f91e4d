//! Tracks slow and unreachable holders, so that only the first read waits for one.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Instant;

/// A response is overdue after this long, plus a multiple of the usual latency.
const PATIENCE_MIN: Duration = Duration::from_millis(200);
const LATENCY_FACTOR: u32 = 4;
/// The pause between two trial reads from a slow holder.
const TRIAL_PAUSE: Duration = Duration::from_secs(2);

/// One reader's experience of all holders.
#[derive(Debug, Default)]
pub struct HolderHealth {
    /// A moving average over all holders, so that the reader's own slow link is blamed on none of them.
    latency: Duration,
    /// The time of each slow holder's next trial; `None` during a trial.
    slow: SortedMap<NodeId, Option<Instant>>,
}

impl HolderHealth {
    /// How long a response may take before its holder counts as slow.
    #[must_use]
    pub fn patience(&self) -> Duration {
        PATIENCE_MIN + self.latency * LATENCY_FACTOR
    }

    /// Whether reads should bypass the holder.
    #[must_use]
    pub fn is_slow(&self, node: NodeId) -> bool {
        self.slow.contains_key(&node)
    }

    /// Records an overdue response or a failed connection.
    pub fn mark_slow(&mut self, now: Instant, node: NodeId) {
        self.slow.entry(node).or_insert(Some(now + TRIAL_PAUSE));
    }

    /// Records a response that a read has waited for.
    pub fn responded(&mut self, node: NodeId, latency: Duration) {
        self.latency = (self.latency * 7 + latency.min(self.patience() * 2)) / 8;
        if latency < self.patience() {
            self.slow.remove(&node);
        }
    }

    /// Whether to send the holder a read that nothing waits for. If so, [`Self::end_trial`] must follow.
    pub fn begin_trial(&mut self, now: Instant, node: NodeId) -> bool {
        self.slow
            .get_mut(&node)
            .is_some_and(|next| next.take_if(|at| *at <= now).is_some())
    }

    /// Records a trial's latency, or `None` if it got no response.
    pub fn end_trial(&mut self, now: Instant, node: NodeId, latency: Option<Duration>) {
        self.slow.remove(&node);
        if latency.is_none_or(|latency| latency >= self.patience()) {
            self.mark_slow(now, node);
        }
    }
}
