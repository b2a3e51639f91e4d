//! The master's background work for snapshots: it drops abandoned and excess ones, and sweeps the regions after removals.

use std::sync::Arc;
use std::time::Duration;

use polyfs_master::snapshot::{Cleanup, OldSweep};
use polyfs_net::runtime::Runtime;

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
}

impl Cleaner {
    /// Does one turn of work, up to the first failure.
    async fn turn<R: Runtime>(&mut self, master: &MasterLeader<R>) -> Option<()> {
        super::space::enforce_limits(master).await?;
        let (state, now) = (master.state()?, master.context.runtime().now().mono);
        let mut entries = master.with_term(|term_state, _| term_state.cuts.expire(now, &state))?;
        entries.extend(self.timers.expired(now, &state.snapshots));
        for entry in entries {
            // A snapshot that has just gained a holder stays.
            drop(propose(master, entry).await?);
        }
        if self.sweep.is_none() {
            self.timers.set_regions(state.groups.len());
            self.sweep = self.timers.next_sweep(now, &state.snapshots);
        }
        let sweep = self.sweep.as_mut()?;
        while let Some((space, op)) = sweep.operation() {
            master.with_term(|_, later| (later.mono.since(now) < TURN).then_some(()))??;
            let (reply, held) = master.router.volume_op_in(space, op).await?;
            sweep.advance(&reply, held);
        }
        for entry in sweep.entries() {
            propose(master, entry).await?.ok()?;
        }
        self.sweep = None;
        Some(())
    }
}
