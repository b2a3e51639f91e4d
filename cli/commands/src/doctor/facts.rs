//! Everything that the checks of a cluster read. Gathering it works without a quorum, and with nodes of any release.

use polyfs_access::diagnosis::Response;
use polyfs_access::status::ClusterView;
use polyfs_access::tolerance::Depth;
use polyfs_master::status::NodeState;
use polyfs_master::tolerance::Tolerance;
use polyfs_schema::diagnosis::Diagnosis;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::HealthReason;

use super::network::Links;
use crate::cluster::hosts::Hosts;
use crate::cluster::{ClusterAccess, tolerance};
use crate::secure::{SecurityWarning, Survey};
use crate::status::backups::Backups;
use crate::status::erasure::SealedBlocks;
use crate::status::mirrors::Mirrors;
use crate::status::mounts::Mounts;
use crate::status::report::StatusReport;
use crate::status::{self, Observation};
use crate::volume::policy::Placement;

pub(crate) struct Facts {
    pub(crate) known: ClusterView,
    pub(super) reasons: Vec<HealthReason>,
    pub(crate) status: StatusReport,
    pub(super) security_warnings: Vec<SecurityWarning>,
    pub(crate) hosts: Hosts,
    pub(super) nodes: Vec<Node>,
    pub(super) links: Links,
    pub(super) tolerance: Tolerance,
}

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) address: String,
    pub(super) zone: String,
    /// The master's opinion, if there is a master.
    pub(super) is_up: bool,
    pub(super) response: Option<Response>,
}

impl Node {
    pub(super) fn all(known: &ClusterView) -> Vec<Self> {
        let node = |id, address: &str, zone: &str, is_up| Self {
            id,
            address: address.into(),
            zone: zone.into(),
            is_up,
            response: None,
        };
        match known {
            ClusterView::Cluster(status) => {
                let is_up = |state| !matches!(state, NodeState::Silent | NodeState::Dead);
                let all = status.nodes.iter();
                all.map(|it| node(it.id, &it.address, &it.zone, is_up(it.state)))
                    .collect()
            }
            ClusterView::Headless(left) => {
                let all = left.reachable.iter().chain(&left.unreachable);
                all.map(|(id, at)| node(*id, at, "", left.reachable.contains_key(id)))
                    .collect()
            }
        }
    }

    pub(super) fn diagnosis(&self) -> Option<&Diagnosis> {
        self.response.as_ref()?.diagnosis.as_ref()
    }

    pub(super) fn host_and_port(&self) -> (&str, &str) {
        let (host, port) = self.address.rsplit_once(':').unwrap_or((&self.address, ""));
        (host.trim_matches(['[', ']']), port)
    }
}

impl Facts {
    pub(crate) async fn gather(access: &ClusterAccess, waypoints: &[String], depth: Depth) -> Self {
        let (known, reasons, volumes) = status::look_with_volumes(access).await;
        let mut nodes = Node::all(&known);
        let (security, blocks, mirrors, hosts, backups, placement, mounts) = tokio::join!(
            Survey::of(access, &known),
            SealedBlocks::fetch(access, &known),
            Mirrors::fetch(access, &known),
            Hosts::fetch(access, &known),
            Backups::fetch(access, &known),
            Placement::fetch(access, &known),
            Mounts::fetch(access, &known)
        );
        let mut assessment = tolerance::assess(access, (&known, &hosts), waypoints, depth).await;
        for node in &mut nodes {
            node.response = assessment.responses.remove(&node.id);
        }
        // A copy-only node may be away. If it still votes, status has a reason for that.
        nodes.retain(|it| it.is_up || placement.is_copy_only(it.id) != Some(true));
        let observed = Observation {
            known,
            reasons,
            tolerance: assessment.tolerance,
            volumes,
            security,
            blocks,
            mirrors,
            hosts,
            backups,
            placement,
            mounts,
        };
        Self {
            status: observed.report(),
            known: observed.known,
            reasons: observed.reasons,
            security_warnings: observed.security.warnings(),
            hosts: observed.hosts,
            nodes,
            links: Links {
                round_trips: assessment.round_trips,
                routes: access.links().routes(false, None),
            },
            tolerance: observed.tolerance,
        }
    }
}
