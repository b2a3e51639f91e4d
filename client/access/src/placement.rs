//! Asks the master for the tags of nodes and the placement of volumes.

use std::collections::BTreeMap;

use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::Runtime;
use polyfs_schema::admin::{Answer, Request};
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::RefusalReason;
use polyfs_schema::placement::PlacementStatus;
use polyfs_schema::pool::Policy;
use polyfs_schema::status::Verdict;
use polyfs_schema::typed_reasons::CommandOutcome;

use crate::Access;

/// `None` if the master does not respond in time.
pub async fn status<R: Runtime>(access: &Access<R>) -> Option<PlacementStatus> {
    match access
        .ask_master(MasterRequest::Operator(Request::Placement))
        .await?
    {
        MasterReply::Operator(Answer::Placement(status)) => Some(status),
        _ => None,
    }
}

/// The nodes that hold only non-voting copies. `None` if the master does not respond in time.
pub async fn copy_only_nodes<R: Runtime>(access: &Access<R>) -> Option<Vec<NodeId>> {
    let request = MasterRequest::Operator(Request::CopyOnlyNodes);
    match access.ask_master(request).await? {
        MasterReply::Operator(Answer::CopyOnlyNodes(nodes)) => Some(nodes),
        _ => None,
    }
}

/// The witnesses of a cluster at `level`. `None` if the master does not respond in time.
pub async fn witnesses<R: Runtime>(access: &Access<R>, level: Level) -> Option<Vec<NodeId>> {
    if level < Level::WITNESSES {
        return Some(Vec::new());
    }
    match access
        .ask_master(MasterRequest::Operator(Request::Witnesses))
        .await?
    {
        MasterReply::Operator(Answer::Witnesses(nodes)) => Some(nodes),
        _ => None,
    }
}

/// The redundancy that a volume gives up with this policy. `None` if the master does not respond in time.
pub async fn policy_warnings<R: Runtime>(
    access: &Access<R>,
    policy: &Policy,
) -> Option<Vec<RefusalReason>> {
    let request = MasterRequest::Operator(Request::PolicyWarnings(policy.clone()));
    let MasterReply::Operator(answer) = access.ask_master(request).await? else {
        return None;
    };
    match CommandOutcome::from_answer(&answer)? {
        CommandOutcome::Done(warnings) => Some(warnings),
        _ => None,
    }
}

/// A pool that a volume reads from has an unavailable region.
#[derive(Debug, thiserror::Error)]
#[error(
    "the data of volume {volume} is unavailable: start the nodes that hold it; `polyfs status` shows them, and what to do if they are lost"
)]
pub struct Outage {
    /// The volume's name.
    pub volume: String,
}

/// The volume's outage, if the master reports one.
pub async fn outage<R: Runtime>(access: &Access<R>, volume: VolumeId) -> Option<Outage> {
    // A clone without a pool may borrow from an older volume's.
    volume.follows_a_pool().then_some(())?;
    outages(access).await.remove(&volume)
}

/// All outages that the master reports.
pub async fn outages<R: Runtime>(access: &Access<R>) -> BTreeMap<VolumeId, Outage> {
    let volumes = status(access).await.unwrap_or_default().volumes;
    volumes
        .into_iter()
        .filter(|(_, it)| it.health == Verdict::Unavailable)
        .map(|(id, it)| (id, Outage { volume: it.name }))
        .compact_collect()
}
