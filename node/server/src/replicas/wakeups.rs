//! Wakes the replicas that [`polyfs_raft::wakeups`] has queued, as their turns come.

use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_replication::pacer::{Need, Progress};
use polyfs_schema::limits::RAFT_ELECTION_MAX;

use crate::context::Context;
use crate::groups::Groups;

/// The interval between polls while replicas wait.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until the node stops.
pub(crate) async fn run<R: Runtime>(context: Arc<Context<R>>, groups: Arc<Groups<R>>) {
    let (runtime, wakeups) = (context.runtime(), context.replica_context().lull.wakeups());
    // After a start, the peers' coalesced heartbeats first show which groups have a leader.
    runtime.sleep(RAFT_ELECTION_MAX).await;
    while !context.is_stopped() {
        wakeups.pending().await;
        runtime.sleep(POLL_INTERVAL).await;
        let ready = wakeups.poll(
            runtime.now().mono,
            &|id, reason| {
                groups
                    .group(id)
                    .map_or(Need::Obsolete, |it| it.replica().need_to_wake(reason))
            },
            &|id, reason| {
                groups
                    .group(id)
                    .map_or(Progress::Released, |it| it.replica().wake_progress(reason))
            },
        );
        for (id, reason) in ready {
            if let Some(group) = groups.group(id) {
                tracing::debug!(group = %id, ?reason, "paced wake-up");
                group.replica().wake_for(reason);
            }
        }
    }
}
