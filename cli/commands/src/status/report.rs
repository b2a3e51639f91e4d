//! The structure of `polyfs status --json`, which the console also reads. Field names are JSON keys.

use polyfs_access::status::{ClusterView, Headless};
use polyfs_master::controller::health::Verdict;
use polyfs_master::entry::Why;
use polyfs_master::status::{LevelStatus, MoveLine, NodeLine, NodeState, RegionCounts};
use polyfs_net::find::FindError;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::Level;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::placement::{ENCRYPTED, Tags};
use serde::{Serialize, Serializer};

use super::facts::Facts;
use super::relays::{self, RelayedRow};
use crate::advice::Remedy;
use crate::cluster::tolerance::ToleranceReport;
use crate::problems::{self, Problem};
use crate::secure::SecuritySummary;
use crate::status::backups::BackupRow;
use crate::status::erasure::ErasureSummary;
use crate::status::mirrors::MirrorRow;
use crate::status::mounts::{LossRow, ProblemRow};
use crate::terminal::outcome::health_name;
use crate::volume::space::SpaceSummary;
use crate::volume::{Listing, VolumeRow};

/// A value that could not be fetched is `None`.
#[derive(Clone, Serialize)]
pub(crate) struct StatusReport {
    cluster_id: Option<String>,
    #[serde(serialize_with = "serialize_health")]
    pub(crate) health: Verdict,
    pub(crate) problems: Vec<Problem>,
    /// `codes` and `hints` have an element for each of these reasons.
    why: Vec<String>,
    codes: Vec<&'static str>,
    hints: Vec<Option<String>>,
    master: Option<NodeId>,
    feature_level: Option<LevelSummary>,
    #[serde(rename = "mrg")]
    master_group: MasterGroup,
    nodes: Vec<NodeRow>,
    moves: Vec<MoveRow>,
    regions: RegionCounts,
    tolerance: ToleranceReport,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    relayed: Vec<RelayedRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    erasure: Option<ErasureSummary>,
    security: SecuritySummary,
    /// The problems that are not among the reasons.
    warnings: Vec<String>,
    warning_codes: Vec<&'static str>,
    host_problems: Vec<HostProblemRow>,
    mount_problems: Option<Vec<ProblemRow>>,
    write_losses: Option<Vec<LossRow>>,
    volumes: Option<Vec<VolumeRow>>,
    space: Option<SpaceSummary>,
    mirrors: Option<Vec<MirrorRow>>,
    backups: Option<Vec<BackupRow>>,
}

impl StatusReport {
    pub(crate) fn new(facts: &Facts) -> Self {
        let (status, listing, advisor) =
            (facts.master(), facts.volumes.as_ref(), &facts.hosts.advisor);
        let (cluster, regions) = match &facts.known {
            ClusterView::Cluster(it) => (it.cluster_id, it.regions),
            ClusterView::Headless(left) => {
                let unavailable = left.unled.len();
                (
                    left.cluster,
                    RegionCounts {
                        unavailable,
                        ..RegionCounts::default()
                    },
                )
            }
        };
        // A reason's own text names the commands of a native installation.
        let reasons = match &facts.error {
            None | Some(FindError::NoMember { .. }) => Vec::from_iter(
                (facts.reasons.iter()).map(|it| (it.released_text(), it.code(), remedy(it))),
            ),
            Some(error) => vec![(
                advisor.describe(error),
                "cluster_not_found",
                Remedy::of_search(error),
            )],
        };
        let hint = |(why, code, remedy): (_, _, Option<_>)| {
            (why, code, remedy.and_then(|it| advisor.hint(&it)))
        };
        let (why, codes, hints): (_, Vec<_>, _) = reasons.into_iter().map(hint).collect();
        let problems = problems::list(facts);
        let others = problems.iter().filter(|it| !codes.contains(&it.code));
        let (warnings, warning_codes) = others.map(|it| (it.released.clone(), it.code)).unzip();
        let mut volumes = listing.map(Listing::rows);
        for row in volumes.iter_mut().flatten() {
            row.placement = facts.placement.row(row.id);
        }
        Self {
            cluster_id: (cluster != Default::default()).then(|| cluster.to_string()),
            health: status.map_or(Verdict::Unavailable, |it| it.health),
            why,
            codes,
            hints,
            master: status.map(|it| it.master),
            feature_level: status.map(|it| LevelSummary::new(&it.level)),
            master_group: MasterGroup {
                members: status.map_or_else(Vec::new, |it| it.mrg.members.clone()),
                leader: status.map(|it| it.mrg.leader),
            },
            nodes: NodeRow::all(facts),
            moves: status.map_or_else(Vec::new, |it| it.moves.iter().map(MoveRow::new).collect()),
            regions,
            tolerance: ToleranceReport::new(&facts.tolerance),
            relayed: relays::rows(&facts.tolerance),
            erasure: facts.blocks.summary(),
            security: facts.security.summary(),
            warnings,
            warning_codes,
            host_problems: problems.iter().flat_map(HostProblemRow::all).collect(),
            problems,
            mount_problems: facts.mounts.problems(),
            write_losses: facts.mounts.losses(),
            volumes,
            space: listing.and_then(Listing::space),
            mirrors: facts.mirrors.rows(),
            backups: facts.backups.rows(),
        }
    }

