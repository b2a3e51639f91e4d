//! Lists and commits the [reports of hosts](polyfs_master::state::hosts).

use polyfs_master::entry::Reply;
use polyfs_master::state::MasterState;
use polyfs_master::state::hosts::{self, Decision};
use polyfs_net::runtime::Runtime;
use polyfs_schema::host::{HostReply, HostRequest};

use crate::master::leader::MasterLeader;

/// `None` means that the caller must retry.
pub(super) async fn respond<R: Runtime>(
    master: &MasterLeader<R>,
    state: &MasterState,
    request: HostRequest,
) -> Option<HostReply> {
    let now = master.context.runtime().now().wall;
    let (reporter, report) = match request {
        HostRequest::List => return Some(HostReply::Hosts(hosts::list(state, now))),
        HostRequest::Report(reporter, report) => (reporter, report),
    };
    let is_stored = match hosts::decide(state, now, reporter, report) {
        Decision::Propose(entry) => master.propose(entry).await? == Reply::Done,
        decision => decision == Decision::Unchanged,
    };
    Some(match is_stored {
        true => HostReply::Done,
        false => HostReply::TooLarge,
    })
}
