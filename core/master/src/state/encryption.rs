//! Keeps the volumes with `--disks encrypted` off plain nodes. See docs/design/security.md#encryption.
//!
//! Their names and small files are in the metadata regions, which all volumes share, and the errors of their mirrors and
//! backups are in the master group. So the tag applies to all of these groups.

use alloc::collections::BTreeSet;

use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::placement::ENCRYPTED;
use polyfs_schema::pool::Policy;
use polyfs_schema::request::Space;
use polyfs_schema::volume::Phase;

use super::{Group, MasterState};

/// A setting that only the master changes. While it exists, any node may hold the metadata, as below level 11.
pub(crate) const PLAIN_METADATA: &str = "plain_metadata";

/// Whether a group is the master's or a metadata region.
pub(crate) const fn holds_metadata(group: &Group) -> bool {
    !matches!(group.region, Some((Space::Data, _)))
}

impl MasterState {
    /// Whether a volume has `--disks encrypted`.
    pub(crate) fn is_encrypted(&self, volume: VolumeId) -> bool {
        self.catalog
            .policy(volume)
            .is_some_and(Policy::is_encrypted)
    }

    /// Those volumes, including removed ones and the origins of clones.
    pub(crate) fn encrypted_volumes(&self) -> impl Iterator<Item = VolumeId> {
        let pools = self.catalog.pools.iter();
        pools.filter_map(|(id, it)| it.policy.is_encrypted().then_some(*id))
    }

    /// The members without the tag, including copy-only and draining ones.
    pub(crate) fn plain_nodes(&self) -> impl Iterator<Item = NodeId> {
        let members = self.nodes.keys().copied();
        members.filter(|id| !self.has_tag(*id, Some(ENCRYPTED)))
    }

    /// Those of them that have a replica of the metadata.
    pub(crate) fn plain_metadata_nodes(&self) -> BTreeSet<NodeId> {
        let plain = BTreeSet::from_iter(self.plain_nodes());
        let groups = self.groups.values().filter(|it| holds_metadata(it));
        let holders = groups.flat_map(|it| it.replicas.values()).map(|it| it.node);
        holders.filter(|it| plain.contains(it)).collect()
    }

    /// At the raise to level 11: leaves the metadata on plain nodes until the controller finds enough encrypted ones.
    pub(super) fn keep_plain_metadata(&mut self) {
        if self.encrypted_volumes().next().is_some() && !self.plain_metadata_nodes().is_empty() {
            self.settings.insert(PLAIN_METADATA.into(), "on".into());
        }
    }

    /// Whether that still lasts. It never begins again, so a node that joins or loses its tag exposes nothing more.
    pub(crate) fn keeps_plain_metadata(&self) -> bool {
        self.settings.contains_key(PLAIN_METADATA)
    }

    /// The tag that a node needs for a new replica of the metadata.
    pub(crate) fn metadata_tag(&self) -> Option<&'static str> {
        // A purge drops the volume's policy before it deletes its files, so any purged pool may have been encrypted.
        let may_be_purging = || {
            let mut all = self.catalog.iter();
            all.any(|(id, it)| it.phase == Phase::Purging && id.pool().is_some())
                && self.plain_nodes().next().is_some()
                && self.plain_metadata_nodes().is_empty()
        };
        let is_restricted = self.level >= Level::ENCRYPTED_METADATA
            && !self.keeps_plain_metadata()
            && (self.encrypted_volumes().next().is_some() || may_be_purging());
        is_restricted.then_some(ENCRYPTED)
    }

    /// Whether a volume is new and encrypted, in a cluster with plain nodes. A clone's files are already wherever those of
    /// its source are.
    #[must_use]
    pub fn is_new_beside_plain_nodes(&self, volume: VolumeId) -> bool {
        self.level >= Level::ENCRYPTED_METADATA
            && self.is_encrypted(volume)
            && self.is_pool_pending(volume)
            && !self.catalog.clones().contains_key(&volume)
            && self.plain_nodes().next().is_some()
    }

    /// Whether such a volume must not get its pool yet, because its files would reach those nodes.
    #[must_use]
    pub fn awaits_encrypted_metadata(&self, volume: VolumeId) -> bool {
        self.is_new_beside_plain_nodes(volume)
            && (self.keeps_plain_metadata() || !self.plain_metadata_nodes().is_empty())
    }
}
