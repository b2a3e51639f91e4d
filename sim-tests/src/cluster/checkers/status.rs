//! Status reports what mounts experience: it is not `ok` once a call has been stuck for 10 s, and it is `unavailable` once
//! a read has been stuck for so long on every mount.

use std::time::Duration;

use polyfs_model::availability::STUCK;
use polyfs_schema::status::Verdict;

use crate::cluster::faults::Scope;
use crate::cluster::{Cluster, Fault, POLL_INTERVAL};
use crate::workload::Seat;

/// A call must still wait this long after the report. One that is about to be retried on a repaired cluster is not stuck.
const GRACE: Duration = Duration::from_secs(2);

/// A call in progress on a healthy mount.
#[derive(Clone, Copy, Debug)]
pub struct PendingCall {
    /// When it began, in true time.
    pub began: Duration,
    /// Whether it reads file data.
    pub is_read: bool,
}

/// The best verdict that is true, given the pending calls of each mount.
fn best_verdict(mounts: &[Vec<PendingCall>], reported: Duration) -> Verdict {
    let is_stuck = |call: &PendingCall| call.began + STUCK <= reported;
    let cannot_read = |calls: &Vec<PendingCall>| calls.iter().any(|it| it.is_read && is_stuck(it));
    if !mounts.iter().flatten().any(is_stuck) {
        Verdict::Ok
    } else if mounts.iter().all(cannot_read) {
        Verdict::Unavailable
    } else {
        Verdict::Degraded
    }
}

impl Cluster {
    /// Compares the master's reports with the pending calls of each mount. Never returns.
    pub(in crate::cluster) async fn check_status(
        &self,
        pending: &dyn Fn() -> Vec<Vec<PendingCall>>,
    ) {
        loop {
            let (reported, before) = (self.world.now(), self.shared.status.lock().0);
            self.world.sleep(2 * POLL_INTERVAL).await;
            let verdict = match &*self.shared.status.lock() {
                (count, Some(status)) if *count > before => status.health,
                _ => continue,
            };
            if best_verdict(&pending(), reported) == Verdict::Ok {
                continue;
            }
            self.world.sleep(GRACE).await;
            match (best_verdict(&pending(), reported), verdict) {
                (Verdict::Ok, _) => {}
                (Verdict::Degraded, Verdict::Degraded) | (_, Verdict::Unavailable) => {
                    self.shared.seen.mark("stuck calls reported");
                }
                (best, _) => {
                    self.note(format!("status was {verdict:?} at {reported:.1?}"));
                    (self.shared.laws).break_one(format!(
                        "status hides stuck calls: it is {verdict:?}, not {best:?}"
                    ));
                }
            }
        }
    }

    /// The pending calls of the mounts outside the nodes, since a fault last struck a mount.
    pub(in crate::cluster) fn pending_calls(&self) -> Vec<Vec<PendingCall>> {
        let faults = self.shared.story.faults();
        let of_mounts = faults.iter().filter(|it| {
            it.fault.scope() == Scope::Mount
                || matches!(it.fault, Fault::Halves | Fault::LongOutage)
        });
        let healthy_since = of_mounts.map(|it| it.to.unwrap_or(Duration::MAX)).max();
        let pending = |mount| {
            let calls = self.shared.notes.pending(Seat(mount)).into_iter();
            (calls.filter(|(began, _)| Some(*began) > healthy_since))
                .map(|(began, is_read)| PendingCall { began, is_read })
                .collect()
        };
        (0..).take(self.plan.mounts_outside).map(pending).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stuck_reads_on_every_mount_make_a_cluster_unavailable() {
        let call = |began, is_read| {
            let began = Duration::from_secs(began);
            vec![PendingCall { began, is_read }]
        };
        let best = |mounts: &[_]| best_verdict(mounts, Duration::from_secs(20));
        assert_eq!(best(&[]), Verdict::Ok);
        assert_eq!(best(&[call(11, true)]), Verdict::Ok);
        assert_eq!(best(&[call(10, false)]), Verdict::Degraded);
        assert_eq!(best(&[call(10, true), Vec::new()]), Verdict::Degraded);
        assert_eq!(best(&[call(10, true), call(5, true)]), Verdict::Unavailable);
    }
}
