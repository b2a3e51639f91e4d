//! Pools: ranges of data places that hold the chunks of one volume under its policy. Level 9.
//!
//! A volume's ID determines whether it has a pool, and which places that covers. A chunk's name therefore still
//! determines its place.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{GroupId, NodeId, ReplicaId, VolumeId};
use crate::place::{PLACES, Place, Places};

/// The tag of a node that PolyFS encrypts. Operators may give it to nodes that are encrypted in another way.
pub const ENCRYPTED: &str = "encrypted";
/// The most pools that a cluster has at once.
pub const POOLS_MAX: usize = 1024;
/// The places of one pool, and so the most regions that it can have.
pub const POOL_PLACES: u32 = 1024;
/// The longest tag, in bytes.
pub const TAG_BYTES_MAX: usize = 63;
/// The most nodes that `--replicas all` covers. A leader sends its log to each, and reports each in its heartbeats.
pub const ALL_NODES_MAX: usize = 32;
/// This ID and every second one after it have a pool, except [`VolumeId::MAX`], whose places would end at 2^32.
const FIRST_POOLED: u32 = (1 << 22) + 1;

/// How many copies of a volume's data the cluster keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replicas {
    /// The cluster's setting.
    #[default]
    Default,
    /// This many voters.
    Count(u8),
    /// The cluster's number of voters, and a non-voting copy on every other node.
    All,
}

/// Where a volume's data is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The number of copies.
    pub replicas: Replicas,
    /// Only nodes with this tag store it.
    pub disks: Option<String>,
    /// Whether the leaders and one replica follow the volume's writer.
    pub is_local: bool,
}

impl Policy {
    /// A policy with these fields.
    #[must_use]
    pub const fn new(replicas: Replicas, disks: Option<String>, is_local: bool) -> Self {
        Self {
            replicas,
            disks,
            is_local,
        }
    }

    /// Whether only encrypted nodes may store the volume, its metadata included.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.disks.as_deref() == Some(ENCRYPTED)
    }

    /// Whether sealed blocks keep its promises. Their shards lie on any nodes, and survive the loss of two.
    #[must_use]
    pub const fn allows_sealing(&self) -> bool {
        self.disks.is_none() && matches!(self.replicas, Replicas::Default | Replicas::Count(3))
    }
}

