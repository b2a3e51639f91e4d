//! A node's queues of paced wake-ups: one [`Pacer`] for each reason, so that long transfers delay no election.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use polyfs_net::notify::Notify;
use polyfs_replication::pacer::{Need, Pacer, Progress};
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

/// Why a quiescent replica must wake, although no client waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeReason {
    /// It has no leader.
    Election,
    /// It or another member may have missed entries or an election.
    CatchUp,
    /// Its log is to be purged after the next checkpoint.
    Purge,
}

const REASONS: [WakeReason; 3] = [WakeReason::Election, WakeReason::CatchUp, WakeReason::Purge];

/// The replicas of a node that wait to be woken.
#[derive(Debug, Default)]
pub struct Wakeups {
    pacers: Mutex<[Pacer; REASONS.len()]>,
    requested: Notify,
    is_throttled: AtomicBool,
}

impl Wakeups {
    pub(super) fn request(
        &self,
        group: GroupId,
        reason: WakeReason,
        due: Instant,
        is_preferred: bool,
    ) {
        self.pacers.lock()[reason as usize].request(group, due, is_preferred);
        self.requested.notify();
    }

    pub(super) fn cancel(&self, group: GroupId) {
        for pacer in self.pacers.lock().iter_mut() {
            pacer.cancel(group);
        }
    }

    /// Whether the node is or was just overloaded, so that work that no client waits for must yield.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.is_throttled.load(Ordering::Acquire)
    }

    pub(super) fn adapt(&self, is_saturated: bool, is_throttled: bool) {
        self.is_throttled.store(is_throttled, Ordering::Release);
        for pacer in self.pacers.lock().iter_mut() {
            pacer.adapt(is_saturated);
        }
    }

    /// Whether no replica waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pacers.lock().iter().all(Pacer::is_empty)
    }

    /// Waits until a replica is queued. Only one task may wait.
    pub async fn pending(&self) {
        while self.is_empty() {
            self.requested.notified().await;
        }
    }

    /// The replicas to wake now. The callbacks must neither wake nor queue a replica.
    pub fn poll(
        &self,
        now: Instant,
        need: &dyn Fn(GroupId, WakeReason) -> Need,
        progress: &dyn Fn(GroupId, WakeReason) -> Progress,
    ) -> Vec<(GroupId, WakeReason)> {
        let (mut pacers, mut ready) = (self.pacers.lock(), Vec::new());
        for reason in REASONS {
            let groups =
                pacers[reason as usize].poll(now, &|group| need(group, reason), &|group| {
                    progress(group, reason)
                });
            ready.extend(groups.into_iter().map(|group| (group, reason)));
        }
        ready
    }
}
