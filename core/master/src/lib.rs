//! The master, which runs on the leader of group 0, and the state machines by which nodes find and join a cluster.
//!
//! The master consists of the replicated [`state`] of group 0, the [`controller`] that places and repairs replicas, and
//! the expiry of [`sessions`]. It never handles directory entries or file data. This crate contains no consensus and no
//! I/O: log entries arrive in order, and reports and clocks as inputs. Marks such as P3 name sections of
//! `docs/design/protocol.md`.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod controller;
mod domains;
pub mod erasure;
pub mod events;
mod goals;
pub mod heartbeat_deltas;
pub mod join;
pub mod legacy;
pub mod mirrors;
pub mod mount_reports;
pub mod peers;
pub mod placement;
pub mod session_ends;
pub mod session_owners;
pub mod sessions;
pub mod settings;
pub mod snapshot;
pub mod space;
pub mod split_points;
pub mod state;
pub mod status;
pub mod tasks;
pub mod tolerance;
pub mod volume;
pub mod waypoint;
pub mod witnesses;

pub use polyfs_schema::{admin as operator, master_log as entry};
