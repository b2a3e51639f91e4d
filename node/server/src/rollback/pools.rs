//! Finds out whether the master still knows this node's replicas of pools after a rollback.
//!
//! A master that has forgotten a pool issues its IDs again, and may then drop a different pool of the same ID. Once a pool is
//! dropped, nothing distinguishes the two, so the node asks at once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::wakeups::WakeReason;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::planted;

use super::monitor::{Monitor, pool_of};
use super::quarantine;
use crate::master_client::MasterClient;

const INTERVAL: Duration = Duration::from_secs(1);

/// Sends no request unless a replica is unconfirmed after a rollback.
pub(crate) async fn run<R: Runtime>(monitor: Arc<Monitor<R>>, master: Arc<MasterClient<R>>) {
    while !monitor.context.is_stopped() {
        if monitor.suspects_fork() {
            confirm_mapped(&monitor, &master).await;
            set_forgotten_aside(&monitor, &master).await;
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

async fn confirm_mapped<R: Runtime>(monitor: &Monitor<R>, master: &MasterClient<R>) {
    let mut replicas = monitor.unconfirmed();
    for replica in &replicas {
        // A quiescent leader would not know that it has been deposed.
        if replica.is_leader() && !agrees_with_group(replica) {
            replica.wake_paced(WakeReason::CatchUp);
        }
    }
    replicas.retain(agrees_with_group);
    if replicas.is_empty() {
        return;
    }
    let Some(MasterReply::Map { lines, .. }) = master.ask_master(MasterRequest::Map).await else {
        return;
    };
    let (node, mut mapped) = (monitor.context.identity().node, BTreeSet::new());
    for line in &lines {
        let here = line.replicas.iter().filter(|it| it.node == node);
        mapped.extend(here.map(|it| (line.places.pool(), line.group, it.replica)));
    }
    for replica in &replicas {
        if mapped.contains(&(pool_of(replica), replica.group(), replica.id()))
            && agrees_with_group(replica)
        {
            monitor.confirm(replica);
        }
    }
}

/// Otherwise a restart would end their protection, and a new pool with the same IDs would adopt them.
async fn set_forgotten_aside<R: Runtime>(monitor: &Arc<Monitor<R>>, master: &MasterClient<R>) {
    let replicas = monitor.unconfirmed();
    if replicas.is_empty() || planted!("forgotten_pool_keeps_running") {
        return;
    }
    let Some(pools) = master.pool_list().await else {
        return;
    };
    for replica in replicas {
        if pool_of(&replica) > Some(pools.last_volume) {
            let reason = "the master has forgotten its volume in a rollback".to_owned();
            quarantine::set_aside(
                Arc::clone(monitor),
                replica.group(),
                Some(replica.id()),
                reason,
            )
            .await;
        }
    }
}
