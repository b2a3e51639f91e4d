//! What a node does for its groups before it ends in order: others lead them at once, instead of after an election's timeout.
//!
//! Owns who takes over, and how long that is waited for. Nothing rests on it: whatever is left is elected as after a crash.

use std::time::Duration;

use futures::future::join_all;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::entry::Role;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;

use super::Node;
use crate::heartbeat::leader_report;

/// By then an election would have begun anyway.
const PATIENCE: Duration = Duration::from_secs(1);

impl<R: Runtime> Node<R> {
    /// Hands every group that is led here to another voter; it takes at most a second and a few round trips.
    pub async fn hand_over(&self) {
        let groups = self.groups();
        let all = join_all(groups.iter().map(|group| hand_over(group.replica())));
        let _ = R::Async::timeout(self.links().deadline(PATIENCE), all).await;
    }
}

/// To the voter that answers and has most of the log; until that one is heard as the leader.
async fn hand_over<R: Runtime>(replica: &Replica<R>) -> Option<()> {
    leader_report(replica)?;
    replica.rouse().await;
    let (own, answering) = (replica.id(), replica.answering());
    let others = leader_report(replica)?.members.into_iter();
    let others = others.filter(|member| member.role == Role::Voter && member.replica != own);
    let heirs = others.filter(|member| answering.contains(&member.replica.0));
    let heir = heirs.max_by_key(|member| member.matched)?.replica;
    let (raft, mut metrics) = (replica.raft(), replica.metrics());
    raft.trigger().transfer_leader(heir.0).await.ok()?;
    loop {
        let leader = metrics.borrow_watched().current_leader;
        if leader.is_some_and(|leader| leader != own.0) {
            return Some(());
        }
        metrics.changed().await.ok()?;
    }
}
