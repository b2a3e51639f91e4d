//! Compares the replicas of every group at one log index, from outside the cluster.
//!
//! A group counts as compared only if every member has returned a digest. Failed attempts are retried, unless they only
//! lack the replicas of nodes that are down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_master::status::{ClusterStatus, NodeLine};
use polyfs_net::replica::Membership;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::CompareResponse;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::scrub::{CompareRequest, Step};
use polyfs_schema::scrub::{Digest, DigestProgress};

use crate::Access;
use crate::status::running_nodes;

const GROUPS_AT_ONCE: usize = 8;
/// An election, a move or a split can spoil an attempt.
const ATTEMPTS: usize = 4;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const POLL_PAUSE: Duration = Duration::from_millis(50);
const DEADLINE: Duration = Duration::from_secs(5);
/// A replica that makes no progress for this long is given up.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// The result for a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Groups whose replicas are all equal.
    pub equal: BTreeSet<GroupId>,
    /// Groups whose replicas differ.
    pub diverged: BTreeMap<GroupId, Divergence>,
    /// What was not compared, and why, in sentences.
    pub unchecked: Vec<String>,
}

/// How the replicas of a group differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The log index of the comparison.
    pub index: u64,
    /// The nodes, grouped by digest.
    pub sides: Vec<Vec<NodeId>>,
    /// The nodes that are setting their replica aside; empty unless one side is a quorum.
    pub set_aside: Vec<NodeId>,
}

impl Comparison {
    /// Whether everything was compared and is equal.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.diverged.is_empty() && self.unchecked.is_empty()
    }
}

/// Compares all groups of the cluster that `status` describes. A replica that differs from a quorum is set aside.
pub async fn compare<R: Runtime>(access: &Access<R>, status: &ClusterStatus) -> Comparison {
    compare_with_progress(access, status, &|_| ()).await
}

/// As [`compare`]; `progress` receives the number of groups compared so far.
pub async fn compare_with_progress<R: Runtime>(
    access: &Access<R>,
    status: &ClusterStatus,
    progress: &(dyn Fn(usize) + Sync),
) -> Comparison {
    let mut result = Comparison::default();
    if status.regions.unavailable > 0 {
        let count = status.regions.unavailable;
        result
            .unchecked
            .push(format!("{count} groups are unavailable"));
    }
    let (mut failed, mut attempts) = (SortedMap::new(), SortedMap::<GroupId, usize>::new());
    let mut nodes = Vec::from_iter(running_nodes(access, status).await);
    loop {
        // Listed again each round: a split moves data to a new group.
        let mut due = holders(access, &mut nodes).await;
        let is_down = |node: &NodeLine| node.replicas > 0 && !nodes.contains(&node.id);
        let lacks_node = status.nodes.iter().any(is_down);
        due.retain(|group, _| {
            let tried = attempts.entry(*group).or_default();
            *tried += 1;
            *tried == 1 || (*tried <= ATTEMPTS && failed.contains_key(group))
        });
        if due.is_empty() {
            break;
        }
        let runs = due.into_iter().map(|(group, nodes)| async move {
            let attempt = Attempt {
                access,
                group,
                token: access.runtime().random(),
            };
            (group, nodes.len(), attempt.run(&nodes).await)
        });
        let mut runs = futures::stream::iter(runs).buffer_unordered(GROUPS_AT_ONCE);
        while let Some((group, holders, outcome)) = runs.next().await {
            failed.remove(&group);
            match outcome {
                Ok(None) => drop(result.equal.insert(group)),
                Ok(Some(divergence)) => drop(result.diverged.insert(group, divergence)),
                // Another attempt would read the same replicas again.
                Err(why @ Failure::MissingReplicas { found, .. })
                    if lacks_node && found == holders =>
                {
                    result.unchecked.push(format!("{group}: {why}"));
                }
                Err(why) => drop(failed.insert(group, format!("{group}: {why}"))),
            }
            progress(result.equal.len() + result.diverged.len());
        }
        if !failed.is_empty() {
            access.runtime().sleep(RETRY_PAUSE).await;
        }
    }
    result.unchecked.extend(failed.into_values());
    let missing = (1 + status.regions.meta + status.regions.data).saturating_sub(attempts.len());
    if missing > 0 {
        result
            .unchecked
            .push(format!("{missing} groups have no reachable replica"));
    }
    result
}

async fn ask<R: Runtime>(
    access: &Access<R>,
    node: NodeId,
    request: CompareRequest,
) -> Option<CompareResponse> {
    match access
        .call(node, Call::Compare(request), vec![], DEADLINE)
        .await?
    {
        (Reply::Compare(response), _) => response,
        _ => None,
    }
}

/// The nodes that hold each group. Unreachable nodes are dropped from `nodes`.
async fn holders<R: Runtime>(
    access: &Access<R>,
    nodes: &mut Vec<NodeId>,
) -> SortedMap<GroupId, Vec<NodeId>> {
    let lists = join_all(
        nodes
            .iter()
            .map(|node| ask(access, *node, CompareRequest::Groups)),
    )
    .await;
    let mut holders = SortedMap::<_, Vec<_>>::new();
    for (node, list) in std::mem::take(nodes).into_iter().zip(lists) {
        if let Some(CompareResponse::Groups(groups)) = list {
            nodes.push(node);
            for group in groups {
                holders.entry(group).or_default().push(node);
            }
        }
    }
    holders
}

