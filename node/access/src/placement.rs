//! Asks the master for the tags of nodes and the placement of volumes.

use polyfs_net::runtime::Runtime;
use polyfs_schema::admin::{Answer, Request};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::placement::PlacementStatus;

use crate::Access;

/// `level` is the cluster's; below 9 the result is empty. `None` if the master does not respond in time.
pub async fn status<R: Runtime>(access: &Access<R>, level: Level) -> Option<PlacementStatus> {
    if level < Level::OPERATIONS {
        return Some(PlacementStatus::default());
    }
    match access
        .ask_master(MasterRequest::Operator(Request::Placement))
        .await?
    {
        MasterReply::Operator(Answer::Placement(status)) => Some(status),
        _ => None,
    }
}
