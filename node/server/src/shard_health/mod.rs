//! Carries the master's seal plans to the nodes, and their shard reports back.
//!
//! The rules are in [`polyfs_master::shards`].

pub(crate) mod exchange;
pub(crate) mod service;

pub use self::exchange::SealExchange;
