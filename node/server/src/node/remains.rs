//! The bytes of retired replicas: kept until their groups are whole, and no longer (P10).
//!
//! Owns the wait for that, which a successor on this node or the master's status tells. Deliberately leaves alone what a start has found damaged in its
//! records: it can't be told what those refer to.

use polyfs_master::controller::LOST_AFTER;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::planted;

use super::{Node, NodeError};

impl<R: Runtime> Node<R> {
    /// Deletes what a retired replica has left, once nobody can need it.
    pub(super) fn clear_when_whole(&self, group: GroupId, retired: ReplicaRecord) {
        let mut remains = self.inner.remains.lock();
        if remains.is_empty() && !planted!("retired_bytes_stay") {
            self.runtime().spawn(self.clone().attend_remains());
        }
        remains.insert((group, retired.replica), retired);
    }

    /// One task for all of them, for as long as there are any.
    async fn attend_remains(self) {
        while !self.is_stopped() {
            // After this pause the master counts none of them as a copy.
            let due = self.inner.remains.lock().clone();
            self.runtime().sleep(LOST_AFTER).await;
            let is_all_whole = self.is_all_whole().await;
            for ((group, id), retired) in due {
                // Without room for all successors at once, those that have come make it for the others.
                let is_needless = is_all_whole || self.has_successor_seated(group);
                if !is_needless || self.is_stopped() || !self.inner.busy.lock().insert(group) {
                    continue;
                }
                let cleared = self.clear_remains(group, &retired).await;
                self.inner.busy.lock().remove(&group);
                if let Err(error) = cleared {
                    tracing::warn!(%group, %error, "cannot delete a retired replica yet");
                    continue;
                }
                let mut remains = self.inner.remains.lock();
                remains.remove(&(group, id));
                if remains.is_empty() {
                    return;
                }
            }
        }
    }

    /// Whether another replica of the group here has caught up, and got its vote.
    fn has_successor_seated(&self, group: GroupId) -> bool {
        self.replica(group)
            .is_some_and(|held| held.is_settled_voter(held.id()))
    }

    async fn is_all_whole(&self) -> bool {
        let Some(MasterReply::Status(status)) = self.ask_master(MasterRequest::Status).await else {
            return false;
        };
        status.regions.under_replicated == 0 && status.regions.unavailable == 0
    }

    async fn clear_remains(
        &self,
        group: GroupId,
        retired: &ReplicaRecord,
    ) -> Result<(), NodeError> {
        tracing::info!(%group, replica = %retired.replica, "group is fully replicated; deleting the retired replica");
        let state = &self.inner.ground.state;
        if state
            .record(group)?
            .is_some_and(|it| it.replica == retired.replica)
        {
            return self.erase(group, retired).await;
        }
        // Its successor has come here, and has the group's record and log.
        for lineage in retired.holding().lineages() {
            state.sweep_later(lineage);
        }
        Ok(())
    }
}
