//! Holds shards, and seals and repairs blocks in the data regions that this node leads. See docs/design/volumes.md#erasure-coding.
//!
//! The rules are in [`polyfs_region::erasure`]. Scans and probes bypass the Raft groups, so quiescent ones stay so.

pub(crate) mod context;
pub mod health;
mod leadership;
mod region;
pub(crate) mod scheduler;
pub mod shards;
mod tasks;
