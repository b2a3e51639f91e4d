//! Opens the replicas that a starting node finds in its store.
//!
//! Those that may have lost acknowledged writes are held back from elections for a while (P10).

use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_raft::health::NodeFailure;
use polyfs_raft::log_driver::NODE_NOTE;
use polyfs_raft::replica::Replica;
use polyfs_raft::retired;
use polyfs_raft::store::Found;
use polyfs_raft::wakeups::WakeReason;
use polyfs_schema::limits::RAFT_ELECTION_MAX;

use crate::context::Context;
use crate::error::NodeError;
use crate::replicas::disk_faults::DiskFaults;
use crate::replicas::lifecycle::Lifecycle;
use crate::replicas::marks::ReplicaMarks;
use crate::replicas::replica_gc::ReplicaGc;
use crate::rollback::{Monitor, quarantine};

/// P10: after a torn log tail, a replica abstains for this long unless a leader brings it up to date first.
const TORN_HOLD: Duration = Duration::from_secs(5);
/// P10: the same for a suspect replica, which leaves elections to the healthy ones.
const SUSPECT_HOLD: Duration = Duration::from_secs(60);

/// Opens the replicas that a starting node finds in its store.
pub(crate) struct Startup<R: Runtime> {
    context: Arc<Context<R>>,
    marks: Arc<ReplicaMarks<R>>,
    rollback: Arc<Monitor<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    gc: Arc<ReplicaGc<R>>,
    faults: Arc<DiskFaults<R>>,
}

impl<R: Runtime> Startup<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        marks: &Arc<ReplicaMarks<R>>,
        rollback: &Arc<Monitor<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
        gc: &Arc<ReplicaGc<R>>,
        faults: &Arc<DiskFaults<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            marks: Arc::clone(marks),
            rollback: Arc::clone(rollback),
            lifecycle: Arc::clone(lifecycle),
            gc: Arc::clone(gc),
            faults: Arc::clone(faults),
        })
    }

    pub(crate) async fn open_store(
        self: &Arc<Self>,
        torn: bool,
        found: &Found,
    ) -> Result<(), NodeError> {
        self.context.state().recall_holes().await?;
        if found.logs.contains_key(&NODE_NOTE) {
            // Otherwise every start would find the damage again.
            self.context.log().forget_group(NODE_NOTE)?;
        }
        // A crash may have come between setting a replica aside and retiring it.
        let set_aside = quarantine::load(&self.rollback)?;
        self.marks.add_retired(set_aside);
        self.open_replicas(torn, found).await?;
        if torn {
            self.context.spawn(Arc::clone(self).forget_torn_tail());
        }
        self.lifecycle.resume_deletions(found)?;
        self.rollback.start(found.lost_tail)
    }

    /// Removes the mark of a torn tail once the hold has ended, so that the next start holds nothing back.
    async fn forget_torn_tail(self: Arc<Self>) {
        self.context.runtime().sleep(TORN_HOLD).await;
        if self.context.is_stopped() {
            return;
        }
        let dir = self.context.dir();
        let clear = move || retired::clear_torn(&*dir);
        if let Err(error) = self
            .context
            .runtime()
            .blocking(Lane::Checkpoint, clear)
            .await
        {
            let why = format!("the data directory: {error}");
            self.context.health().end(NodeFailure::Poisoned(why));
        }
    }

    async fn open_replicas(&self, torn: bool, found: &Found) -> Result<(), NodeError> {
        self.faults.retire_found(found).await?;
        let records = self.context.state().records()?;
        self.context
            .replica_context()
            .lull
            .set_replica_count(records.len());
        for (group, record) in records {
            if self.marks.is_retired(group, record.replica) {
                self.context.state().keep_as_is(group, &record);
                let mut lineages = record.holding().lineages();
                if !lineages.any(|lineage| found.lineages.contains_key(&lineage)) {
                    self.gc.schedule(group, record);
                }
                continue;
            }
            let machine = self.lifecycle.machine(group);
            let opened = Replica::open(
                self.context.replica_context(),
                group,
                record,
                Arc::clone(&machine),
                false,
            )
            .await;
            let opened = match opened {
                Ok(opened) => opened,
                Err(error) => {
                    self.faults.on_open_failure(group, error).await?;
                    continue;
                }
            };
            let suspect = self
                .marks
                .check_suspect(&opened, found)
                .then_some(SUSPECT_HOLD);
            let hold = suspect.or(torn.then_some(TORN_HOLD));
            // A group's only voter has no peer to catch up from.
            if let Some(hold) = hold.filter(|_| !opened.was_alone()) {
                self.hold_back(&opened, hold);
            }
            opened.park_at_start().await;
            self.lifecycle.start_group(opened, machine);
        }
        self.marks.save_suspects(found).await
    }

    /// P10: a replica that may have lost acknowledged entries neither votes nor campaigns for a while.
    fn hold_back(&self, replica: &Replica<R>, hold: Duration) {
        replica.hold_back();
        let (replica, runtime) = (replica.clone(), self.context.runtime().clone());
        let rollback = Arc::clone(&self.rollback);
        self.context.spawn(async move {
            runtime.sleep(hold).await;
            // Pacing must not end the hold of a replica that only waits for its turn to catch up.
            let awaits_turn =
                || replica.is_held_back() && replica.is_parked() && replica.reaches_all_voters();
            if awaits_turn() {
                replica.wake_paced(WakeReason::CatchUp);
                while awaits_turn() {
                    runtime.sleep(RAFT_ELECTION_MAX).await;
                }
                runtime.sleep(RAFT_ELECTION_MAX).await;
            }
            if !rollback.holds(&replica) {
                replica.let_go();
            }
        });
    }
}
