//! Recovery from a lost quorum: what the surviving data directories hold, and the cluster that is rebuilt from them.
//!
//! A [`Plan`] is a pure function of the survivors' [`Inventory`]s, so machines that exchange inventories reach the same
//! plan without a connection. This module reads no disk.

mod master;
mod plan;
#[cfg(test)]
mod tests;
mod tiling;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::Hasher as _;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

pub use self::plan::{GroupPlan, Loss, LostGroup, Plan, PlanError, Seat, plan};
pub use self::tiling::{Tile, tiles};
use crate::codec::{self, DecodeError};
use crate::ids::{BootNumber, ClusterId, GroupId, NodeId, ReplicaId, StoreId};
use crate::level::Level;
use crate::master::state::Piece;
use crate::region::command::Descriptor;
use crate::region::offline::Extract;

/// A cluster ID is recognised as superseded across this many recoveries.
const GENERATIONS_MAX: u128 = 1024;
const LOW_32: u128 = 0xffff_ffff;
const FILE_VERSION: u8 = 1;

/// What one stopped node holds, with its log replayed to the end. It contains file names, but no file content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// Its node ID there.
    pub node: NodeId,
    /// Its data directory.
    pub store: StoreId,
    /// Its last start.
    pub boot: BootNumber,
    /// The cluster's feature level, as far as the node knows.
    pub level: Level,
    /// The last known address of every node.
    pub addresses: BTreeMap<NodeId, String>,
    /// The highest group and replica IDs that any of its records mention.
    pub highest: (GroupId, ReplicaId),
    /// Its replicas that have state.
    pub replicas: Vec<(ReplicaSummary, Extract)>,
    /// The state of its replica of the master group; empty if it has none.
    pub master: Vec<Piece>,
}

/// The position of one surviving replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSummary {
    /// Its group.
    pub group: GroupId,
    /// Its ID in the group.
    pub replica: ReplicaId,
    /// Its range; `None` for the master group.
    pub region: Option<Descriptor>,
    /// Term and index of the last entry that could be replayed.
    pub last: (u64, u64),
    /// The voters as of that entry; two sets during a joint change.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// Its range comes from a split that is only in the log, and so may not be committed.
    pub split_pending: bool,
    /// Why it cannot vote any more, if so.
    pub defect: Option<String>,
}

impl ReplicaSummary {
    /// Whether the sound ones among `survivors` are a quorum of this replica's voters.
    #[must_use]
    pub fn has_quorum<'a>(&self, survivors: impl Iterator<Item = &'a Self>) -> bool {
        let sound = survivors.filter(|it| it.group == self.group && it.defect.is_none());
        let sound: BTreeSet<ReplicaId> = sound.map(|it| it.replica).collect();
        let is_majority =
            |voters: &BTreeSet<ReplicaId>| 2 * voters.intersection(&sound).count() > voters.len();
        !self.voters.is_empty() && self.voters.iter().all(is_majority)
    }
}

/// The ID of a recovered cluster: the same upper 64 bits, the next generation in the following 32, then 32 bits that
/// distinguish recoveries from different survivors.
#[must_use]
pub fn successor(old: ClusterId, digest: u64) -> ClusterId {
    let generation = ((old.0 >> 32) + 1) & LOW_32;
    ClusterId((old.0 >> 64 << 64) | (generation << 32) | (u128::from(digest) & LOW_32))
}

/// Whether `new` was recovered from `old`, whose members must then stop.
#[must_use]
pub fn supersedes(new: ClusterId, old: ClusterId) -> bool {
    let generations = (new.0 >> 32).wrapping_sub(old.0 >> 32) & LOW_32;
    is_related(new, old) && (1..=GENERATIONS_MAX).contains(&generations)
}

/// Whether two IDs descend from the same bootstrap.
#[must_use]
pub const fn is_related(one: ClusterId, other: ClusterId) -> bool {
    one.0 >> 64 == other.0 >> 64
}

fn digest(bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish()
}

/// The file form of an [`Inventory`] or a [`Plan`]: version, value, checksum.
#[must_use]
pub fn to_file<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = codec::encode_versioned(FILE_VERSION, value);
    bytes.extend(digest(&bytes).to_le_bytes());
    bytes
}

/// Reads what [`to_file`] wrote.
///
/// # Errors
/// When the bytes are damaged, or of a newer version.
pub fn from_file<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    let intact = bytes
        .split_last_chunk()
        .filter(|(body, sum)| digest(body).to_le_bytes() == **sum);
    match intact.and_then(|(body, _)| body.split_first()) {
        Some((&FILE_VERSION, value)) => codec::decode_large(what, value),
        Some((&found, _)) if found > FILE_VERSION => Err(DecodeError::Newer {
            what,
            found,
            known: FILE_VERSION,
        }),
        _ => Err(DecodeError::Invalid(what)),
    }
}

/// What status adds when a group has no quorum.
pub const HINT: &str =
    "if the missing nodes or their disks are lost for good, see `polyfs recover --help`";
