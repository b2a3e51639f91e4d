//! The state machines of PolyFS under their released paths.
//!
//! This crate only re-exports the crates in its folder. All of them are `no_std`: time and random numbers arrive as
//! arguments, and bytes leave as values. Crates of this workspace import them directly.
#![no_std]
#![warn(missing_docs)]

pub use polyfs_client as client;
pub use polyfs_client::{disk_cache, kernel_cache, lock_layout};
#[cfg(feature = "testing")]
pub use polyfs_decoders as decoders;
pub use polyfs_master as master;
pub use polyfs_master::{join, waypoint};
pub use polyfs_recovery as recovery;
pub use polyfs_region as region;
pub use polyfs_replication::{congestion, forwarding, uplink};
pub use polyfs_schema as schema;
pub use polyfs_schema::{
    acl, attr, codec, deferred, error, escape, footprint, ids, level, limits, locks, place,
    planted, request, time, txn, vfs,
};

/// Shards of sealed blocks: the codec, and the rules for placing, reading, repairing and collecting them.
pub mod erasure {
    pub use polyfs_erasure::*;
    pub use polyfs_region::erasure::*;
}

/// The change feed: its records and its consumer.
pub mod feed {
    pub use polyfs_change_feed::*;
    pub use polyfs_schema::feed::*;
}

/// Who a peer is, and what it may do.
pub mod security {
    pub use polyfs_master::session_owners::*;
    pub use polyfs_schema::security::*;
}

/// Volume snapshots: their records, their schedules and the master's state machines.
pub mod snapshot {
    pub use polyfs_master::snapshot::*;
    pub use polyfs_schema::schedule::*;
    pub use polyfs_schema::snapshot::*;
}

/// Volumes: their records and the master's state machines.
pub mod volume {
    pub use polyfs_master::volume::*;
    pub use polyfs_schema::volume::*;
}

/// Compiles only while `ClusterStatus::new` accepts its released argument types.
#[cfg(test)]
const _: () = {
    use master::controller::Controller;
    use master::state::MasterState;
    use master::status::ClusterStatus;

    let _: fn(ids::NodeId, &MasterState, &Controller, bool, time::Instant) -> ClusterStatus =
        ClusterStatus::new;
    let _: fn(_, &&MasterState, &&Controller, _, _) -> _ = |me, state, controller, commits, now| {
        ClusterStatus::new(me, state, controller, commits, now)
    };
};
