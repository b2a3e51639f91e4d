//! Commits the master's decisions on [task claims](polyfs_master::tasks).

use polyfs_master::entry::Entry;
use polyfs_master::tasks::{Decision, decide};
use polyfs_net::runtime::Runtime;
use polyfs_schema::task::{TaskReply, TaskRequest};

use crate::master::leader::MasterLeader;

/// A request needs one entry unless it loses a race.
const DECISIONS_MAX: usize = 4;

/// `None` means that the caller must retry.
pub(super) async fn respond<R: Runtime>(
    master: &MasterLeader<R>,
    request: &TaskRequest,
) -> Option<TaskReply> {
    master.read_index().await?;
    for _ in 0..DECISIONS_MAX {
        let state = master.state()?;
        match master
            .with_sessions(|sessions, now, _| decide(&state, sessions, now.mono, request))?
        {
            Decision::Respond(reply) => return Some(reply),
            Decision::Propose(entry) => master.propose(Entry::Task(entry)).await?,
        };
    }
    None
}
