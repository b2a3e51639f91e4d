//! Everything that is known about a cluster at one moment. Gathering it works without a quorum, and with nodes of any release.

use polyfs_access::diagnosis::Response;
use polyfs_access::status::{ClusterView, Headless, look_with_reasons};
use polyfs_access::tolerance::{Depth, RoundTrips};
use polyfs_access::webhook;
use polyfs_command_line::Cluster;
use polyfs_master::status::{ClusterStatus, NodeState};
use polyfs_master::tolerance::Tolerance;
use polyfs_net::find::FindError;
use polyfs_schema::diagnosis::Diagnosis;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::relay::Routes;
use polyfs_schema::status::Verdict;
use polyfs_schema::webhook::WebhookRequest;

use super::backups::Backups;
use super::erasure::SealedBlocks;
use super::mirrors::Mirrors;
use super::mounts::Mounts;
use crate::cluster::hosts::Hosts;
use crate::cluster::tolerance::{self, Waypoints};
use crate::cluster::{self, ClusterAccess};
use crate::secure::Survey;
use crate::volume::Listing;
use crate::volume::policy::Placement;

pub(crate) struct Facts {
    /// Why no member was reached.
    pub(crate) error: Option<FindError>,
    /// The node that has gathered them, unless a command has.
    pub(crate) observer: Option<NodeId>,
    /// Whether the nodes had only a second to respond, which a busy one may miss.
    pub(crate) is_quick: bool,
    pub(crate) known: ClusterView,
    pub(crate) reasons: Vec<HealthReason>,
    /// Without the copy-only nodes that are away. If those still vote, there is a reason for that.
    pub(crate) nodes: Vec<Node>,
    pub(crate) waypoints: Waypoints,
    pub(crate) round_trips: RoundTrips,
    /// Those of this process.
    pub(crate) routes: Routes,
    pub(crate) tolerance: Tolerance,
    pub(crate) volumes: Option<Listing>,
    pub(crate) security: Survey,
    pub(crate) blocks: SealedBlocks,
    pub(crate) mirrors: Mirrors,
    pub(crate) hosts: Hosts,
    pub(crate) backups: Backups,
    pub(crate) placement: Placement,
    pub(crate) mounts: Mounts,
    pub(crate) webhook_error: Option<String>,
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) address: String,
    pub(crate) zone: String,
    /// The master's opinion, if there is a master.
    pub(crate) is_up: bool,
    pub(crate) response: Option<Response>,
}

impl Node {
    fn all(known: &ClusterView) -> Vec<Self> {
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

    pub(crate) fn diagnosis(&self) -> Option<&Diagnosis> {
        self.response.as_ref()?.diagnosis.as_ref()
    }
}

impl Facts {
    pub(crate) fn new(known: ClusterView, hosts: Hosts) -> Self {
        Self {
            error: None,
            observer: None,
            is_quick: false,
            reasons: known.reasons(),
            nodes: Node::all(&known),
            known,
            waypoints: Waypoints::new(),
            round_trips: RoundTrips::new(),
            routes: Routes::default(),
            tolerance: Tolerance::default(),
            volumes: None,
            security: Survey::default(),
            blocks: SealedBlocks::default(),
            mirrors: Mirrors::default(),
            hosts,
            backups: Backups::default(),
            placement: Placement::default(),
            mounts: Mounts::default(),
            webhook_error: None,
        }
    }

    /// A cluster of which no member responds.
    pub(crate) fn of_error(error: FindError, hosts: Hosts) -> Self {
        let (cluster, nobody_at) = match &error {
            FindError::NoMember { cluster, addresses } => (*cluster, addresses.clone()),
            FindError::Lost(cluster) => (*cluster, Vec::new()),
            _ => Default::default(),
        };
        let left = Headless {
            cluster,
            nobody_at,
            reachable: Default::default(),
            unreachable: Default::default(),
            unled: Default::default(),
        };
        Self {
            error: Some(error),
            ..Self::new(ClusterView::Headless(left), hosts)
        }
    }

