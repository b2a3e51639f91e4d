//! The structure of `polyfs status --json`, which `doctor` and the console also read. Field names are JSON keys.

use polyfs_access::status::Headless;
use polyfs_master::controller::health::Verdict;
use polyfs_master::entry::Why;
use polyfs_master::status::{LevelStatus, MoveLine, NodeLine, NodeState, RegionCounts};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::Level;
use polyfs_schema::placement::Tags;
use serde::{Serialize, Serializer};

use super::relays::RelayedRow;
use crate::cluster::hosts::HostProblemRow;
use crate::cluster::tolerance::ToleranceReport;
use crate::secure::SecuritySummary;
use crate::status::backups::BackupRow;
use crate::status::erasure::ErasureSummary;
use crate::status::mirrors::MirrorRow;
use crate::status::mounts::{LossRow, ProblemRow};
use crate::terminal::outcome::health_name;
use crate::volume::VolumeRow;
use crate::volume::recreated::Recreated;
use crate::volume::snapshot_limit::LimitWarning;
use crate::volume::space::SpaceSummary;

/// A value that could not be fetched is `None`.
#[derive(Clone, Serialize)]
pub(crate) struct StatusReport {
    pub(super) cluster_id: Option<String>,
    #[serde(serialize_with = "serialize_health")]
    pub(crate) health: Verdict,
    /// `codes` and `hints` have an element for each of these reasons.
    pub(super) why: Vec<String>,
    pub(super) codes: Vec<&'static str>,
    pub(super) hints: Vec<Option<String>>,
    pub(super) master: Option<NodeId>,
    pub(super) feature_level: Option<LevelSummary>,
    #[serde(rename = "mrg")]
    pub(super) master_group: MasterGroup,
    pub(crate) nodes: Vec<NodeRow>,
    pub(super) moves: Vec<MoveRow>,
    pub(super) regions: RegionCounts,
    pub(super) tolerance: ToleranceReport,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) relayed: Vec<RelayedRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) erasure: Option<ErasureSummary>,
    pub(crate) security: SecuritySummary,
    pub(super) warnings: Vec<String>,
    pub(super) warning_codes: Vec<&'static str>,
    pub(super) host_problems: Vec<HostProblemRow>,
    pub(super) mount_problems: Option<Vec<ProblemRow>>,
    pub(super) write_losses: Option<Vec<LossRow>>,
    pub(crate) volumes: Option<Vec<VolumeRow>>,
    pub(super) space: Option<SpaceSummary>,
    /// The JSON has them in `warnings`.
    #[serde(skip)]
    pub(crate) limit_warnings: Vec<LimitWarning>,
    /// The JSON has them in `warnings`.
    #[serde(skip)]
    pub(crate) recreated: Vec<Recreated>,
    pub(crate) mirrors: Option<Vec<MirrorRow>>,
    pub(crate) backups: Option<Vec<BackupRow>>,
}

#[derive(Clone, Serialize)]
pub(super) struct MasterGroup {
    pub(super) members: Vec<NodeId>,
    pub(super) leader: Option<NodeId>,
}

#[derive(Clone, Default, Serialize)]
pub(crate) struct NodeRow {
    /// `None` if only the waypoints know the address.
    pub(crate) id: Option<NodeId>,
    address: String,
    pub(super) host: Option<String>,
    pub(super) installation: Option<&'static str>,
    zone: String,
    pub(super) tags: Option<Tags>,
    pub(crate) copy_only: Option<bool>,
    pub(crate) encrypted: Option<bool>,
    state: &'static str,
    version: String,
    used_bytes: u64,
    capacity_bytes: u64,
    replicas: usize,
    leaders: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shards: Option<u64>,
}

impl NodeRow {
    pub(super) fn new(line: &NodeLine) -> Self {
        Self {
            id: Some(line.id),
            address: line.address.clone(),
            host: None,
            installation: None,
            tags: None,
            copy_only: None,
            encrypted: None,
            zone: line.zone.clone(),
            state: state_name(line.state),
            version: line.version.clone(),
            used_bytes: line.used_bytes,
            capacity_bytes: line.capacity_bytes,
            replicas: line.replicas,
            leaders: line.leaders,
            shards: None,
        }
    }

    pub(super) fn without_master(left: &Headless) -> Vec<Self> {
        let rows = members(left).map(|(id, state, address)| Self {
            id,
            address: address.into(),
            state: state_name(state),
            ..Self::default()
        });
        rows.collect()
    }

    /// Takes the fields that only the master knows from an earlier row of this node.
    pub(crate) fn fill_from(&mut self, earlier: &Self) {
        self.zone.clone_from(&earlier.zone);
        self.tags.clone_from(&earlier.tags);
        self.copy_only = earlier.copy_only;
        self.encrypted = earlier.encrypted;
        self.version.clone_from(&earlier.version);
        self.used_bytes = earlier.used_bytes;
        self.capacity_bytes = earlier.capacity_bytes;
        self.replicas = earlier.replicas;
        if self.host.is_none() {
            self.host.clone_from(&earlier.host);
        }
    }
}

#[derive(Clone, Serialize)]
pub(super) struct LevelSummary {
    current: Level,
    newest: Level,
    held_back_by: Vec<NodeId>,
    waiting_for_mounts: bool,
}

impl LevelSummary {
    pub(super) fn new(level: &LevelStatus) -> Self {
        Self {
            current: level.current,
            newest: level.newest,
            held_back_by: level.held_back_by.clone(),
            waiting_for_mounts: waits_for_mounts(level),
        }
    }
}

#[derive(Clone, Serialize)]
pub(super) struct MoveRow {
    group: GroupId,
    from: Option<NodeId>,
    to: NodeId,
    why: &'static str,
    bytes_left: u64,
    seconds_left: u64,
}

impl MoveRow {
    pub(super) const fn new(line: &MoveLine) -> Self {
        Self {
            group: line.group,
            from: line.from,
            to: line.to,
            why: cause_name(line.why),
            bytes_left: line.bytes_left,
            seconds_left: line.seconds_left,
        }
    }
}

/// The ID, state and address of each member of a cluster without a master.
pub(super) fn members(left: &Headless) -> impl Iterator<Item = (Option<NodeId>, NodeState, &str)> {
    let up = left.reachable.iter().map(|it| (it, NodeState::Alive));
    let down = left.unreachable.iter().map(|it| (it, NodeState::Silent));
    let unknown = left.nobody_at.iter();
    up.chain(down)
        .map(|((id, at), state)| (Some(*id), state, at.as_str()))
        .chain(unknown.map(|at| (None, NodeState::Silent, at.as_str())))
}

fn serialize_health<S: Serializer>(health: &Verdict, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(health_name(*health))
}

pub(super) const fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Alive => "alive",
        NodeState::Silent => "silent",
        NodeState::Dead => "dead",
        NodeState::Draining => "draining",
        NodeState::Stalled => "stalled",
    }
}

pub(super) const fn cause_name(why: Why) -> &'static str {
    match why {
        Why::Growth => "growth",
        Why::Repair => "repair",
        Why::Drain => "drain",
        Why::Zone => "zone",
        Why::Full => "full",
        Why::Balance => "balance",
        Why::Disks => "disks",
        Why::Locality => "locality",
    }
}

/// Whether every node supports a higher level. The master names the mounts that do not among its reasons.
pub(super) fn waits_for_mounts(level: &LevelStatus) -> bool {
    level.current < level.newest && level.held_back_by.is_empty()
}
