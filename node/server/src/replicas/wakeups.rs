//! Wakes the replicas that [`polyfs_raft::wakeups`] has queued, as their turns come, and measures the load that slows them.

use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_replication::detector::Detector;
use polyfs_replication::pacer::{Need, Progress};
use polyfs_schema::limits::{RAFT_ELECTION_MAX, RAFT_HEARTBEAT};

use crate::context::Context;
use crate::groups::Groups;

/// The interval between polls while replicas wait.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most polls that a saturated or crowded node skips in a row. Clients may keep it so indefinitely.
const SKIPPED_POLLS_MAX: u32 = 2;
/// The same for a node that is both.
const OVERLOADED_SKIPPED_POLLS_MAX: u32 = 20;
/// The timer whose lateness is measured. It is too short to be aligned.
const PROBE: Duration = Duration::from_millis(10);
/// How much later than requested an aligned timer may be due.
const ALIGNMENT: Duration = Duration::from_millis(64);

/// Measures the executor's delay until the node stops; exactly while it has work.
pub(crate) async fn watch_load<R: Runtime>(context: Arc<Context<R>>) {
    let (runtime, lull) = (context.runtime(), &context.replica_context().lull);
    while !context.is_stopped() {
        // After a late timer, a rest would hide a part of the next delay.
        if !context.detector().with(|it, _| it.was_timer_late()) {
            let latest = runtime.now().mono + RAFT_HEARTBEAT + ALIGNMENT;
            runtime.rest(RAFT_HEARTBEAT).await;
            (context.detector()).with(|it, now| it.timer_fired(now, now.since(latest)));
        }
        let woke = runtime.now().mono;
        let is_loaded = lull.can_shed_load() || !lull.wakeups().is_empty();
        if is_loaded || context.detector().with(Detector::is_active) {
            runtime.sleep(PROBE).await;
        }
        let exact = runtime.now().mono.since(woke + PROBE);
        lull.record_delay(if is_loaded { exact } else { Duration::ZERO });
        // The alignment of the periodic timer can hide a CPU quota.
        (context.detector()).with(|it, now| it.timer_fired(now, exact));
    }
}

/// Runs until the node stops.
pub(crate) async fn run<R: Runtime>(context: Arc<Context<R>>, groups: Arc<Groups<R>>) {
    let (runtime, wakeups) = (context.runtime(), context.replica_context().lull.wakeups());
    // After a start, the peers' coalesced heartbeats first show which groups have a leader.
    runtime.sleep(RAFT_ELECTION_MAX).await;
    while !context.is_stopped() {
        wakeups.pending().await;
        for skipped in 0..=OVERLOADED_SKIPPED_POLLS_MAX {
            runtime.sleep(POLL_INTERVAL).await;
            let lull = &context.replica_context().lull;
            let must_skip = match skipped < SKIPPED_POLLS_MAX {
                true => lull.is_saturated() || lull.is_crowded(),
                false => lull.is_saturated() && lull.is_crowded(),
            };
            if !must_skip {
                break;
            }
        }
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
                polyfs_log::debug!(group = %id, ?reason, "paced wake-up");
                group.replica().wake_for(reason);
            }
        }
    }
}