    /// Finds the cluster that the command line names.
    pub(crate) async fn find(named: &Cluster, depth: Depth) -> Self {
        let mut facts = match cluster::reach(named).await {
            Ok(access) => return Self::gather(&access, &named.waypoint, depth).await,
            Err(error) => Self::of_error(error, Hosts::local()),
        };
        // A new cluster forms only when all waypoints respond.
        if let Some(FindError::NoCluster(_) | FindError::NotYet(_)) = facts.error {
            facts.waypoints = tolerance::probe_all(&named.waypoint, 6 * CLIENT_RETRY).await;
        }
        facts
    }

    pub(crate) async fn gather(access: &ClusterAccess, waypoints: &[String], depth: Depth) -> Self {
        let (known, reasons) = look_with_reasons(access).await;
        let has_master = matches!(known, ClusterView::Cluster(_));
        // The volumes are left out if they would delay the status, as they do just after a failover.
        let limit = CLIENT_RETRY * if depth == Depth::Quick { 2 } else { 6 };
        let volumes = async {
            let listed = has_master.then(|| Listing::fetch(access))?;
            let listed = tokio::time::timeout(access.links().deadline(limit), listed);
            listed.await.ok()?.ok()
        };
        let webhook = async {
            has_master
                .then(|| webhook::request(access, WebhookRequest::Read))?
                .await
        };
        let (volumes, security, blocks, mirrors, hosts, backups, placement, mounts, webhook) = tokio::join!(
            volumes,
            Survey::of(access, &known),
            SealedBlocks::fetch(access, &known),
            Mirrors::fetch(access, &known),
            Hosts::fetch(access, &known),
            Backups::fetch(access, &known),
            Placement::fetch(access, &known),
            Mounts::fetch(access, &known),
            webhook
        );
        let (mut assessment, probes) =
            tolerance::assess(access, (&known, &hosts), waypoints, depth).await;
        let mut nodes = Node::all(&known);
        for node in &mut nodes {
            node.response = assessment.responses.remove(&node.id);
        }
        nodes.retain(|it| it.is_up || placement.is_copy_only(it.id) != Some(true));
        let mut facts = Self {
            error: None,
            observer: access.local_node(),
            is_quick: depth == Depth::Quick,
            known,
            reasons,
            nodes,
            waypoints: probes,
            round_trips: assessment.round_trips,
            routes: access.links().routes(false, None),
            tolerance: assessment.tolerance,
            volumes,
            security,
            blocks,
            mirrors,
            hosts,
            backups,
            placement,
            mounts,
            webhook_error: webhook.and_then(|(_, it)| it.error),
        };
        facts.hosts.advisor.waypoints = waypoints.join(",");
        facts
    }

    /// The master's report.
    pub(crate) const fn master(&self) -> Option<&ClusterStatus> {
        match &self.known {
            ClusterView::Cluster(status) => Some(status),
            ClusterView::Headless(_) => None,
        }
    }

    /// Whether the master has responded to every request.
    pub(crate) const fn is_complete(&self) -> bool {
        let has_tables =
            self.mirrors.0.is_some() && self.backups.0.is_some() && self.placement.0.is_some();
        has_tables && self.volumes.is_some() && self.mounts.0.is_some() && self.hosts.is_listed
    }

    /// Whether each of these nodes has responded or was removed. An unavailable cluster is not assessed.
    pub(crate) fn has_reports_of(&self, nodes: &[NodeId]) -> bool {
        let status = self.master().filter(|it| it.health != Verdict::Unavailable);
        let is_removed = |id| status.is_some_and(|it| it.nodes.iter().all(|it| it.id != id));
        let responds = |id| (self.nodes.iter()).any(|it| it.id == id && it.response.is_some());
        (nodes.iter()).all(|id| status.is_some() && responds(*id) || is_removed(*id))
    }

    pub(crate) fn all_respond(&self) -> bool {
        !self.nodes.is_empty() && self.nodes.iter().all(|it| it.response.is_some())
    }

    pub(crate) fn observer_name(&self) -> String {
        let node = self.observer.map(|it| self.hosts.label(it));
        node.unwrap_or_else(|| "this machine".into())
    }
}
