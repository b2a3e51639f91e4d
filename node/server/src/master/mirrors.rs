//! Commits the master's decisions on [mirror locks](polyfs_master::mirrors).

use polyfs_master::entry::Entry;
use polyfs_master::mirrors::{Decision, MirrorRequest};
use polyfs_master::operator::Answer;
use polyfs_net::runtime::Runtime;

use crate::master::leader::MasterLeader;

/// A request needs at most two entries unless it loses a race.
const DECISIONS_MAX: usize = 4;

/// `None` means that the caller must retry.
pub(super) async fn respond<R: Runtime>(
    master: &MasterLeader<R>,
    request: MirrorRequest,
) -> Option<Answer> {
    for _ in 0..DECISIONS_MAX {
        let state = master.state()?;
        match master
            .with_term(|term_state, now| term_state.mirrors.decide(now, &state.mirrors, &request))?
        {
            Decision::Respond(reply) => return Some(Answer::Mirror(reply)),
            Decision::Propose(entry) => master.propose(Entry::Mirror(entry)).await?,
        };
    }
    None
}