/// Why an attempt was incomplete.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("no replica is reachable")]
    NoReplica,
    /// Those that were found are equal.
    #[error("only {found} of {wanted} replicas are reachable")]
    MissingReplicas { found: usize, wanted: usize },
    #[error("no leader can commit")]
    NoLeader,
    #[error("no digest from node {0}: {1}")]
    NoDigest(NodeId, String),
}

/// One attempt to compare one group.
struct Attempt<'a, R: Runtime> {
    access: &'a Access<R>,
    group: GroupId,
    token: u64,
}

type Side = Vec<(NodeId, ReplicaId)>;

impl<R: Runtime> Attempt<'_, R> {
    async fn step(&self, node: NodeId, step: Step) -> Option<CompareResponse> {
        let (group, token) = (self.group, self.token);
        ask(
            self.access,
            node,
            CompareRequest::Replica { group, token, step },
        )
        .await
    }

    async fn run(&self, nodes: &[NodeId]) -> Result<Option<Divergence>, Failure> {
        let begun = join_all(nodes.iter().map(|node| self.step(*node, Step::Begin))).await;
        let replicas = nodes
            .iter()
            .zip(begun)
            .filter_map(|(node, begun)| match begun? {
                CompareResponse::Begun(record) => Some((*node, record)),
                _ => None,
            });
        let outcome = self.compare(replicas.collect()).await;
        join_all(nodes.iter().map(|node| self.step(*node, Step::End))).await;
        outcome
    }

    async fn compare(
        &self,
        mut replicas: SortedMap<NodeId, ReplicaRecord>,
    ) -> Result<Option<Divergence>, Failure> {
        let newest = replicas.values().max_by_key(|record| record.applied);
        let newest = newest.ok_or(Failure::NoReplica)?;
        let members = newest.membership.membership().clone();
        replicas.retain(|_, record| members.get_node(&record.replica.0).is_some());
        let full = members
            .nodes()
            .filter(|(id, ())| !ReplicaId(**id).is_witness());
        let (found, wanted) = (replicas.len(), full.count().max(1));
        let mut failure = (found < wanted).then_some(Failure::MissingReplicas { found, wanted });
        if found > 1 {
            let index = self.common_index(&replicas).await?;
            let digests = join_all(replicas.keys().map(|node| self.digest(*node, index))).await;
            let mut sides = SortedMap::<Digest, Side>::new();
            for ((node, record), digest) in replicas.iter().zip(digests) {
                match digest {
                    Ok(digest) => sides
                        .entry(digest)
                        .or_default()
                        .push((*node, record.replica)),
                    Err(why) => failure = Some(Failure::NoDigest(*node, why)),
                }
            }
            if sides.len() > 1 {
                let sides: Vec<Side> = sides.into_values().collect();
                return Ok(Some(self.repair(&members, &sides, index).await));
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// An index that all replicas pin. An idle group needs no barrier, and so no leader.
    async fn common_index(
        &self,
        replicas: &SortedMap<NodeId, ReplicaRecord>,
    ) -> Result<u64, Failure> {
        let applied: SortedSet<_> = replicas.values().map(|record| record.applied).collect();
        if let (1, Some(Some(only))) = (applied.len(), applied.first()) {
            return Ok(only.index());
        }
        for node in replicas.keys() {
            if let Some(CompareResponse::Barrier(index)) = self.step(*node, Step::Barrier).await {
                return Ok(index);
            }
        }
        Err(Failure::NoLeader)
    }

    async fn digest(&self, node: NodeId, index: u64) -> Result<Digest, String> {
        let runtime = self.access.runtime();
        let (mut last, mut since) = (None, runtime.now().mono);
        while runtime.now().mono.since(since) < STALLED_AFTER {
            match self.step(node, Step::Digest(index)).await {
                Some(CompareResponse::Digest(DigestProgress::Done(digest))) => return Ok(digest),
                Some(CompareResponse::Digest(DigestProgress::Failed(why))) => return Err(why),
                progress @ Some(_) if progress != last => {
                    (last, since) = (progress, runtime.now().mono)
                }
                Some(_) | None => {}
            }
            runtime.sleep(POLL_PAUSE).await;
        }
        Err("its replica is unreachable or does not catch up".into())
    }

    async fn repair(&self, members: &Membership, sides: &[Side], index: u64) -> Divergence {
        let is_quorum = |side: &Side| {
            members.get_joint_config().iter().all(|voters| {
                2 * side.iter().filter(|(_, id)| voters.contains(&id.0)).count() > voters.len()
            })
        };
        let mut set_aside = Vec::new();
        if sides.iter().any(is_quorum) {
            for (node, id) in sides.iter().filter(|side| !is_quorum(side)).flatten() {
                let accepted = self.step(*node, Step::SetAside(*id, index)).await;
                set_aside.extend(accepted.map(|_| *node));
            }
        }
        let nodes = |side: &Side| side.iter().map(|(node, _)| *node).collect();
        Divergence {
            index,
            sides: sides.iter().map(nodes).collect(),
            set_aside,
        }
    }
}
