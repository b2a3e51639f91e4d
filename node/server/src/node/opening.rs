//! Opening the replicas that a start finds.
//!
//! Owns which of them are held back at first, and for how long (P10).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_raft::health::NodeEnd;
use polyfs_raft::replica::Replica;
use polyfs_raft::retired;
use polyfs_raft::store::Found;

use super::{Node, NodeError};
use crate::rollback::quarantine;

/// After a torn tail nothing is promised for this long, unless a leader brings the replica level first (P10).
const TORN_SILENCE: Duration = Duration::from_secs(5);
/// P10: so long a suspect one leaves the votes to healthy ones, if no leader has brought it level before.
const SUSPECT_SILENCE: Duration = Duration::from_secs(60);

impl<R: Runtime> Node<R> {
    pub(super) async fn open_store(&self, torn: bool, found: &Found) -> Result<(), NodeError> {
        self.inner.ground.state.recall_holes().await?;
        // A crash may have come between setting a replica aside and retiring it.
        let set_aside = quarantine::load(self)?;
        self.inner.retired.lock().extend(set_aside);
        self.open_replicas(torn, found).await?;
        if torn {
            self.runtime().spawn(self.clone().forget_torn_tail());
        }
        self.clear_away(found)?;
        self.rollback().start(self, found.lost_tail)
    }

    /// No replica is held back for it any more: nor need the next start's be.
    async fn forget_torn_tail(self) {
        self.runtime().sleep(TORN_SILENCE).await;
        if self.inner.stopped.load(Ordering::Acquire) {
            return;
        }
        let dir = self.dir();
        let clear = move || retired::clear_torn(&*dir);
        if let Err(error) = self.runtime().blocking(Lane::Checkpoint, clear).await {
            let why = format!("the data directory: {error}");
            self.health().end(NodeEnd::Poisoned(why));
        }
    }

    async fn open_replicas(&self, torn: bool, found: &Found) -> Result<(), NodeError> {
        self.retire_found(found).await?;
        for (group, record) in self.inner.ground.state.records()? {
            if self.is_retired(group, record.replica) {
                self.inner.ground.state.keep_as_is(group, &record);
                let mut lineages = record.holding().lineages();
                if !lineages.any(|lineage| found.lineages.contains_key(&lineage)) {
                    self.clear_when_whole(group, record);
                }
                continue;
            }
            let machine = (self.inner.machines)(group);
            let opened = Replica::open(
                &self.inner.ground,
                group,
                record,
                Arc::clone(&machine),
                false,
            )
            .await;
            let opened = match opened {
                Ok(opened) => opened,
                Err(error) => {
                    self.does_not_open(group, error).await?;
                    continue;
                }
            };
            let suspect = self.suspects(&opened, found).then_some(SUSPECT_SILENCE);
            let silence = suspect.or(torn.then_some(TORN_SILENCE));
            // Nobody else has what its group's only voter has.
            if let Some(silence) = silence.filter(|_| !opened.was_alone()) {
                self.hold_back(&opened, silence);
            }
            self.take_in(opened, machine);
        }
        self.note_suspects(found).await
    }

    /// P10: a replica that may have lost what it acknowledged grants no vote and starts no election for a while.
    fn hold_back(&self, replica: &Replica<R>, silence: Duration) {
        replica.hold_back();
        let (replica, node) = (replica.clone(), self.clone());
        self.runtime().spawn(async move {
            node.runtime().sleep(silence).await;
            if !node.rollback().holds(&replica) {
                replica.let_go();
            }
        });
    }
}
