//! Carries requests about [hosts](polyfs_schema::host) to the master group.

use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_schema::host::{HostReply, HostRequest};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};

use crate::Access;

/// `None` if no node responds in time, or the cluster is not known to be at feature level 8. A report omits
/// the problems of later levels.
pub async fn request<R: Runtime>(
    access: &Access<R>,
    mut request: HostRequest,
) -> Option<HostReply> {
    let level = access.links().gate().level()?;
    // An earlier node could not decode the request.
    if level < Level::HOST_REPORTS {
        return None;
    }
    if let HostRequest::Report(_, report) = &mut request {
        report.limit_to(level);
    }
    let request = MasterRequest::Operator(Request::Host(request));
    match access.ask_master(request).await? {
        MasterReply::Operator(Answer::Host(reply)) => Some(reply),
        _ => None,
    }
}
