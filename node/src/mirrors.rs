//! Carries requests about [mirror locks](polyfs_master::mirrors) to the master, and commits its decisions.

use polyfs_master::entry::Entry;
use polyfs_master::mirrors::{Decision, MirrorReply, MirrorRequest};
use polyfs_master::operator::{Answer, Request};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};

use crate::access::Access;
use crate::master::Master;
use crate::runtime::Runtime;

/// A request needs at most two entries unless it loses a race.
const DECISIONS_MAX: usize = 4;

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

/// `None` means that the caller must retry.
pub(crate) async fn respond<R: Runtime>(
    master: &Master<R>,
    request: MirrorRequest,
) -> Option<Answer> {
    for _ in 0..DECISIONS_MAX {
        let state = master.state().filter(|it| it.level >= Level::SNAPSHOTS)?;
        match master
            .steering(|steering, now| steering.mirrors.decide(now, &state.mirrors, &request))?
        {
            Decision::Respond(reply) => return Some(Answer::Mirror(reply)),
            Decision::Propose(entry) => master.propose(Entry::Mirror(entry)).await?,
        };
    }
    None
}
