//! Everything that the checks of a cluster read. Gathering it works without a quorum, and with nodes of any release.

use std::collections::BTreeSet;

use polyfs_access::diagnosis::{self, Response};
use polyfs_access::status::Known;
use polyfs_master::status::{ClusterStatus, NodeState};
use polyfs_schema::diagnosis::{Diagnosis, Quorum};
use polyfs_schema::ids::NodeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::status::Verdict;

use super::network::Links;
use crate::backup_status::Backups;
use crate::cluster::ClusterAccess;
use crate::erasure::SealedBlocks;
use crate::hosts::Hosts;
use crate::mirror_status::Mirrors;
use crate::secure::{SecurityWarning, Survey};
use crate::status::report::StatusReport;
use crate::status::{self, Observation};

pub(crate) struct Facts {
    pub(crate) known: Known,
    pub(crate) status: StatusReport,
    pub(super) security_warnings: Vec<SecurityWarning>,
    pub(crate) hosts: Hosts,
    pub(super) nodes: Vec<Node>,
    pub(super) links: Links,
    /// Empty if they are unknown.
    pub(super) quorums: BTreeSet<Quorum>,
    /// Whether the quorums are derived from the region map, which lacks the state of replicas.
    pub(super) is_estimate: bool,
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
    pub(super) fn all(known: &Known) -> Vec<Self> {
        let node = |id, address: &str, zone: &str, is_up| Self {
            id,
            address: address.into(),
            zone: zone.into(),
            is_up,
            response: None,
        };
        match known {
            Known::Cluster(status) => {
                let is_up = |state| !matches!(state, NodeState::Silent | NodeState::Dead);
                let all = status.nodes.iter();
                all.map(|it| node(it.id, &it.address, &it.zone, is_up(it.state)))
                    .collect()
            }
            Known::Headless(left) => {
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
    /// The nodes that have just responded, with their addresses. The master takes seconds to notice a failure.
    pub(crate) fn running(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let running = self.nodes.iter().filter(|it| it.response.is_some());
        running.map(|it| (it.id, it.address.as_str()))
    }

    pub(super) fn is_available(&self) -> bool {
        self.status.health != Verdict::Unavailable && !self.quorums.is_empty()
    }

    /// The quorums, if the cluster is available and its master knows which voters are caught up.
    pub(crate) fn exact_quorums(&self) -> Option<&BTreeSet<Quorum>> {
        let is_unreported = |it: &HealthReason| matches!(it, HealthReason::BlocksUnreported { .. });
        let is_exact = !self.is_estimate && !self.known.reasons().iter().any(is_unreported);
        (self.is_available() && is_exact).then_some(&self.quorums)
    }

    /// Measures the links if at most `probed_nodes_max` nodes respond.
    pub(crate) async fn gather(access: &ClusterAccess, probed_nodes_max: usize) -> Self {
        let (known, volumes) = status::look_with_volumes(access).await;
        let mut nodes = Node::all(&known);
        let up: Vec<_> = nodes.iter().filter(|it| it.is_up).map(|it| it.id).collect();
        let (mut responses, security, blocks, mirrors, hosts, backups) = tokio::join!(
            diagnosis::survey(access, &up, &[]),
            Survey::of(access, &known),
            SealedBlocks::fetch(access, &known),
            Mirrors::fetch(access, &known),
            Hosts::fetch(access, &known),
            Backups::fetch(access, &known)
        );
        let (mut quorums, mut is_estimate) = (BTreeSet::new(), false);
        if let Known::Cluster(status) = &known {
            match responses
                .get(&status.master)
                .and_then(|it| it.diagnosis.as_ref())
            {
                Some(master) => quorums.clone_from(&master.quorums),
                None => (quorums, is_estimate) = (estimate(access, status).await, true),
            }
        }
        let running: Vec<_> = responses.keys().copied().collect();
        let links = match running.len() <= probed_nodes_max {
            true => Links::new(&diagnosis::survey(access, &running, &running).await),
            false => Links::default(),
        };
        let quorums = quorums.into_iter().map(|it| links.connected(it)).collect();
        for node in &mut nodes {
            node.response = responses.remove(&node.id);
        }
        let observed = Observation {
            known,
            volumes,
            security,
            blocks,
            mirrors,
            hosts,
            backups,
        };
        Self {
            status: observed.report(),
            known: observed.known,
            security_warnings: observed.security.warnings(),
            hosts: observed.hosts,
            nodes,
            links,
            quorums,
            is_estimate,
        }
    }
}

/// Takes every replica for a voter, unless it is the destination of a move.
async fn estimate(access: &ClusterAccess, status: &ClusterStatus) -> BTreeSet<Quorum> {
    let Some(MasterReply::Map { lines, .. }) = access.ask_master(MasterRequest::Map).await else {
        return BTreeSet::new();
    };
    let majority = |voters: BTreeSet<NodeId>| Quorum {
        needed: voters.len() / 2 + 1,
        voters,
    };
    let mut quorums = BTreeSet::from([majority(status.mrg.members.iter().copied().collect())]);
    for line in lines {
        let mut voters: BTreeSet<_> = line.replicas.iter().map(|it| it.node).collect();
        for moving in status.moves.iter().filter(|it| it.group == line.group) {
            voters.remove(&moving.to);
        }
        quorums.insert(majority(voters));
    }
    quorums
}
