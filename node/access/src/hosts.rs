//! Carries requests about [hosts](polyfs_schema::host) to the master group.

use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_schema::host::{HostReply, HostRequest};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};

use crate::Access;

/// `None` if no node responds in time, or the cluster is not known to be at feature level 8.
pub async fn request<R: Runtime>(access: &Access<R>, request: HostRequest) -> Option<HostReply> {
    // An earlier node could not decode the request.
    if access.links().gate().level()? < Level::INTEGRITY {
        return None;
    }
    let request = MasterRequest::Operator(Request::Host(request));
    match access.ask_master(request).await? {
        MasterReply::Operator(Answer::Host(reply)) => Some(reply),
        _ => None,
    }
}
