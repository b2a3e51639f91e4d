//! The master: the cluster's brain, held by the leader of group 0 (DESIGN section 4).
//!
//! Owns the replicated [`state`] of group 0, the [`controller`] that decides what to do next, and the lives of
//! [`sessions`]. Directory entries and file data never come here. Deliberately knows no consensus: entries arrive in
//! order, reports and clocks as inputs.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod controller;
pub mod events;
pub mod join;
pub mod mirrors;
pub mod peers;
pub mod placement;
pub mod session_owners;
pub mod sessions;
pub mod settings;
pub mod shards;
pub mod snapshot;
pub mod state;
pub mod status;
pub mod volume;
pub mod waypoint;

pub use polyfs_schema::{admin as operator, master_log as entry};