/// Why a policy cannot be met.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum PolicyError {
    /// See [`check_tag`](crate::placement::check_tag).
    #[error(
        "invalid tag {0:?}: use up to {TAG_BYTES_MAX} lowercase letters, digits, '.', '_' and '-', starting with a letter or digit"
    )]
    InvalidTag(String),
    /// The number is even or out of range.
    #[error("cannot keep {0} replicas: a majority needs an odd number; use 1, 3, 5, 7 or all")]
    InvalidCount(u8),
    /// The cluster is too small.
    #[error(
        "{needed} replicas need {needed} nodes, and the cluster has {found}: add nodes, or lower --replicas"
    )]
    TooFewNodes {
        /// The number of voters.
        needed: usize,
        /// The nodes that are not draining.
        found: usize,
    },
    /// Too few nodes have the tag.
    #[error(
        "too few nodes have the tag {tag} ({found} of {needed} needed): start nodes with `--tag {tag}`, or change --disks or --replicas; tags in use: {list}", list = list_tags(.known)
    )]
    TooFewTagged {
        /// The policy's tag.
        tag: String,
        /// The number of voters.
        needed: usize,
        /// The nodes with the tag that are not draining.
        found: usize,
        /// The tags of the nodes that are not draining.
        known: Vec<String>,
    },
    /// The cluster has this many nodes, which exceeds [`ALL_NODES_MAX`].
    #[error(
        "--replicas all supports up to {ALL_NODES_MAX} nodes, and the cluster has {0}: give a number"
    )]
    TooManyNodes(usize),
    /// A new pool would have no quorum.
    #[error(
        "too few of the nodes for this volume are running with free space ({found} of {needed} needed): see `polyfs status`"
    )]
    TooFewRunning {
        /// The size of a quorum.
        needed: usize,
        /// The suitable nodes.
        found: usize,
    },
    /// The volume `default` would have one replica.
    #[error(
        "volume default cannot have --replicas 1, because it could not be removed after the loss of its disk; use another volume"
    )]
    UnreplicatedDefault,
    /// Replicas would share a machine. Level 10.
    #[error(
        "{needed} replicas need {needed} machines, and the nodes that suit this policy are on {found}: add machines, or change --replicas or --disks"
    )]
    TooFewMachines {
        /// The number of voters.
        needed: usize,
        /// The machines of the suitable nodes.
        found: usize,
    },
    /// One zone would have a quorum. Level 10.
    #[error(
        "most of {needed} replicas would be in one zone, whose failure three replicas survive: add machines to the smaller zones, or lower --replicas"
    )]
    UnevenZones {
        /// The number of voters.
        needed: usize,
    },
    /// Another volume that reads the same data would lose redundancy. Level 10.
    #[error(
        "volume {volume} shares data with this one, and would have fewer copies or survive fewer failures on these disks: give it the same policy first, remove it, or replace it with `polyfs volume copy {volume}`"
    )]
    WeakensClone {
        /// That volume's name.
        volume: String,
    },
    /// The data that the volume borrows cannot get its replicas on another volume's disks. Level 10.
    #[error(
        "these replicas need more nodes than have the tag {tag}, where volume {volume} keeps the data that it shares with this one: change the disks of {volume} first, or use `polyfs volume copy NAME --replicas N`"
    )]
    SharedDisks {
        /// The volume whose disks that data follows.
        volume: String,
        /// The tag of its policy.
        tag: String,
    },
    /// A volume that is to be encrypted would keep or share data that plain nodes may store. Level 11.
    #[error(
        "the data of {source_name} can be on disks that are not encrypted, and --disks encrypted would not erase it there: write it anew with `polyfs volume copy {source_name} NEW --disks encrypted`"
    )]
    PlainData {
        /// The volume or snapshot that has the data.
        source_name: String,
    },
    /// The metadata of all volumes would survive fewer failures on the encrypted nodes. Level 11.
    #[error(
        "while a volume has --disks encrypted, only encrypted nodes hold the metadata of all volumes, and they are on too few machines or in too few zones for its {needed} replicas: encrypt more nodes"
    )]
    NarrowMetadata {
        /// The number of voters.
        needed: usize,
    },
    /// A new encrypted volume waits for the metadata. Level 11.
    #[error(
        "the volume is not ready until the metadata has left the nodes that are not encrypted: see `polyfs status`, and repeat this command"
    )]
    MetadataMoving,
}

fn list_tags(tags: &[String]) -> String {
    if tags.is_empty() {
        "none".into()
    } else {
        tags.join(", ")
    }
}

/// The IDs of a pool's first region.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FirstRegion {
    /// Its Raft group.
    pub group: GroupId,
    /// Its voters. The first one campaigns.
    pub voters: BTreeMap<ReplicaId, NodeId>,
}

/// The stage of a pool's life.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolPhase {
    /// It has no region and no data.
    New,
    /// Nodes are creating this region. It is not in the map, so it has no data and can be abandoned.
    Reserved(FirstRegion),
    /// Its regions are in the map.
    Active,
}

/// The master's record of a pool. It outlasts the volume's record while clones read from the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRecord {
    /// The policy of its volume.
    pub policy: Policy,
    /// The stage of its life.
    pub phase: PoolPhase,
}

/// A step in creating a pool's first region. Only the master proposes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolEntry {
    /// Allocates the IDs for voters on these nodes, and abandons any earlier reservation. An active pool ignores it.
    Reserve(Vec<NodeId>),
    /// Adds the reserved region to the map, if it is still this group.
    Activate(GroupId),
}

/// The pools that exist at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolList {
    /// Volumes with higher IDs are newer than this list.
    pub last_volume: VolumeId,
    /// The pools that have regions.
    pub active: BTreeSet<VolumeId>,
    /// The pools that have no region yet, and so no data.
    pub pending: BTreeSet<VolumeId>,
}

