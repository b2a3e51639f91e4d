//! Every type that PolyFS stores or sends, and the rules about them on which clients and servers must agree.
//!
//! The encoding is positional, so the order of fields and variants is the format: never reorder, insert or remove one.
//! `docs/reference/format.md` explains how to change a format. This crate contains no state machine.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(any(test, planted = "any"))]
extern crate std;

pub mod acl;
pub mod admin;
pub mod attr;
pub mod batch;
pub mod catch_up;
pub mod clone;
pub mod codec;
pub mod command;
pub mod condition;
pub mod data;
pub mod deferred;
pub mod diagnosis;
pub mod disk_cache;
pub mod erasure;
pub mod error;
pub mod escape;
pub mod extensions;
pub mod extents;
pub mod feed;
pub mod fill;
pub mod finding;
pub mod footprint;
#[doc(hidden)]
pub mod handover;
pub mod handshake;
pub mod header;
pub mod heartbeat;
pub mod heartbeat_extras;
pub mod host;
pub mod ids;
#[cfg(not(test))]
mod instances;
pub mod kv;
pub mod large_map;
pub mod lease;
pub mod legacy;
pub mod level;
pub mod limits;
pub mod locks;
pub mod master_log;
pub mod master_rpc;
pub mod master_state;
pub mod messages;
pub mod meta;
pub mod metrics;
pub mod mirror;
pub mod mount_health;
pub mod node;
pub mod old_pages;
pub mod op_batch;
pub mod open_tail;
pub mod place;
pub mod placement;
pub mod planted;
pub mod pool;
#[doc(hidden)]
pub mod queue_log;
pub mod raft;
#[doc(hidden)]
pub mod records;
pub mod recovery;
pub mod relay;
pub mod request;
pub mod rollback;
pub mod schedule;
pub mod scrub;
pub mod security;
pub mod session_ends;
pub mod shard;
pub mod shard_health;
pub mod snapshot;
pub mod split;
pub mod stale;
pub mod stamp;
pub mod status;
pub mod stored;
pub mod task;
#[cfg(test)]
mod tests;
pub mod time;
pub mod txn;
pub mod typed_reasons;
pub mod versions;
pub mod vfs;
mod viewed;
pub mod volume;
pub mod waypoint;
pub mod wire;
pub mod writer;
