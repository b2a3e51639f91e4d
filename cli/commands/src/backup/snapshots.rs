//! Names, finds and removes the snapshots that a volume's backups on one target take.
//!
//! A name is `backup-REPOSITORY-RANDOM-TARGET`. The last part, a hash of the target's label, identifies a snapshot when
//! its repository is gone and the master has no record of it. Release 67875bb omits that part. The nodes hide a
//! snapshot by this form of its name: see [`SnapshotInfo::is_internal`].

use polyfs_access::snapshot;
use polyfs_access::volume::history;
use polyfs_net::runtime::Runtime as _;
use polyfs_schema::snapshot::{BACKUP_PREFIX, SnapshotInfo};
use polyfs_schema::volume::VolumeInfo;

use crate::cluster::ClusterAccess;

pub(super) struct Snapshots<'a> {
    access: &'a ClusterAccess,
    volume: &'a VolumeInfo,
    suffix: String,
}

impl<'a> Snapshots<'a> {
    pub(super) fn new(access: &'a ClusterAccess, volume: &'a VolumeInfo, label: &str) -> Self {
        Self {
            access,
            volume,
            suffix: format!("-{}", &blake3::hash(label.as_bytes()).to_hex()[..8]),
        }
    }

    pub(super) fn new_name(&self, prefix: &str) -> String {
        let random = self.access.runtime().random() >> 32;
        format!("{prefix}{random:08x}{}", self.suffix)
    }

    /// Whether a snapshot's name shows that it was taken for this target, whichever repository that held.
    pub(super) fn is_tagged(&self, it: &SnapshotInfo) -> bool {
        // A volume that `snapshot restore` has replaced may have backups of its own.
        it.id.volume == self.volume.id
            && it.name.starts_with(BACKUP_PREFIX)
            && it.name.ends_with(&self.suffix)
    }

    /// Removes snapshots, also from the volumes that `snapshot restore` has replaced, and returns their number. One that
    /// is in use is an error, but stops no other.
    pub(super) async fn remove(
        &self,
        is_chosen: &dyn Fn(&SnapshotInfo) -> bool,
    ) -> anyhow::Result<usize> {
        let mut chosen = history::list(self.access, self.volume).await?;
        chosen.retain(|it| is_chosen(&it.snapshot));
        let mut result = Ok(chosen.len());
        for it in chosen {
            if let Err(error) = snapshot::remove(self.access, it.snapshot.id).await {
                result = Err(error.into());
            }
        }
        result
    }

    /// Like [`Self::remove`], but leaves any that it cannot remove to the next backup.
    pub(super) async fn clean_up(&self, is_chosen: &dyn Fn(&SnapshotInfo) -> bool) {
        if let Err(error) = self.remove(is_chosen).await {
            tracing::info!(%error, "cannot remove an earlier backup's snapshot yet");
        }
    }
}
