//! The verdicts of the nodes' failure detectors, and the reasons that status gives for them.

use alloc::string::String;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::condition::{Condition, Fitness, Resource};
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::time::Instant;

/// Status names an outlier after this time, which a burst of delays does not reach.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// A slow disk degrades the cluster from this delay on. Below it, it may only be a busy hard disk among SSDs.
const DEGRADING_DISK_DELAY: Duration = Duration::from_millis(400);

/// The verdict in each node's last heartbeat, and when the node last became an outlier.
#[derive(Clone)]
pub(super) struct Conditions(SortedMap<NodeId, (Condition, Instant)>);

impl Conditions {
    pub(super) const NONE: Self = Self(SortedMap::new());

    /// Returns whether the node was healthy, and is an outlier now.
    pub(super) fn record(&mut self, now: Instant, node: NodeId, condition: Condition) -> bool {
        let known = self.0.get(&node);
        let known = known.filter(|(it, _)| it.fitness >= Fitness::Slow);
        let since = known.map_or(now, |(_, since)| *since);
        let before = self.0.insert(node, (condition, since));
        condition.fitness >= Fitness::Slow
            && before.is_some_and(|it| it.0.fitness == Fitness::Healthy)
    }

    pub(super) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.0.retain(|node, _| is_member(node));
    }

    /// `None` until the node has reported one.
    pub(super) fn of(&self, node: NodeId) -> Option<Condition> {
        self.0.get(&node).map(|(condition, _)| *condition)
    }

    /// The reason that names a lasting outlier, and whether it degrades the cluster.
    pub(super) fn reason(
        &self,
        now: Instant,
        node: NodeId,
        address: &str,
    ) -> Option<(HealthReason, bool)> {
        let (condition, since) = self.0.get(&node)?;
        if condition.fitness < Fitness::Slow || now.since(*since) < REPORTED_AFTER {
            return None;
        }
        let millis = u64::try_from(condition.delay.as_millis()).unwrap_or(u64::MAX);
        let address = String::from(address);
        let reason = match condition.resource {
            Resource::Disk => HealthReason::DiskSlow {
                millis,
                node,
                address,
            },
            Resource::Link(peer) => HealthReason::LinkSlow {
                millis,
                peer,
                node,
                address,
            },
            Resource::Processor => HealthReason::ProcessorSlow {
                millis,
                node,
                address,
            },
            Resource::Network => HealthReason::NetworkSlow {
                millis,
                node,
                address,
            },
        };
        let is_mild =
            condition.resource == Resource::Disk && condition.delay < DEGRADING_DISK_DELAY;
        Some((reason, !is_mild))
    }
}
