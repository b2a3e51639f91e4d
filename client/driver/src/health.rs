//! Reports a mount's troubles and lost writes to the master. A mount that has neither sends nothing.

use std::sync::Arc;
use std::time::Duration;

use polyfs_access::mount_health;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::NodeId;
use polyfs_schema::mount_health::{
    HealthReport, REPORT_INTERVAL, REPORT_LIFE, Trouble, UNREACHABLE_MAX,
};
use polyfs_schema::time::Instant;

use crate::{ClientHandle, Driver, Inner};

/// An unmount waits this long for the master to record a loss.
pub const LAST_REPORT_LIMIT: Duration = Duration::from_secs(3);

/// See [`on_unreported_loss`].
pub type OnUnreportedLoss = Box<dyn Fn(bool) + Send + Sync>;

/// The state of a mount's reports.
#[derive(Default)]
pub(crate) struct Reporter {
    /// The ID, sequence number and name of the last report.
    last: HealthReport,
    check_at: Instant,
    is_sending: bool,
    /// The master may show earlier troubles until then.
    shown_until: Instant,
    /// The nodes that the last check found unreachable.
    unreachable: Vec<NodeId>,
    /// The losses so far, and how many of them the master has recorded.
    losses: u64,
    recorded: u64,
    on_unreported_loss: Option<OnUnreportedLoss>,
}

impl Reporter {
    pub(crate) fn note_loss(&mut self) {
        self.losses += 1;
        self.announce_loss();
    }

    /// A command without a mount point reports its losses to its user.
    fn has_unreported_loss(&self) -> bool {
        self.recorded < self.losses && !self.last.mount.mountpoint.is_empty()
    }

    fn announce_loss(&self) {
        if let Some(callback) = &self.on_unreported_loss {
            callback(self.has_unreported_loss());
        }
    }

    /// Whether the mount must check again within a second, even if it is dormant.
    pub(crate) fn is_active(&self, now: Instant) -> bool {
        now < self.shown_until
    }
}

/// Names the mount in its reports, and enables those of losses. Both names have at most 255 bytes.
pub fn set_name(client: &ClientHandle, host: &str, mountpoint: &str) {
    let mount = &mut client.0.inner().lock().reporter.last.mount;
    (mount.host, mount.mountpoint) = (host.into(), mountpoint.into());
}

/// Sets a callback that learns whether the mount has a loss that the master has yet to record, so that a successor can
/// take it over. `is_inherited` is the predecessor's last value. The callback runs under a lock and must not block.
pub fn on_unreported_loss(client: &ClientHandle, is_inherited: bool, callback: OnUnreportedLoss) {
    let reporter = &mut client.0.inner().lock().reporter;
    reporter.losses += u64::from(is_inherited);
    reporter.on_unreported_loss = Some(callback);
    reporter.announce_loss();
}

impl<R: Runtime> Driver<R> {
    /// Sends a report if one is due.
    pub(crate) fn report_health(self: &Arc<Self>, now: Instant) {
        let inner = &mut *self.inner.lock();
        if now < inner.reporter.check_at || inner.reporter.is_sending {
            return;
        }
        // Ticks are up to an interval apart, and none may be skipped.
        inner.reporter.check_at = now + REPORT_INTERVAL * 3 / 4;
        let troubles = inner.client.troubles();
        let has_news = !troubles.is_empty() || inner.reporter.has_unreported_loss();
        if !has_news && !inner.reporter.is_active(now) || !self.can_report() {
            return;
        }
        if has_news {
            inner.reporter.shown_until = now + REPORT_LIFE;
        }
        let report = self.next_report(inner, troubles);
        inner.reporter.is_sending = true;
        let (mount, losses) = (Arc::clone(self), inner.reporter.losses);
        self.access.runtime().spawn(async move {
            let is_clear = report.troubles.is_empty();
            let is_accepted = mount_health::report(&mount.access, report).await;
            let reporter = &mut mount.inner.lock().reporter;
            reporter.is_sending = false;
            if is_accepted && is_clear {
                reporter.shown_until = Instant::default();
            }
            if is_accepted && reporter.recorded < losses {
                reporter.recorded = losses;
                reporter.announce_loss();
            }
        });
    }

    /// Calls `then` once the master has recorded all losses of a mount that has ended, or has had its time.
    pub(crate) fn report_last_loss(self: &Arc<Self>, then: impl FnOnce() + Send + 'static) {
        let report = {
            let inner = &mut *self.inner.lock();
            let is_due = inner.reporter.has_unreported_loss() && self.can_report();
            is_due.then(|| self.next_report(inner, Vec::new()))
        };
        let Some(report) = report else {
            return then();
        };
        let access = self.access.clone();
        self.access.runtime().spawn(async move {
            if !mount_health::report_within(&access, report, LAST_REPORT_LIMIT).await {
                tracing::warn!("cannot report the lost writes to the master; no alert will fire");
            }
            then();
        });
    }

    /// A stale mount leaves nothing on the nodes.
    fn can_report(&self) -> bool {
        self.stale.is_none() && !self.access.is_stopped()
    }

    fn next_report(&self, inner: &mut Inner, mut troubles: Vec<Trouble>) -> HealthReport {
        let (client, reporter) = (&inner.client, &mut inner.reporter);
        let before = std::mem::take(&mut reporter.unreachable);
        for trouble in &mut troubles {
            for node in client.replica_nodes(trouble.region) {
                let is_reached = self.reaches(node);
                reporter.unreachable.extend((!is_reached).then_some(node));
                // Requests need a moment to resume after a link has.
                if !is_reached || before.contains(&node) {
                    trouble.unreachable.push(node);
                }
            }
            // The leader matters most.
            let leader = trouble.leader;
            trouble.unreachable.sort_by_key(|it| Some(*it) != leader);
            trouble.unreachable.truncate(UNREACHABLE_MAX);
        }
        if reporter.last.sequence == 0 {
            reporter.last.id = self.access.runtime().random();
            reporter.last.mount.volume = client.volume().into();
        }
        reporter.last.sequence += 1;
        let mut report = reporter.last.clone();
        (report.troubles, report.has_lost_writes) = (troubles, reporter.has_unreported_loss());
        report
    }

    fn reaches(&self, node: NodeId) -> bool {
        let link = self.access.links().stats(node);
        self.access.local_node() == Some(node) || link.is_some_and(|it| it.is_responsive())
    }
}
