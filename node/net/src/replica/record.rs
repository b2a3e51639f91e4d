//! The record that a node keeps of each replica, beside its state.
//!
//! The stored form has two versions.

use polyfs_schema::codec::{self, DecodeError};
use polyfs_schema::ids::{Lineage, ReplicaId};
use polyfs_schema::level::Level;
use polyfs_schema::stored::Stored;
use polyfs_store::state::{GroupRecord, StoreError};
use serde::{Deserialize, Serialize};

use crate::replica::holding::{Holding, Share};
use crate::replica::{LogId, SnapshotMeta, StoredMembership};

/// A replica's identity, applied position and membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// Its ID in its group (P1).
    pub replica: ReplicaId,
    /// The prefix of its keys (P5).
    pub lineage: Lineage,
    /// The last entry its state contains.
    pub applied: Option<LogId>,
    /// The last membership that it has applied.
    pub membership: StoredMembership,
    /// Its part of the lineage, once that is shared with other pieces of a split.
    pub share: Option<Share>,
}

impl ReplicaRecord {
    /// The record of an empty replica.
    #[must_use]
    pub fn blank(replica: ReplicaId, lineage: Lineage) -> Self {
        Self {
            replica,
            lineage,
            applied: None,
            membership: StoredMembership::default(),
            share: None,
        }
    }

    /// Where its keys are.
    #[must_use]
    pub const fn holding(&self) -> Holding {
        Holding {
            lineage: self.lineage,
            share: self.share,
        }
    }

    /// Decodes the record that the state database keeps for a group.
    pub fn decode(record: &GroupRecord) -> Result<Self, StoreError> {
        Ok(Self::from_stored(&record.bytes)?)
    }

    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        self.to_stored()
    }

    /// The index of the last applied entry; 0 before the first.
    pub fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index())
    }

    /// The description of a snapshot of this state.
    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }
}

/// Version 1 has no share. It is written until the region splits.
impl Stored for ReplicaRecord {
    const NAME: &'static str = "replica record";
    const VERSION: u8 = 2;

    fn upgrade(_: u8, body: &[u8]) -> Result<Self, DecodeError> {
        let (replica, lineage, applied, membership) = codec::decode(Self::NAME, body)?;
        Ok(Self {
            replica,
            lineage,
            applied,
            membership,
            share: None,
        })
    }

    fn encode_at(&self, _: Level) -> Vec<u8> {
        if self.share.is_some() {
            return codec::encode_versioned(Self::VERSION, self);
        }
        let fields = (self.replica, self.lineage, self.applied, &self.membership);
        codec::encode_versioned(1, &fields)
    }
}