    /// Takes what is unknown now from an earlier report.
    pub(super) fn fill_from(&mut self, earlier: &Self) {
        for node in &mut self.nodes {
            match earlier.nodes.iter().find(|it| it.id == node.id) {
                Some(old) if self.master.is_none() => {
                    let (state, address) = (node.state, node.address.clone());
                    *node = NodeRow {
                        state,
                        address,
                        ..old.clone()
                    };
                }
                // A new master knows nothing of a node that is down.
                Some(old) if node.version.is_empty() && node.used_bytes == 0 => {
                    (node.used_bytes, node.capacity_bytes) = (old.used_bytes, old.capacity_bytes);
                }
                _ => {}
            }
        }
        self.space = self.space.or(earlier.space);
        self.volumes = self.volumes.take().or_else(|| earlier.volumes.clone());
        self.mirrors = self.mirrors.take().or_else(|| earlier.mirrors.clone());
        self.backups = self.backups.take().or_else(|| earlier.backups.clone());
    }
}

const fn remedy(reason: &HealthReason) -> Option<Remedy> {
    Some(match reason {
        HealthReason::NodesUnreachable { .. } => Remedy::StartNodes,
        HealthReason::RecoveryHint => Remedy::Recover,
        HealthReason::ReplicasDiverged { .. } => Remedy::StopRestoredNode,
        HealthReason::ReplicasSetAside { .. } => Remedy::SalvageSetAside,
        _ => return None,
    })
}

/// A problem that an agent has reported, on one host.
#[derive(Clone, Serialize)]
struct HostProblemRow {
    code: &'static str,
    host: String,
    volume: Option<String>,
    command: String,
}

impl HostProblemRow {
    fn all(problem: &Problem) -> impl Iterator<Item = Self> {
        problem.subject.host.iter().map(|host| Self {
            code: problem.code,
            host: host.clone(),
            volume: problem.subject.volume.clone(),
            command: problem.command.clone(),
        })
    }
}

#[derive(Clone, Serialize)]
struct MasterGroup {
    members: Vec<NodeId>,
    leader: Option<NodeId>,
}

#[derive(Clone, Default, Serialize)]
struct NodeRow {
    /// `None` if only the waypoints know the address.
    id: Option<NodeId>,
    address: String,
    host: Option<String>,
    installation: Option<&'static str>,
    zone: String,
    tags: Option<Tags>,
    copy_only: Option<bool>,
    witness: Option<bool>,
    encrypted: Option<bool>,
    state: &'static str,
    version: String,
    used_bytes: u64,
    capacity_bytes: u64,
    replicas: usize,
    leaders: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    shards: Option<u64>,
}

impl NodeRow {
    fn all(facts: &Facts) -> Vec<Self> {
        let row = |id: Option<NodeId>, state, address: &str| {
            let tags = id.and_then(|id| facts.placement.tags(id));
            Self {
                id,
                address: address.into(),
                state: state_name(state),
                host: id.and_then(|id| facts.hosts.name(id)).map(Into::into),
                installation: id.and_then(|id| facts.hosts.installation_name(id)),
                encrypted: tags.as_ref().map(|it| it.contains(ENCRYPTED)),
                tags,
                copy_only: id.and_then(|id| facts.placement.is_copy_only(id)),
                witness: id.and_then(|id| facts.placement.is_witness(id)),
                shards: id.and_then(|id| facts.blocks.shards_on(id)),
                ..Self::default()
            }
        };
        let measured = |line: &NodeLine| Self {
            zone: line.zone.clone(),
            version: line.version.clone(),
            used_bytes: line.used_bytes,
            capacity_bytes: line.capacity_bytes,
            replicas: line.replicas,
            leaders: line.leaders,
            ..row(Some(line.id), line.state, &line.address)
        };
        match &facts.known {
            ClusterView::Cluster(status) => status.nodes.iter().map(measured).collect(),
            ClusterView::Headless(left) => members(left)
                .map(|(id, state, at)| row(id, state, at))
                .collect(),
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
struct MoveRow {
    group: GroupId,
    from: Option<NodeId>,
    to: NodeId,
    why: &'static str,
    bytes_left: u64,
    seconds_left: u64,
}

impl MoveRow {
    const fn new(line: &MoveLine) -> Self {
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
