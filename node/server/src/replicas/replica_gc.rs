//! Deletes the data of retired replicas once their groups are fully replicated (P10).
//!
//! A successor on this node, or the master's status, shows when that is. Replicas whose records a start found damaged
//! are kept, since the extents that they refer to are unknown. A pool's only voter is kept until the pool is dropped.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_master::controller::LOST_AFTER;
use polyfs_master::status::may_be_last_holder;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::typed_reasons::TypedStatus;

use crate::context::Context;
use crate::error::NodeError;
use crate::groups::Groups;
use crate::master_client::MasterClient;
use crate::replicas::lifecycle::Lifecycle;
use crate::replicas::pool_regions;
use crate::replicas::sole_voter::dependent_pool;

/// Deletes the data of retired replicas.
pub(crate) struct ReplicaGc<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    /// The retired replicas whose data is still on disk.
    pending: Mutex<SortedMap<(GroupId, ReplicaId), ReplicaRecord>>,
}

impl<R: Runtime> ReplicaGc<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            lifecycle: Arc::clone(lifecycle),
            pending: Mutex::default(),
        })
    }

    /// Schedules the deletion of a retired replica's data.
    pub(super) fn schedule(self: &Arc<Self>, group: GroupId, retired: ReplicaRecord) {
        let mut pending = self.pending.lock();
        if pending.is_empty() {
            self.context.runtime().spawn(Arc::clone(self).run());
        }
        pending.insert((group, retired.replica), retired);
    }

    /// One task serves all retired replicas, and ends when none is left.
    pub(crate) async fn run(self: Arc<Self>) {
        while !self.context.is_stopped() {
            // After this pause the master counts none of them as a replica.
            let due = self.pending.lock().clone();
            let pause = self.context.runtime().sleep(LOST_AFTER);
            if self.context.until_stopped(pause).await.is_none() {
                return;
            }
            let is_fully_replicated = self.is_fully_replicated().await;
            for ((group, id), retired) in due {
                let is_obsolete = match dependent_pool(self.context.state(), &retired) {
                    // Status ignores the lost regions of a removed volume, which can still be restored and salvaged.
                    Some(pool) => pool_regions::is_dropped(&self.master_client, pool).await,
                    None => is_fully_replicated,
                };
                // If not all successors fit at once, those that have arrived free the space for the others.
                let is_needless = is_obsolete || self.has_voting_successor(group);
                if !is_needless || self.context.is_stopped() || !self.groups.reserve(group) {
                    continue;
                }
                let cleared = self.delete(group, &retired).await;
                self.groups.release(group);
                if let Err(error) = cleared {
                    tracing::warn!(%group, %error, "cannot delete a retired replica yet");
                    continue;
                }
                let mut pending = self.pending.lock();
                pending.remove(&(group, id));
                if pending.is_empty() {
                    return;
                }
            }
        }
    }

    /// Whether the group has a new replica here that has caught up and become a voter.
    fn has_voting_successor(&self, group: GroupId) -> bool {
        self.groups
            .replica(group)
            .is_some_and(|held| held.is_settled_voter(held.id()))
    }

    async fn is_fully_replicated(&self) -> bool {
        let reply = self
            .master_client
            .ask_master(MasterRequest::TypedStatus)
            .await;
        let Some(TypedStatus {
            status, reasons, ..
        }) = reply.and_then(TypedStatus::from_reply)
        else {
            return false;
        };
        status.regions.under_replicated == 0
            && !may_be_last_holder(&status, &reasons, self.context.identity().node)
    }

    async fn delete(&self, group: GroupId, retired: &ReplicaRecord) -> Result<(), NodeError> {
        tracing::info!(%group, replica = %retired.replica, "group is fully replicated; deleting the retired replica");
        let state = self.context.state();
        if state
            .record(group)?
            .is_some_and(|it| it.replica == retired.replica)
        {
            return self.lifecycle.erase(group, retired).await;
        }
        // A successor on this node owns the group's record and log.
        for lineage in retired.holding().lineages() {
            state.sweep_later(lineage);
        }
        Ok(())
    }
}
