//! What mounts report to the master about stuck calls, failed calls and lost writes. Level 10.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{GroupId, NodeId};
use crate::status::Verdict;
use crate::time::Timestamp;

/// A request is stuck after this long without progress. A failover and the recall of a lease together take less.
pub const STUCK_AFTER: Duration = Duration::from_secs(5);
/// A mount with troubles reports this often.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A new master has every mount's report within this time: a mount may spend one interval on the previous master.
pub const FIRST_REPORT_WITHIN: Duration = Duration::from_millis(2500);
/// The master forgets a report that is not repeated for this long.
pub const REPORT_LIFE: Duration = Duration::from_secs(5);
/// The most troubles in a report.
pub const TROUBLES_MAX: usize = 8;
/// The most unreachable nodes in a trouble.
pub const UNREACHABLE_MAX: usize = 16;
/// The longest name of a volume, host or mount point in a report.
pub const LABEL_BYTES_MAX: usize = 255;

/// Identifies a mount to people. The master verifies only the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MountName {
    /// The volume's name.
    pub volume: String,
    /// The machine's name, or else its address.
    pub host: String,
    /// Empty for a command that reads or writes the volume without mounting it.
    pub mountpoint: String,
}

/// The stuck and failed reads, or changes, of one mount in one region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    /// The region.
    pub region: GroupId,
    /// Whether the requests only read.
    pub is_read: bool,
    /// The node that the mount takes for the region's leader.
    pub leader: Option<NodeId>,
    /// The nodes of the region from which the mount receives nothing at all.
    pub unreachable: Vec<NodeId>,
    /// How long the requests have made no progress.
    pub waited: Duration,
    /// The requests that still wait.
    pub stuck: u32,
    /// The requests that have recently failed with EIO.
    pub failed: u32,
    /// The region has responded to all of them that it lacks the data.
    pub is_data_lost: bool,
}

impl Trouble {
    /// A trouble without any requests.
    #[must_use]
    pub const fn new(region: GroupId, is_read: bool) -> Self {
        Self {
            region,
            is_read,
            leader: None,
            unreachable: Vec::new(),
            waited: Duration::ZERO,
            stuck: 0,
            failed: 0,
            is_data_lost: false,
        }
    }
}

/// A mount's current troubles. It replaces the mount's earlier report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    /// Identifies the mount's process. Random, so that no other mount can replace the report.
    pub id: u64,
    /// Rises with each report.
    pub sequence: u64,
    /// The mount.
    pub mount: MountName,
    /// The worst first.
    pub troubles: Vec<Trouble>,
    /// The mount has lost buffered writes, and the master has not confirmed that it has recorded the loss.
    pub has_lost_writes: bool,
}

impl HealthReport {
    /// Whether no list or name is too long.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let (mount, mut troubles) = (&self.mount, self.troubles.iter());
        let names = [&mount.volume, &mount.host, &mount.mountpoint];
        names.iter().all(|name| name.len() <= LABEL_BYTES_MAX)
            && troubles.len() <= TROUBLES_MAX
            && troubles.all(|it| it.unreachable.len() <= UNREACHABLE_MAX)
    }
}

/// What the master blames for a trouble.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Culprit {
    /// The region has no leader.
    NoLeader,
    /// The region needs this node, whose disk is full or stalled.
    Disk(NodeId),
    /// The master reaches the region's leader on this node, and the mount does not.
    Link(NodeId),
    /// The region's leader on this node does not complete the requests.
    Node(NodeId),
    /// The region lacks the data.
    LostData,
}

impl Culprit {
    /// Its stable name in JSON and metrics.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::NoLeader => "no_leader",
            Self::Disk(_) => "disk",
            Self::Link(_) => "link",
            Self::Node(_) => "node",
            Self::LostData => "lost_data",
        }
    }

    /// The node that it names.
    #[must_use]
    pub const fn node(self) -> Option<NodeId> {
        match self {
            Self::Disk(node) | Self::Link(node) | Self::Node(node) => Some(node),
            Self::NoLeader | Self::LostData => None,
        }
    }
}

/// A trouble, as the master judges it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountProblem {
    /// The mount.
    pub mount: MountName,
    /// What it has reported.
    pub trouble: Trouble,
    /// The likely cause.
    pub culprit: Culprit,
    /// The effect on the cluster's health.
    pub verdict: Verdict,
}

impl MountProblem {
    /// A problem that degrades the cluster.
    #[must_use]
    pub const fn new(mount: MountName, trouble: Trouble, culprit: Culprit) -> Self {
        Self {
            mount,
            trouble,
            culprit,
            verdict: Verdict::Degraded,
        }
    }
}

/// The master's record of a mount's latest loss of writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLoss {
    /// The mount.
    pub mount: MountName,
    /// When the master received the report, by its clock.
    pub at: Timestamp,
}

/// What the master knows of all mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountHealth {
    /// The worst first.
    pub problems: Vec<MountProblem>,
    /// The mounts that have recently lost writes, each with the age of its latest loss.
    pub losses: Vec<(MountName, Duration)>,
}

/// A request to the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountHealthRequest {
    /// It needs no session, because a mount loses writes when it has lost its session.
    Report(Box<HealthReport>),
    /// Lists the problems and losses.
    List,
}

/// The response to a [`MountHealthRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountHealthReply {
    /// The report need not be repeated.
    Done,
    /// The report's loss is not recorded yet.
    Retry,
    /// The response to [`MountHealthRequest::List`].
    Health(MountHealth),
}
