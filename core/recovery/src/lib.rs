//! Recovery from a lost quorum: what the surviving data directories hold, and the cluster that is rebuilt from them.
//!
//! A [`Plan`] is a pure function of the survivors' [`Inventory`]s, so machines that exchange inventories reach the same
//! plan without a connection. This module reads no disk.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod clones;
mod impact;
mod master;
mod plan;
mod pools;
mod report;
mod snapshots;
mod survivors;
#[cfg(test)]
mod tests;
mod tiling;
mod volumes;

use alloc::vec::Vec;
#[cfg(test)]
use alloc::{collections::BTreeMap, string::String};
use core::hash::Hasher as _;

pub use polyfs_region::offline::ResealedLayouts;
pub use polyfs_region::spill::Scratch;
use polyfs_schema::codec::{self, DecodeError};
#[cfg(test)]
use polyfs_schema::command::Descriptor;
#[cfg(test)]
use polyfs_schema::ids::*;
#[cfg(test)]
use polyfs_schema::level::Level;
#[cfg(test)]
use polyfs_schema::recovery::Extract;
pub use polyfs_schema::recovery::{
    HINT, HeldShards, Inventory, ReplicaSummary, is_related, successor, supersedes,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use siphasher::sip::SipHasher13;

pub use self::plan::{
    GroupPlan, Loss, LostGroup, Plan, PlanError, Proposal, Seat, propose_spilling,
};
pub use self::report::{ReadAt, ReportError, read_report, write_report};
pub use self::survivors::{ByteSink, Survivors};
pub use self::tiling::{Tile, tiles};

const FILE_VERSION: u8 = 1;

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
/// If the bytes are damaged, or of a newer version.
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
