//! The attribution of used space, and the limit on a volume's snapshots. All sizes are before replication. Level 9.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, GroupId, NodeId, VolumeId};
use crate::snapshot::Era;
use crate::time::Timestamp;

/// How long status warns after a limit has removed snapshots.
const TRIM_WARNING_SECONDS: u64 = 24 * 60 * 60;

/// What a region stores bytes for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Owner {
    /// The current content of a volume's files.
    Files(VolumeId),
    /// Earlier content and metadata, which all of a volume's snapshots from `first` to `last` read.
    Snapshots {
        /// The volume.
        volume: VolumeId,
        /// The era of the oldest possible reader.
        first: Era,
        /// The era of the newest possible reader.
        last: Era,
    },
    /// Current metadata, and data that awaits a sweep.
    Overhead,
}

/// One measurement of a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionSpace {
    /// The region's epoch.
    pub epoch: Epoch,
    /// Its applied index, which orders the reports of successive leaders.
    pub index: u64,
    /// The bytes of each owner.
    pub rows: Vec<(Owner, u64)>,
}

/// The measurements of a node's leaders that the master may lack.
pub type SpaceReport = Vec<(GroupId, RegionSpace)>;

/// The master's record of the limit on a volume's snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotLimit {
    /// The limit on [`VolumeSpace::snapshot_bytes`].
    pub bytes: u64,
    /// When this limit last removed snapshots.
    pub trimmed: Option<Timestamp>,
}

impl SnapshotLimit {
    /// Whether it has removed snapshots within a day. A time in the distant future does not count.
    #[must_use]
    pub fn has_trimmed(self, now: Timestamp) -> bool {
        self.trimmed
            .is_some_and(|at| at.seconds.abs_diff(now.seconds) < TRIM_WARNING_SECONDS)
    }
}

/// The division of the cluster's used space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceStatus {
    /// The current file content of the volumes that are not removed.
    pub file_bytes: u64,
    /// Data that these volumes keep for their snapshots.
    pub snapshot_bytes: u64,
    /// Data of removed snapshots and volumes that stays for clones.
    pub clone_origin_bytes: u64,
    /// Removed volumes and their snapshots.
    pub deleted_volume_bytes: u64,
    /// Metadata, and data that is not reclaimed yet.
    pub overhead_bytes: u64,
    /// The regions that all figures lack.
    pub unmeasured_regions: u64,
    /// Every volume, removed ones included.
    pub volumes: BTreeMap<VolumeId, VolumeSpace>,
}

impl SpaceStatus {
    /// The sum of all parts.
    #[must_use]
    pub const fn used_bytes(&self) -> u64 {
        self.file_bytes
            .saturating_add(self.snapshot_bytes)
            .saturating_add(self.clone_origin_bytes)
            .saturating_add(self.deleted_volume_bytes)
            .saturating_add(self.overhead_bytes)
    }
}

/// The space of one volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpace {
    /// Its current file content, without what a clone shares with its origin.
    pub file_bytes: u64,
    /// Data that its named snapshots have and its current state has not.
    pub snapshot_bytes: u64,
    /// The limit on that.
    pub snapshot_limit: Option<u64>,
    /// See [`SnapshotLimit::has_trimmed`].
    pub has_trimmed: bool,
}

/// The space of one snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSpace {
    /// Its part of [`VolumeSpace::snapshot_bytes`]. Shared data counts for its newest snapshot.
    pub used_bytes: u64,
    /// The part that its removal would free.
    pub unique_bytes: u64,
}

/// What background work may write to a volume before it reaches a node's [margin](crate::status::Vitals::margin_bytes).
/// Level 11.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpareSpace {
    /// What fits with all its replicas, if they move between the nodes that the volume may use.
    pub bytes: u64,
    /// What fits on `node`.
    pub node_bytes: u64,
    /// The fullest node that has a voter of the volume's data now.
    pub node: NodeId,
}
