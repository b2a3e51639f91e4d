//! The tags of nodes, and how far the policies of volumes are met. Level 9.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::ids::{BootNumber, NodeId, VolumeId};
pub use crate::pool::{ALL_NODES_MAX, ENCRYPTED, PolicyError, TAG_BYTES_MAX};
use crate::status::Verdict;

/// The tag of the nodes that metadata prefers.
pub const SSD: &str = "ssd";
/// The tag of a node on a rotating disk.
pub const HDD: &str = "hdd";
/// The most tags of a node.
pub const TAGS_MAX: usize = 16;
/// The most voters of a group.
pub const VOTERS_MAX: u8 = 7;

/// What a node is started to hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeRole {
    /// Any replica.
    #[default]
    Storage,
    /// Metadata, and votes without data in the regions that have two storage machines. Level 11.
    Witness,
    /// Only the non-voting copies for `--replicas all`.
    CopyOnly,
}

/// A node's tags.
pub type Tags = BTreeSet<String>;

/// Checks the spelling of a tag.
///
/// # Errors
/// [`PolicyError::InvalidTag`].
pub fn check_tag(tag: &str) -> Result<(), PolicyError> {
    let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit();
    let is_valid = tag.len() <= TAG_BYTES_MAX
        && tag.starts_with(is_plain)
        && tag.chars().all(|it| is_plain(it) || "._-".contains(it));
    match is_valid {
        true => Ok(()),
        false => Err(PolicyError::InvalidTag(tag.into())),
    }
}

/// The tags that a node was started with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagReport {
    /// The reporting node.
    pub node: NodeId,
    /// A report from before its latest start is ignored.
    pub boot: BootNumber,
    /// All its tags.
    pub tags: Tags,
}

/// Where a volume's data is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePlacement {
    /// The volume's name.
    pub name: String,
    /// The health of the data regions that it reads from, and whether they meet its policy.
    pub health: Verdict,
    /// The number of those regions, including those that hold borrowed data.
    pub regions: usize,
    /// The nodes with replicas of those regions, voting or not.
    pub nodes: BTreeSet<NodeId>,
    /// The nodes that lead them.
    pub leaders: BTreeSet<NodeId>,
    /// With `--replicas all`: the nodes whose copy of its data or metadata is missing, unreachable or behind.
    pub behind: BTreeSet<NodeId>,
    /// With `--replicas 1`: the nodes that it cannot do without.
    pub depends_on: BTreeSet<NodeId>,
}

impl VolumePlacement {
    /// A healthy volume without regions.
    #[must_use]
    pub const fn new(name: String) -> Self {
        Self {
            name,
            health: Verdict::Ok,
            regions: 0,
            nodes: BTreeSet::new(),
            leaders: BTreeSet::new(),
            behind: BTreeSet::new(),
            depends_on: BTreeSet::new(),
        }
    }
}

/// The part of the cluster's status that concerns tags and pools.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementStatus {
    /// The nodes that have tags.
    pub tags: BTreeMap<NodeId, Tags>,
    /// The volumes that read from a pool, except removed ones.
    pub volumes: BTreeMap<VolumeId, VolumePlacement>,
}
