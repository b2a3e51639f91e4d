//! The list of replicas that diverged from their groups, and may hold the only copy of acknowledged writes.
//!
//! Their keys and chunks stay where they are, and no sweep deletes them while they are listed.

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::node::SetAsideList;
use polyfs_schema::stored::Stored;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};
use serde::{Deserialize, Serialize};

use super::{ReplicaRecord, SharedState};

const NAME: &str = "set aside";

/// A replica that is out of service, and is kept until an operator releases it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAside {
    /// The group that it belonged to. The group's record and log on this node may be its successor's.
    pub group: GroupId,
    /// Where its state is, and how far it had applied.
    pub record: ReplicaRecord,
    /// The evidence of the divergence.
    pub reason: String,
}

impl SetAside {
    /// All in a store, oldest first.
    ///
    /// # Errors
    /// When the list cannot be read.
    pub fn list<D: Dir>(view: &StateView<D>) -> Result<Vec<Self>, StoreError> {
        decode(view.get_node(NAME)?)
    }

    /// All replicas that are set aside on this node.
    pub fn all<R: Runtime>(state: &SharedState<R>) -> Result<Vec<Self>, StoreError> {
        decode(state.get_node(NAME)?)
    }

    /// Adds it to the list, once; durable with the next checkpoint.
    pub async fn keep<R: Runtime>(self, state: &SharedState<R>) -> Result<(), StoreError> {
        let add = |stored| {
            let mut all = decode(stored)?;
            all.retain(|it| (it.group, it.record.replica) != (self.group, self.record.replica));
            all.push(self);
            Ok(SetAsideList(all).to_stored())
        };
        state.update_node(NAME, add).await
    }

    /// Empties the list and starts deleting; returns how many there were. The next start finishes an interrupted deletion.
    pub async fn release_all<R: Runtime>(state: &SharedState<R>) -> Result<usize, StoreError> {
        let mut released = Vec::new();
        let take = |stored| {
            released = decode(stored)?;
            Ok(SetAsideList::<Self>(vec![]).to_stored())
        };
        state.update_node(NAME, take).await?;
        for lineage in released
            .iter()
            .flat_map(|it| it.record.holding().lineages())
        {
            state.sweep_later(lineage);
        }
        Ok(released.len())
    }
}

fn decode(stored: Option<Vec<u8>>) -> Result<Vec<SetAside>, StoreError> {
    let all = stored.map(|bytes| SetAsideList::from_stored(&bytes).map(|list| list.0));
    Ok(all.transpose()?.unwrap_or_default())
}
