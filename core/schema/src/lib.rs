//! Every type that PolyFS stores or sends, and the rules about them on which clients and servers must agree.
//!
//! The encoding is positional, so the order of fields and variants is the format: never reorder, insert or remove one.
//! `docs/reference/format.md` explains how to change a format. This crate contains no state machine.
//!
//! Folders group the modules by subject, and are no part of their paths: `region/data.rs` is `polyfs_schema::data`.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(any(test, planted = "any"))]
extern crate std;

pub mod error;
pub mod escape;
pub mod ids;
#[cfg(not(test))]
mod instances;
pub mod legacy;
pub mod level;
pub mod limits;
pub mod planted;
#[cfg(test)]
mod tests;
pub mod time;

/// How values become bytes, and the versions of the stored ones.
mod encoding {
    pub mod codec;
    pub mod extensions;
    pub mod large_map;
    pub mod stored;
    pub mod versions;
}

/// Connections, their frames and credentials, and discovery.
mod network {
    pub mod batch;
    pub mod handshake;
    pub mod relay;
    pub mod security;
    pub mod waypoint;
    pub mod wire;
}

/// What a node stores for its replicas, and what replicas send each other.
mod replicas {
    pub mod catch_up;
    pub mod condition;
    pub mod extents;
    pub mod kv;
    pub mod node;
    pub mod raft;
    pub mod recovery;
    pub mod rollback;
    pub mod scrub;
}

/// The requests, log entries and records of regions.
mod region {
    pub mod command;
    pub mod data;
    pub mod deferred;
    pub mod early;
    pub mod feed;
    pub mod footprint;
    pub mod header;
    pub mod inline;
    pub mod lease;
    pub mod locks;
    pub mod meta;
    pub mod op_batch;
    pub mod open_tail;
    pub mod place;
    #[doc(hidden)]
    pub mod records;
    pub mod request;
    pub mod split;
    pub mod stale;
    pub mod stamp;
    pub mod txn;
    mod viewed;
}

/// The requests, log entries and records of the master.
mod master {
    pub mod admin;
    pub mod heartbeat;
    pub mod heartbeat_extras;
    pub mod master_log;
    pub mod master_rpc;
    pub mod master_state;
    pub mod mirror;
    pub mod session_ends;
    pub mod task;
    pub mod webhook;
}

/// Volumes, and their policies, snapshots and clones.
mod volumes {
    pub mod clone;
    pub mod old_pages;
    pub mod placement;
    pub mod pool;
    pub mod schedule;
    pub mod snapshot;
    pub mod volume;
    pub mod writer;
}

/// Sealed blocks and their shards.
mod erasure_coding {
    pub mod erasure;
    pub mod shard;
    pub mod shard_health;
}

/// The calls that a mount serves, and the state that it keeps on its machine.
mod mount {
    pub mod acl;
    pub mod attr;
    pub mod disk_cache;
    pub mod fill;
    #[doc(hidden)]
    pub mod handover;
    #[doc(hidden)]
    pub mod queue_log;
    pub mod vfs;
}

/// What status, doctor, fsck, events and metrics show.
mod reports {
    pub mod diagnosis;
    pub mod finding;
    pub mod host;
    pub mod messages;
    pub mod metrics;
    pub mod mount_health;
    pub mod status;
    pub mod typed_reasons;
}

pub use self::encoding::*;
pub use self::erasure_coding::*;
pub use self::master::*;
pub use self::mount::*;
pub use self::network::*;
pub use self::region::*;
pub use self::replicas::*;
pub use self::reports::*;
pub use self::volumes::*;
