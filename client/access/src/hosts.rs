//! Carries requests about [hosts](polyfs_schema::host) to the master group.

use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_schema::host::{HostReply, HostRequest};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};

use crate::Access;

/// `None` if no node responds in time. A report waits for the feature level, and omits the problems of later levels.
pub async fn request<R: Runtime>(
    access: &Access<R>,
    mut request: HostRequest,
) -> Option<HostReply> {
    if let HostRequest::Report(_, report) = &mut request {
        report.limit_to(access.links().gate().level()?);
    }
    let request = MasterRequest::Operator(Request::Host(request));
    match access.ask_master(request).await? {
        MasterReply::Operator(Answer::Host(reply)) => Some(reply),
        _ => None,
    }
}