impl PoolList {
    /// Whether the volume's pool is gone with all its data. That is permanent, so an old list is never wrong about it.
    #[must_use]
    pub fn is_dropped(&self, volume: VolumeId) -> bool {
        volume.pool().is_some()
            && volume <= self.last_volume
            && !self.active.contains(&volume)
            && !self.pending.contains(&volume)
    }
}

impl VolumeId {
    /// The places of the volume's pool; `None` if its chunks are in the shared regions.
    #[must_use]
    pub const fn pool(self) -> Option<Places> {
        if self.0 < FIRST_POOLED || self.0 >= Self::MAX.0 || self.0.is_multiple_of(2) {
            return None;
        }
        let start = PLACES + (self.0 - FIRST_POOLED) / 2 * POOL_PLACES;
        let end = start + POOL_PLACES;
        Some(Places { start, end })
    }

    /// Whether a cluster that has issued this ID may have had a pool.
    #[must_use]
    pub const fn follows_a_pool(self) -> bool {
        self.0 >= FIRST_POOLED
    }

    /// The lowest later ID with or without a pool, unless IDs have run out.
    #[must_use]
    pub fn next(self, has_pool: bool) -> Option<Self> {
        let lowest = if has_pool { FIRST_POOLED } else { 0 };
        let mut later = (self.0.checked_add(1)?.max(lowest)..=Self::MAX.0).map(Self);
        later.find(|id| id.pool().is_some() == has_pool)
    }
}

impl Place {
    /// The volume whose pool has this data place.
    #[must_use]
    pub const fn pool(self) -> Option<VolumeId> {
        if self.0 < PLACES || self.0 >= Places::DATA.end {
            return None;
        }
        Some(VolumeId(FIRST_POOLED + (self.0 - PLACES) / POOL_PLACES * 2))
    }
}

impl Places {
    /// All data places: the shared ones, and those of every possible pool.
    pub const DATA: Self = Self {
        start: 0,
        end: u32::MAX - (POOL_PLACES - 1),
    };

    /// The volume whose pool has the region with these places.
    #[must_use]
    pub const fn pool(self) -> Option<VolumeId> {
        Place(self.start).pool()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::place::{Ino, data_place};
    use crate::request::ChunkName;
    use crate::volume::chunk_version;

    #[test]
    fn pools_tile_the_places_above_the_shared_ones() {
        let (mut last, mut end) = (VolumeId::DEFAULT, PLACES);
        while let Some(id) = last.next(true) {
            let places = id.pool().unwrap();
            assert_eq!((places.start, places.pool()), (end, Some(id)));
            assert_eq!(Place(places.end - 1).pool(), Some(id));
            (last, end) = (id, places.end);
        }
        assert_eq!(end, Places::DATA.end);
        assert_eq!((Place(PLACES - 1).pool(), Place(end).pool()), (None, None));
    }

    #[test]
    fn ids_without_a_pool_skip_the_others() {
        assert_eq!(VolumeId(2).next(false), Some(VolumeId(3)));
        let next = VolumeId(FIRST_POOLED + 1).next(false);
        assert_eq!(next, Some(VolumeId(FIRST_POOLED + 3)));
        assert_eq!(VolumeId::MAX.next(false), None);
    }

    #[test]
    fn chunks_are_hashed_within_their_pool() {
        let place = |volume, number| {
            let (ino, version) = (Ino(7), chunk_version(volume, 3));
            ChunkName {
                ino,
                version,
                number,
            }
            .place()
        };
        let pooled = VolumeId(FIRST_POOLED + 8);
        let mut used = BTreeSet::new();
        for number in (0..100_000).step_by(16) {
            assert_eq!(place(VolumeId(9), number), data_place(Ino(7), number));
            assert_eq!(place(pooled, number).pool(), Some(pooled));
            used.insert(place(pooled, number));
        }
        assert!(used.len() > 1000, "{}", used.len());
    }
}
