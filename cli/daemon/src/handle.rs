//! What mounts, the console and the metrics exporter need from a node in their own process.

use std::sync::Arc;

use polyfs_access::Access;
use polyfs_access::metrics::Clock;
use polyfs_net::Runtime as _;
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::ids::NodeId;
use polyfs_schema::metrics::{Histogram, MountReport, MountReports};
use polyfs_schema::placement::Tags;
pub use polyfs_server::metrics::REQUESTS;
use polyfs_server::metrics::{Counters, sync_times};
use polyfs_server::node::Node;

/// A shared handle of a running node.
pub trait NodeHandle: Send + Sync {
    /// The node's ID.
    fn id(&self) -> NodeId;

    /// The address that peers connect to.
    fn address(&self) -> String;

    /// Access to the cluster through this node and its connections.
    fn access(&self) -> Access<TokioRuntime>;

    /// Whether the node has stopped or failed.
    fn has_ended(&self) -> bool;

    /// Whether the disk is stalled, or too full for the log.
    fn is_log_stalled(&self) -> bool;

    /// Starts to measure the latency of requests.
    fn measure_requests(&self, clock: Clock);

    /// The node's current metrics.
    fn sample(&self) -> NodeSample;

    /// Stores the report of a mount in this process. Returns whether it was accepted.
    fn insert_mount_report(&self, report: MountReport) -> bool;

    /// The reports of the mounts that report to this node.
    fn mount_reports(&self) -> MountReports;

    /// Replaces the node's tags at the master, in the background. An implementation without tags ignores it.
    fn report_tags(&self, _tags: Tags) {}
}

/// A node's metrics at one moment.
pub struct NodeSample {
    /// The space for file data.
    pub capacity_bytes: u64,
    /// The free space for file data.
    pub free_bytes: u64,
    /// Deleted or overwritten file data that is not free yet, because the log refers to it.
    pub pinned_bytes: u64,
    /// The number of replicas on the node.
    pub replicas: usize,
    /// The number of groups that the node leads.
    pub leaders: usize,
    /// The number of replicas that were ever retired as damaged.
    pub damaged_replicas: usize,
    /// Whether disk operations are stalled although the disk has space.
    pub is_log_stalled: bool,
    /// The verdict of its failure detector.
    pub condition: polyfs_schema::condition::Condition,
    /// The time to write and sync a batch of the log.
    pub sync_times: Histogram,
    /// Request and election counters.
    pub counters: Counters,
}

pub(crate) fn new(node: Node<TokioRuntime>) -> Arc<dyn NodeHandle> {
    Arc::new(Handle(node))
}

struct Handle(Node<TokioRuntime>);

impl NodeHandle for Handle {
    fn report_tags(&self, tags: Tags) {
        self.0.report_tags(tags);
    }

    fn id(&self) -> NodeId {
        self.0.identity().node
    }

    fn address(&self) -> String {
        self.0.address()
    }

    fn access(&self) -> Access<TokioRuntime> {
        Access::inside(self.0.clone())
    }

    fn has_ended(&self) -> bool {
        self.0.is_stopped() || self.0.health().ended().is_some()
    }

    fn is_log_stalled(&self) -> bool {
        self.0.is_log_stalled()
    }

    fn measure_requests(&self, clock: Clock) {
        self.0.metrics().measure_requests(clock);
    }

    fn sample(&self) -> NodeSample {
        let (status, space) = (self.0.status(), self.0.room());
        let replicas = status.replicas.iter();
        NodeSample {
            capacity_bytes: space.total,
            free_bytes: space.free,
            pinned_bytes: self.0.pinned_bytes(),
            replicas: replicas.len(),
            leaders: replicas.filter(|it| it.leader == Some(it.replica)).count(),
            damaged_replicas: status.lost.len(),
            is_log_stalled: status.log_stalled && !self.0.is_full(),
            condition: self.0.condition(),
            sync_times: sync_times(&self.0),
            counters: self.0.metrics().counters(),
        }
    }

    fn insert_mount_report(&self, report: MountReport) -> bool {
        let now = self.0.runtime().now().mono;
        self.0.metrics().reports().insert(now, None, report)
    }

    fn mount_reports(&self) -> MountReports {
        let now = self.0.runtime().now().mono;
        self.0.metrics().reports().collect(now)
    }
}
