//! A node's side of the comparison of replicas: the requests, and their handling.

use polyfs_core::ids::{GroupId, ReplicaId};
use serde::{Deserialize, Serialize};

use crate::node::Node;
use crate::raft::digest::DigestProgress;
use crate::raft::state::ReplicaRecord;
use crate::runtime::Runtime;

/// A request to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareRequest {
    /// List the groups that have a replica here.
    Groups,
    /// A step for one replica.
    Replica {
        /// The replica's group.
        group: GroupId,
        /// A random number that tells concurrent comparisons apart.
        token: u64,
        /// What to do.
        step: Step,
    },
}

/// The steps of a comparison, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Pin the current state, and the state after each blank entry.
    Begin,
    /// Commit a blank entry. Only the leader can.
    Barrier,
    /// Compute the digest at this index, or report its progress.
    Digest(u64),
    /// Release what is pinned.
    End,
    /// Set this replica aside: at this index a quorum agrees on another digest.
    SetAside(ReplicaId, u64),
}

/// The response to a [`CompareRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareResponse {
    /// The groups that have a replica here.
    Groups(Vec<GroupId>),
    /// The state that is pinned.
    Begun(ReplicaRecord),
    /// The index of the blank entry.
    Barrier(u64),
    /// How far the digest is.
    Digest(DigestProgress),
    /// The step was accepted.
    Accepted,
}

/// `None` if the node has no replica that can do it.
pub(crate) async fn respond<R: Runtime>(
    node: &Node<R>,
    request: CompareRequest,
) -> Option<CompareResponse> {
    let CompareRequest::Replica { group, token, step } = request else {
        let groups = node.groups().into_iter().map(|it| it.replica().group());
        return Some(CompareResponse::Groups(groups.collect()));
    };
    let replica = node.replica(group)?;
    let state = replica.state();
    match step {
        Step::Begin => state
            .digests
            .begin(state, token)
            .map(CompareResponse::Begun),
        Step::Barrier if replica.is_leader() => {
            replica.rouse().await;
            let written = replica.raft().write_blank().await.ok()?;
            Some(CompareResponse::Barrier(written.log_id.index()))
        }
        Step::Digest(index) => Some(CompareResponse::Digest(
            state.digests.poll(state, token, index),
        )),
        Step::End => {
            state.digests.end(token);
            Some(CompareResponse::Accepted)
        }
        Step::SetAside(id, index) if id == replica.id() && state.voters() != [id] => {
            let reason = format!("scrub found that it differs from the quorum at index {index}");
            node.health().diverged(group, Some(id), reason);
            Some(CompareResponse::Accepted)
        }
        Step::Barrier | Step::SetAside(..) => None,
    }
}
