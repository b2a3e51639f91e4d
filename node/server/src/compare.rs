//! A node's side of the comparison of replicas: the requests, and their handling.

use polyfs_net::runtime::Runtime;
use polyfs_net::wire::CompareResponse;
use polyfs_raft::health::Health;
use polyfs_schema::scrub::{CompareRequest, Step};

use crate::groups::Groups;

/// `None` if the node has no replica that can do it.
pub(crate) async fn respond<R: Runtime>(
    health: &Health,
    groups: &Groups<R>,
    request: CompareRequest,
) -> Option<CompareResponse> {
    let CompareRequest::Replica { group, token, step } = request else {
        let full = groups
            .all()
            .into_iter()
            .filter(|it| !it.replica().id().is_witness());
        let groups = full.map(|it| it.replica().group());
        return Some(CompareResponse::Groups(groups.collect()));
    };
    let replica = groups.replica(group)?;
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
            health.diverged(group, Some(id), reason);
            Some(CompareResponse::Accepted)
        }
        Step::Barrier | Step::SetAside(..) => None,
    }
}
