//! Runs the repairs of the damaged chunks that reads and transfers report (P10).
//!
//! A replica with a second damaged chunk is verified whole, since its disk has probably lost more.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_net::runtime::Runtime;
use polyfs_raft::repair::{Repaired, Repairer};
use polyfs_raft::replica::Replica;
use polyfs_raft::state::Checked;
use polyfs_schema::ids::GroupId;

use crate::context::Context;
use crate::groups::Groups;
use crate::replicas::marks::ReplicaMarks;
use crate::replicas::sole_voter::dependent_pool;

/// A replica is verified after this many repairs.
const REPAIRS_BEFORE_VERIFYING: u64 = 2;
/// How long a node goes on serving after a read has found damage that stops it.
const LAST_RESPONSES: Duration = Duration::from_secs(2);

/// The chunk repairs of one node.
pub(super) struct ChunkRepairs<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    marks: Arc<ReplicaMarks<R>>,
    /// The repairs of each group since its replica was last verified here.
    counts: Mutex<SortedMap<GroupId, u64>>,
}

impl<R: Runtime> ChunkRepairs<R> {
    pub(super) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        marks: &Arc<ReplicaMarks<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            marks: Arc::clone(marks),
            counts: Mutex::default(),
        })
    }

    /// Starts a repair for each new report.
    pub(super) fn start(self: &Arc<Self>) {
        for (group, key) in self.context.health().begin_repairs() {
            self.context.spawn(Arc::clone(self).repair(group, key));
        }
    }

    /// Whether a replica is still its group's. Its damage must not be blamed on a successor.
    fn is_open(&self, replica: &Replica<R>) -> bool {
        let open = self.groups.replica(replica.group());
        open.is_some_and(|it| it.id() == replica.id())
    }

    async fn repair(self: Arc<Self>, group: GroupId, key: Vec<u8>) {
        let health = self.context.health();
        let Some(replica) = self.groups.replica(group) else {
            // The node is still opening it, or it is gone. The next read reports the damage again.
            return health.end_repair(group, key, true);
        };
        if dependent_pool(self.context.state(), &replica.state().record()).is_some() {
            // No peer has the pages. Their reads fail, and the rest of the only copy stays in service.
            let (id, why) = (replica.id(), "file data is damaged".to_owned());
            if !self.marks.is_suspect(group, id)
                && let Err(error) = self.marks.mark_suspect((group, id), why).await
            {
                tracing::warn!(%group, %error, "cannot record that the replica is suspect");
            }
            health.set_lost(group, &key, true);
            return health.end_repair(group, key, true);
        }
        let repairer = Repairer::new(replica.state(), self.context.links());
        let result = repairer.repair(&key).await;
        let (is_repaired, is_lost) = (result == Repaired::Yes, result == Repaired::Lost);
        let fails_reads = health.set_lost(group, &key, is_lost) && is_lost;
        let is_alone = !repairer.has_peers();
        if fails_reads && is_alone {
            // The node is about to stop. A reader that had no response by then would stop it again after each restart.
            self.context.runtime().sleep(LAST_RESPONSES).await;
        }
        // Retiring one damaged replica after another would lose the region's intact data too.
        let stays = is_repaired || fails_reads && !is_alone;
        health.end_repair(group, key, stays || !self.is_open(&replica));
        if is_repaired && self.count(group) == REPAIRS_BEFORE_VERIFYING {
            self.verify(&replica, &repairer).await;
            self.counts.lock().remove(&group);
        }
    }

    fn count(&self, group: GroupId) -> u64 {
        let mut counts = self.counts.lock();
        let count = counts.entry(group).or_default();
        *count += 1;
        *count
    }

    async fn verify(&self, replica: &Replica<R>, repairer: &Repairer<'_, R>) {
        let mut next = Some(Checked::default());
        while let Some(step) = next.take() {
            let mut checked = replica.state().check_more(step.clone()).await;
            if checked.is_err() && repairer.repair_step(&step).await {
                checked = replica.state().check_more(step).await;
            }
            match checked {
                _ if !self.is_open(replica) => {}
                Ok((after, _)) => next = after,
                Err(error) => self.context.health().source_failed(replica.group(), &error),
            }
        }
    }
}
