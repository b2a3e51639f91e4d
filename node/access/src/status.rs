//! How a cluster is doing, asked from outside: of its master, or of whoever is left; and an operator's requests.
//!
//! Owns what is said when no master answers. Deliberately judges nothing that the master can judge.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use polyfs_master::controller::health::Verdict;
use polyfs_master::operator::{Answer, Request};
use polyfs_master::status::ClusterStatus;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::{HealthReason, List};

use crate::Access;

/// A cluster that elects a master is given this long.
const PATIENCE: Duration = Duration::from_secs(4);

/// An operator waits for an election, and for the new master to hear all nodes.
const OPERATOR_PATIENCE: Duration = Duration::from_secs(12);

/// A new master hears of all that lives within this: before that it may take what lives for gone.
const UNHEARD: Duration = Duration::from_millis(1500);
/// The pause before it is asked again.
const PAUSE: Duration = Duration::from_millis(100);

/// What is known of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Known {
    /// The master answered.
    Cluster(ClusterStatus),
    /// No master answers: these nodes do, and those don't.
    Headless(Headless),
}

/// What is left of a cluster without a master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Headless {
    /// Which.
    pub cluster: ClusterId,
    /// Nodes that answer, and where.
    pub reachable: BTreeMap<NodeId, String>,
    /// Nodes that don't.
    pub unreachable: BTreeMap<NodeId, String>,
    /// Where the waypoints say that members are, when nobody answers who could say which.
    pub nobody_at: Vec<String>,
    /// Groups of which no node that answers knows a leader.
    pub unled: BTreeSet<GroupId>,
}

impl Known {
    /// The reasons for the cluster's health.
    #[must_use]
    pub fn reasons(&self) -> Vec<HealthReason> {
        match self {
            Self::Cluster(status) => status.reasons(),
            Self::Headless(left) => left.reasons(),
        }
    }
}

impl Headless {
    /// Why the cluster is unavailable.
    #[must_use]
    pub fn reasons(&self) -> Vec<HealthReason> {
        let missing = self.unreachable.iter();
        let missing = missing.map(|(node, at)| format!("{node} at {at}"));
        let missing: Vec<String> = missing.chain(self.nobody_at.iter().cloned()).collect();
        let reachable = self.reachable.len();
        let total = reachable + missing.len();
        let mut reasons = vec![HealthReason::MasterUnreachable { reachable, total }];
        if !missing.is_empty() {
            let nodes = missing.join(", ");
            reasons.push(HealthReason::NodesUnreachable { nodes });
        }
        let regions = self.unled.iter().filter(|group| **group != GroupId::MASTER);
        let named: Vec<GroupId> = regions.copied().collect();
        if !named.is_empty() {
            let regions = List { named, more: 0 };
            reasons.push(HealthReason::LeaderlessRegions { regions });
        }
        reasons.push(HealthReason::RecoveryHint);
        reasons
    }

    /// The released texts of [`Self::reasons`].
    #[must_use]
    pub fn why(&self) -> Vec<String> {
        self.reasons()
            .iter()
            .map(HealthReason::released_text)
            .collect()
    }
}

/// Puts an operator's request to the master. `None` when none answers: an order may have been carried out all the same.
pub async fn operate<R: Runtime>(access: &Access<R>, request: &Request) -> Option<Answer> {
    let now = || access.runtime().now().mono;
    let give_up = now() + OPERATOR_PATIENCE;
    while now() < give_up {
        let asked = access.ask_master(MasterRequest::Operator(request.clone()));
        if let Some(MasterReply::Operator(answer)) = asked.await {
            return Some(answer);
        }
    }
    None
}

/// Asks how the cluster is doing.
pub async fn look<R: Runtime>(access: &Access<R>) -> Known {
    let now = || access.runtime().now().mono;
    let mut give_up = now() + access.links().deadline(PATIENCE);
    // What the master said last, and since when one answers.
    let mut said = None;
    while now() < give_up {
        let Some(MasterReply::Status(status)) = access.ask_master(MasterRequest::Status).await
        else {
            continue;
        };
        let since = said.as_ref().map_or_else(now, |(since, _)| *since);
        let settled = now() >= since + UNHEARD;
        if settled || status.health != Verdict::Unavailable {
            return Known::Cluster(status);
        }
        give_up = give_up.max(since + 2 * UNHEARD);
        said = Some((since, status));
        access.runtime().sleep(PAUSE).await;
    }
    if let Some((_, status)) = said {
        return Known::Cluster(status);
    }
    let mut headless = Headless {
        cluster: access.cluster(),
        reachable: BTreeMap::new(),
        unreachable: BTreeMap::new(),
        nobody_at: Vec::new(),
        unled: BTreeSet::new(),
    };
    for (node, address) in access.links().addresses() {
        match access.members_of(node).await {
            Some(members) => {
                headless.reachable.insert(node, address);
                headless.unled.extend(members.unled);
            }
            None => drop(headless.unreachable.insert(node, address)),
        }
    }
    Known::Headless(headless)
}
