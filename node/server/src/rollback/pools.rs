//! Finds out whether the master still knows this node's replicas of pools after a rollback.
//!
//! A master that has forgotten a pool issues its IDs again, and may then drop a different pool of the same ID. Once a pool is
//! dropped, nothing distinguishes the two, so the node asks at once.

use std::sync::Arc;
use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::wakeups::WakeReason;
use polyfs_schema::ids::{GroupId, ReplicaId, VolumeId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::pool::PoolList;

use super::monitor::{Monitor, pool_of};
use super::quarantine;
use crate::master_client::MasterClient;

const INTERVAL: Duration = Duration::from_secs(1);
/// The most checks per request for the region map.
const CHECKS_PER_MAP_MAX: u64 = 30;

/// The master's pools, and whether each unconfirmed replica agrees with its group.
type Observation = (PoolList, Vec<(GroupId, ReplicaId, bool)>);

/// Spaces out requests for the whole region map while nothing changes. A replica without a quorum can stay unconfirmed for days.
#[derive(Default)]
struct MapBackoff {
    observed: Option<Observation>,
    /// The checks since that changed.
    checks: u64,
    next_due: u64,
}

impl MapBackoff {
    /// Counts a check, and returns whether it fetches the map.
    fn should_fetch(&mut self, observed: Observation) -> bool {
        if self.observed.as_ref() != Some(&observed) {
            (self.observed, self.checks, self.next_due) = (Some(observed), 0, 0);
        }
        self.checks += 1;
        let is_due = self.checks >= self.next_due;
        if is_due {
            self.next_due = self.checks + (self.checks / 4).min(CHECKS_PER_MAP_MAX);
        }
        is_due
    }
}

/// Sends no request unless a replica is unconfirmed after a rollback.
pub(crate) async fn run<R: Runtime>(monitor: Arc<Monitor<R>>, master: Arc<MasterClient<R>>) {
    let mut backoff = MapBackoff::default();
    while !monitor.context.is_stopped() {
        if monitor.suspects_fork() {
            compare(&monitor, &master, &mut backoff).await;
        }
        monitor.context.runtime().rest(INTERVAL).await;
    }
}

/// Whether a replica has the log of its group's leader. A quiescent follower gets no appends, but has the same last entry.
fn agrees_with_group<R: Runtime>(replica: &Replica<R>) -> bool {
    replica.fork_guard().is_verified()
        || match replica.is_leader() {
            true => replica.hears_majority(),
            false => replica.is_quiet() && !replica.is_parked(),
        }
}

/// Whether the master has issued the IDs of this node's replica again. Otherwise a group never changes its pool, a replica
/// never changes its node, and a successor has a higher ID.
fn is_reissued(line: &RegionLine, pool: VolumeId, own: &ReplicaPlace) -> bool {
    let conflicts = |it: &ReplicaPlace| match it.node == own.node {
        true => it.replica < own.replica,
        false => it.replica == own.replica,
    };
    line.places.pool() != Some(pool) || line.replicas.iter().any(conflicts)
}

/// The replicas are listed first, so the master's responses are newer than all of them.
async fn compare<R: Runtime>(
    monitor: &Arc<Monitor<R>>,
    master: &MasterClient<R>,
    backoff: &mut MapBackoff,
) {
    let replicas = monitor.unconfirmed();
    if replicas.is_empty() {
        *backoff = MapBackoff::default();
        return;
    }
    let Some(pools) = master.pool_list().await else {
        return;
    };
    let agreement = replicas
        .iter()
        .map(|it| (it.group(), it.id(), agrees_with_group(it)))
        .collect();
    if !backoff.should_fetch((pools.clone(), agreement)) {
        return;
    }
    let Some(MasterReply::Map { lines, .. }) = master.ask_master(MasterRequest::Map).await else {
        return;
    };
    let lines: SortedMap<_, _> = lines.into_iter().map(|it| (it.group, it)).collect();
    for replica in replicas {
        let (group, pool) = (replica.group(), pool_of(&replica));
        let own = ReplicaPlace {
            replica: replica.id(),
            node: monitor.context.identity().node,
        };
        let line = lines.get(&group);
        let is_forgotten = pool.is_some_and(|pool| {
            pool > pools.last_volume || line.is_some_and(|it| is_reissued(it, pool, &own))
        });
        if is_forgotten {
            // A new pool with the same IDs would adopt it, or be unable to use this node.
            let reason = "the master has forgotten it in a rollback".to_owned();
            quarantine::set_aside(Arc::clone(monitor), group, Some(own.replica), reason).await;
        } else if agrees_with_group(&replica) {
            if line.is_some_and(|it| it.places.pool() == pool && it.replicas.contains(&own)) {
                monitor.confirm(&replica);
            }
        } else if replica.is_leader() {
            // A quiescent leader would not know that it has been deposed.
            replica.wake_paced(WakeReason::CatchUp);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_map_is_fetched_rarely_until_a_pool_or_a_replica_changes() {
        let mut backoff = MapBackoff::default();
        for (last_volume, agrees) in [(2, false), (1, false), (1, true)] {
            let pools = PoolList {
                last_volume: VolumeId(last_volume),
                active: BTreeSet::new(),
                pending: BTreeSet::new(),
            };
            let observed = (pools, vec![(GroupId(7), ReplicaId(9), agrees)]);
            let mut fetches = |checks: u32| {
                (0..checks)
                    .filter(|_| backoff.should_fetch(observed.clone()))
                    .count()
            };
            assert_eq!(fetches(8), 8);
            assert!(fetches(150) < 20);
            assert_eq!(fetches(3600), 120);
        }
    }
}
