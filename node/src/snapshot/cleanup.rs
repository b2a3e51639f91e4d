//! The master's background work for snapshots: it drops abandoned ones, and sweeps the regions after removals.

use std::time::Duration;

use polyfs_core::snapshot::{Cleanup, OldSweep};

use super::service::propose;
use crate::master::Master;
use crate::runtime::Runtime;

/// A sweep runs this long in each turn. The pause between turns leaves the regions time for other work.
const TURN: Duration = Duration::from_secs(3);

/// The work in progress.
#[derive(Debug, Default)]
pub(crate) struct Cleaner {
    timers: Cleanup,
    sweep: Option<OldSweep>,
}

impl Cleaner {
    /// Does one turn of work, up to the first failure. The master calls it about once a second.
    pub(crate) async fn turn<R: Runtime>(&mut self, master: &Master<R>) -> Option<()> {
        let (state, now) = (master.state()?, master.node.runtime().now().mono);
        let mut entries = master.steering(|steering, _| steering.cuts.expire(now, &state))?;
        entries.extend(self.timers.expired(now, &state.snapshots));
        for entry in entries {
            // A snapshot that has just gained a holder stays.
            drop(propose(master, entry).await?);
        }
        if self.sweep.is_none() {
            self.sweep = self.timers.next_sweep(now, &state.snapshots);
        }
        let sweep = self.sweep.as_mut()?;
        while let Some((space, op)) = sweep.operation() {
            master.steering(|_, later| (later.mono.since(now) < TURN).then_some(()))??;
            let (reply, held) = master.node.router().volume_op_in(space, op).await?;
            sweep.advance(&reply, held);
        }
        for entry in sweep.entries() {
            propose(master, entry).await?.ok()?;
        }
        self.sweep = None;
        Some(())
    }
}
