//! Recovery from a lost quorum: what the surviving data directories hold, and the cluster that is rebuilt from them.
//!
//! A [`Plan`] is a pure function of the survivors' [`Inventory`]s, so machines that exchange inventories reach the same
//! plan without a connection. This module reads no disk.

mod clones;
mod master;
mod plan;
mod snapshots;
#[cfg(test)]
mod tests;
mod tiling;
mod volumes;

use alloc::vec::Vec;
#[cfg(test)]
use alloc::{collections::BTreeMap, string::String};
use core::hash::Hasher as _;

use serde::Serialize;
use serde::de::DeserializeOwned;
use siphasher::sip::SipHasher13;

pub use self::plan::{GroupPlan, Loss, LostGroup, Plan, PlanError, Seat, plan, plan_with_shards};
pub use self::tiling::{Tile, tiles};
use crate::codec::{self, DecodeError};
use crate::ids::ClusterId;
pub use crate::schema::recovery::{HeldShards, Inventory, ReplicaSummary};
#[cfg(test)]
use crate::schema::{command::Descriptor, ids::*, level::Level, recovery::Extract};

/// A cluster ID is recognised as superseded across this many recoveries.
const GENERATIONS_MAX: u128 = 1024;
const LOW_32: u128 = 0xffff_ffff;
const FILE_VERSION: u8 = 1;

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
