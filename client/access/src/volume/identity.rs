//! Looks up the identities of volumes.

use std::collections::BTreeMap;

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{ClusterId, VolumeId};
use polyfs_schema::volume::CloneRecord;
use polyfs_schema::volume::identity::VolumeIdentity;

use super::clones::{CloneError, records};
use crate::Access;

/// Which volumes have replaced which, by restores and copies.
pub struct Identities {
    cluster: ClusterId,
    clones: BTreeMap<VolumeId, CloneRecord>,
}

impl Identities {
    /// Reads them from the master. Look up only volumes that were found before this call.
    ///
    /// # Errors
    /// When the cluster is unavailable.
    pub async fn fetch<R: Runtime>(access: &Access<R>) -> Result<Self, CloneError> {
        Ok(Self {
            cluster: access.cluster(),
            clones: records(access).await?,
        })
    }

    /// The identity of a volume.
    #[must_use]
    pub fn of(&self, id: VolumeId) -> VolumeIdentity {
        let first = self.clones.get(&id).and_then(|it| it.restores);
        VolumeIdentity {
            cluster: self.cluster,
            first: first.unwrap_or(id),
            id,
        }
    }
}
