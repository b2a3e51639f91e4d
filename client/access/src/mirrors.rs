//! Carries requests about [mirror locks](polyfs_master::mirrors) to the master.

use polyfs_master::mirrors::{MirrorReply, MirrorRequest};
use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};

use crate::Access;

/// Sends a request to a cluster at feature level 6. `None` if no master responds in time.
pub async fn request<R: Runtime>(
    access: &Access<R>,
    request: MirrorRequest,
) -> Option<MirrorReply> {
    match access
        .ask_master(MasterRequest::Operator(Request::Mirror(request)))
        .await?
    {
        MasterReply::Operator(Answer::Mirror(reply)) => Some(reply),
        _ => None,
    }
}
