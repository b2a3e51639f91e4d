//! Carries out the [`Scheduler`]'s decisions on the master.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use polyfs_master::entry::Entry;
use polyfs_master::events::Topic;
use polyfs_master::snapshot::Scheduler;
use polyfs_net::runtime::Runtime;
use polyfs_schema::level::Level;
use polyfs_schema::messages::{Action, Cause, Name};
use polyfs_schema::snapshot::{GROUP_MAX, SnapshotEntry, SnapshotError, SnapshotReply};
use polyfs_schema::time::Timestamp;

use super::cuts::IfAbsent;
use super::snapshots::{create, propose};
use crate::master::leader::MasterLeader;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Starts running the schedules, if there are any. Returns whether it did.
pub(super) fn start_if_needed<R: Runtime>(master: &Arc<MasterLeader<R>>) -> bool {
    let is_needed = master
        .state()
        .is_some_and(|it| !it.catalog.schedules().is_empty());
    if is_needed {
        master.context.spawn(run(Arc::clone(master)));
    }
    is_needed
}

async fn run<R: Runtime>(master: Arc<MasterLeader<R>>) {
    let mut scheduler = Scheduler::default();
    while !master.context.is_stopped() {
        match turn(&master, &mut scheduler).await {
            Some(true) => continue,
            Some(false) => {}
            None => scheduler = Scheduler::default(),
        }
        master.context.runtime().rest(CHECK_INTERVAL).await;
    }
}

/// Returns whether a snapshot is still in progress, or `None` if this node is not the master.
async fn turn<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    scheduler: &mut Scheduler,
) -> Option<bool> {
    let (now, state) = (master.with_term(|_, now| now)?, master.state()?);
    let (date, random) = (date(now.wall), || master.context.runtime().random());
    let group_max = if state.level >= Level::SNAPSHOT_GROUPS {
        GROUP_MAX
    } else {
        1
    };
    let due = scheduler.due(
        (now, &date),
        &state.catalog,
        &state.snapshots,
        group_max,
        &random,
    );
    let expired = Scheduler::expired(&state.catalog, &state.snapshots).into_iter();
    let removals = join_all(expired.map(|id| propose(master, SnapshotEntry::Remove(id))));
    let (replies, _) = join(
        join_all(
            due.iter()
                .map(|all| create(master, all, IfAbsent::EndSession)),
        ),
        removals,
    )
    .await;
    let mut is_busy = false;
    for (all, reply) in due.iter().zip(replies) {
        match reply? {
            SnapshotReply::Group(Ok(_)) => {
                for new in all {
                    scheduler.finished(now.mono, new.volume, None);
                }
            }
            SnapshotReply::Group(Err(failure)) => {
                for volume in failure.volumes {
                    if scheduler.finished(now.mono, volume, Some(&failure.error)) {
                        report(master, &state.catalog.get(volume)?.name, &failure.error).await;
                    }
                }
            }
            _ => is_busy = true,
        }
    }
    Some(is_busy)
}

async fn report<R: Runtime>(master: &MasterLeader<R>, volume: &str, error: &SnapshotError) {
    tracing::warn!(volume, %error, "scheduled snapshot failed; retrying");
    let volume = Name(volume.into());
    let action = Action::ScheduledSnapshotFailed { volume };
    let event = Entry::event(Topic::Operator, &action, &Cause::Other(error.to_string()));
    master.propose_dated(&[event]).await;
}

/// The basic format of ISO 8601, since a name cannot contain colons.
fn date(at: Timestamp) -> String {
    jiff::Timestamp::from_second(at.seconds).map_or_else(
        |_| at.seconds.to_string(),
        |time| time.to_string().replace(['-', ':'], ""),
    )
}
