//! The master's background work for snapshots: it drops abandoned and excess ones, and sweeps the regions after removals.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_master::snapshot::{Cleanup, OldSweep};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;

use super::snapshots::propose;
use crate::master::leader::MasterLeader;

/// A sweep runs this long in each turn. The pause between turns leaves the regions time for other work.
const TURN: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_secs(1);

/// Starts the work once the cluster uses snapshots, and returns whether it did. It runs until the node stops.
pub(super) fn start_if_needed<R: Runtime>(master: &Arc<MasterLeader<R>>) -> bool {
    let is_needed = master
        .state()
        .is_some_and(|it| it.snapshots.iter().next().is_some());
    if is_needed {
        master.context.spawn(run(Arc::clone(master)));
    }
    is_needed
}

async fn run<R: Runtime>(master: Arc<MasterLeader<R>>) {
    let mut cleaner = Cleaner::default();
    while !master.context.is_stopped() {
        match master.with_term(|_, _| ()) {
            Some(()) => drop(cleaner.turn(&master).await),
            None => cleaner = Cleaner::default(),
        }
        master.context.runtime().rest(PAUSE).await;
    }
}

/// The work in progress.
#[derive(Debug, Default)]
struct Cleaner {
    timers: Cleanup,
    sweep: Option<OldSweep>,
    /// The volumes whose pools are being swept. Each has a task, so that an unavailable pool delays no other.
    pools: Arc<Mutex<Vec<VolumeId>>>,
}

impl Cleaner {
    /// Does one turn of work, up to the first failure.
    async fn turn<R: Runtime>(&mut self, master: &Arc<MasterLeader<R>>) -> Option<()> {
        super::space::enforce_limits(master).await?;
        let (state, now) = (master.state()?, master.context.runtime().now().mono);
        let mut entries = master.with_term(|term_state, _| term_state.cuts.expire(now, &state))?;
        entries.extend(self.timers.expired(now, &state.snapshots));
        for entry in entries {
            // A snapshot that has just gained a holder stays.
            drop(propose(master, entry).await?);
        }
        if self.sweep.is_none() {
            let regions = state.groups.values().filter_map(|it| it.region);
            self.timers
                .set_regions(regions.filter(|it| it.1.pool().is_none()).count());
            self.sweep = self
                .timers
                .next_sweep_without(now, &state.snapshots, &self.pools.lock());
        }
        let sweep = self.sweep.as_mut()?;
        while let Some((space, op)) = sweep.operation() {
            master.with_term(|_, later| (later.mono.since(now) < TURN).then_some(()))??;
            let (reply, held) = master.router.volume_op_in(space, op).await?;
            sweep.advance(&reply, held);
            for part in sweep.take_pools() {
                let (owned, pools, volume) =
                    (Arc::clone(master), Arc::clone(&self.pools), part.pool());
                pools.lock().extend(volume);
                master.context.spawn(async move {
                    sweep_pool(&owned, part).await;
                    pools.lock().retain(|it| Some(*it) != volume);
                });
            }
        }
        for entry in sweep.entries() {
            propose(master, entry).await?.ok()?;
        }
        self.sweep = None;
        Some(())
    }
}

/// Retries until the pool is swept or dropped, or this node is no longer the master.
async fn sweep_pool<R: Runtime>(master: &MasterLeader<R>, mut sweep: OldSweep) -> Option<()> {
    while let Some((space, op)) = sweep.operation()
        && !master.router.is_dropped(op.place).await
    {
        master
            .with_term(|_, _| ())
            .filter(|()| !master.context.is_stopped())?;
        match master.router.volume_op_in(space, op).await {
            Some((reply, held)) => sweep.advance(&reply, held),
            None => master.context.runtime().sleep(PAUSE).await,
        }
    }
    for entry in sweep.entries() {
        propose(master, entry).await?.ok()?;
    }
    Some(())
}
