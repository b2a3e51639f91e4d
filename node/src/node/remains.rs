//! The bytes of retired replicas: kept until their groups are whole, and no longer (P10).
//!
//! Owns the wait for that, which the master's status tells. Deliberately leaves alone what a start has found damaged in its
//! records: it can't be told what those refer to.

use polyfs_core::client::port::{MasterReply, MasterRequest};
use polyfs_core::ids::GroupId;
use polyfs_core::master::controller::LOST_AFTER;
use polyfs_core::planted;

use super::{Node, NodeError};
use crate::raft::state::ReplicaRecord;
use crate::runtime::Runtime;

impl<R: Runtime> Node<R> {
    /// Deletes what a retired replica has left, once nobody can need it.
    pub(super) fn clear_when_whole(&self, group: GroupId, retired: ReplicaRecord) {
        let node = self.clone();
        self.runtime().spawn(async move {
            while !node.is_stopped() && !planted!("retired_bytes_stay") {
                // By then the master counts it as a copy no more.
                node.runtime().sleep(LOST_AFTER).await;
                if !node.is_all_whole().await || !node.inner.busy.lock().insert(group) {
                    continue;
                }
                let cleared = node.clear_remains(group, &retired).await;
                node.inner.busy.lock().remove(&group);
                match cleared {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::warn!(%group, %error, "a retired replica is not deleted yet")
                    }
                }
            }
        });
    }

    async fn is_all_whole(&self) -> bool {
        let Some(MasterReply::Status(status)) = self.ask_master(MasterRequest::Status).await else {
            return false;
        };
        status.regions.under_replicated == 0
            && status.regions.unavailable == 0
            && !self.is_stopped()
    }

    async fn clear_remains(
        &self,
        group: GroupId,
        retired: &ReplicaRecord,
    ) -> Result<(), NodeError> {
        tracing::info!(%group, replica = %retired.replica, "its group is whole again: a retired replica is deleted");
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
