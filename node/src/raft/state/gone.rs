//! Which replicas were destroyed here: none of them comes back (P1).
//!
//! Owns the node's record of that.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_core::codec;
use polyfs_core::ids::{GroupId, Lineage, ReplicaId};
use polyfs_store::state::StoreError;
use serde::{Deserialize, Serialize};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gone {
    /// The highest destroyed replica of each group; ids rise.
    pub(crate) replicas: BTreeMap<GroupId, ReplicaId>,
    /// Lineages whose keys are being deleted.
    pub(crate) lineages: BTreeSet<Lineage>,
}

impl Gone {
    /// The name of the record.
    pub(crate) const NAME: &str = "gone";

    pub(crate) fn decode(bytes: Option<Vec<u8>>) -> Result<Self, StoreError> {
        let Some(bytes) = bytes else {
            return Ok(Self::default());
        };
        Ok(codec::decode_versioned("gone", 1, &bytes)?)
    }

    /// A change of the record.
    pub(crate) fn changed(
        change: impl FnOnce(&mut Self),
    ) -> impl FnOnce(Option<Vec<u8>>) -> Result<Vec<u8>, StoreError> {
        |bytes| {
            let mut gone = Self::decode(bytes)?;
            change(&mut gone);
            Ok(codec::encode_versioned(1, &gone))
        }
    }

    /// Whether this replica, or a later one of its group, has ended here.
    pub(crate) fn has(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.replicas
            .get(&group)
            .is_some_and(|gone| replica <= *gone)
    }
}
