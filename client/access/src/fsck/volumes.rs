//! What fsck needs to know about volumes: their roots for paths, and which of them are half purged.

use std::collections::BTreeSet;

use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Ino;
use polyfs_schema::volume::{Phase, VolumeInfo};

use crate::Access;

/// The master's catalog at one moment.
pub(super) struct Volumes(Vec<VolumeInfo>);

impl Volumes {
    /// `None` if the master is unavailable.
    pub(super) async fn fetch<R: Runtime>(access: &Access<R>) -> Option<Self> {
        crate::volume::list(access).await.ok().map(Self)
    }

    /// A purge deletes names before inodes, and a clone gets its links one by one. Either looks like damage.
    pub(super) fn purging(&self) -> BTreeSet<VolumeId> {
        self.0
            .iter()
            .filter(|it| matches!(it.record.phase, Phase::Purging | Phase::Creating))
            .map(|it| it.id)
            .compact_collect()
    }

    /// Whether a volume's purge has begun. Its pool may then be dropped before its inodes are deleted.
    pub(super) fn is_purging(&self, id: VolumeId) -> bool {
        self.0
            .iter()
            .any(|it| it.id == id && it.record.phase == Phase::Purging)
    }

    /// The root and the label of each volume but `default`.
    pub(super) fn roots(&self) -> impl Iterator<Item = (Ino, String)> {
        let others = self.0.iter().filter(|it| {
            it.id != VolumeId::DEFAULT || it.record.name != polyfs_master::volume::DEFAULT_NAME
        });
        others.map(|it| (it.id.root(), it.record.label(it.id)))
    }
}
