//! The async layer of PolyFS under its released paths.
//!
//! This crate only re-exports the crates in its folder. Crates of this workspace import them directly.
#![warn(missing_docs)]

pub use polyfs_access::{diagnosis, feed, fsck, mirrors, status, volume};
pub use polyfs_driver as client;
#[cfg(feature = "testing")]
pub use polyfs_net::testing;
pub use polyfs_net::{Runtime, conn, find, frame, links, log_event, runtime, sessions, wire};
pub use polyfs_raft as raft;
pub use polyfs_raft::{full, health, identity, machines, retired, store, zone};
pub use polyfs_server::{
    bootstrap, bootstrap as founding, heartbeat, join, master, offline, router, server,
};

/// How a mount or a tool reaches the cluster.
pub mod access {
    pub use polyfs_access::{Access, LocalNode};
}

/// A replica, and the duties of its leader.
pub mod group {
    pub use polyfs_net::conn::Answerer;
    pub use polyfs_raft::leading::Leading;
    pub use polyfs_server::group::*;
}

/// The measurements of nodes and mounts.
pub mod metrics {
    pub use polyfs_access::metrics::*;
    pub use polyfs_server::metrics::*;
}

/// A running node.
pub mod node {
    pub use polyfs_raft::store::{DiskSpace, Room};
    pub use polyfs_server::node::*;
}

/// The detection of data directories that went back in time.
pub mod rollback {
    pub use polyfs_access::rollback::*;
    pub use polyfs_server::rollback::*;
}

/// Scrubs and comparisons of replicas.
pub mod scrub {
    pub use polyfs_access::scrub::*;

    /// The messages of a comparison.
    pub mod service {
        pub use polyfs_net::wire::CompareResponse;
        pub use polyfs_schema::scrub::{CompareRequest, Step};
    }
}

/// Tokens and TLS.
pub mod security {
    pub use polyfs_access::security as admin;
}

/// The shards of sealed blocks.
pub mod shard {
    pub use polyfs_access::shard::ShardClient;
    pub use polyfs_server::shard::ShardStore;
}

/// The state of sealed blocks.
pub mod shard_health {
    pub use polyfs_access::shard_health::*;
    pub use polyfs_server::shard_health::*;
}

/// Volume snapshots.
pub mod snapshot {
    pub use polyfs_access::snapshot as admin;
}

/// The waypoint's client and server.
pub mod waypoint {
    pub use polyfs_net::waypoint::{AskError, Response, ask, probe};
    pub use polyfs_server::waypoint::*;
}

/// Compiles only while the functions that take any local node accept their released argument types.
#[cfg(test)]
const _: () = {
    #[expect(dead_code, reason = "checked by the compiler")]
    fn released_signatures<R: Runtime>() {
        let _: fn(node::Node<R>) -> access::Access<R> = access::Access::inside;
        let _: fn(node::Node<R>, _) -> _ = client::open::<R>;
        let _: fn(node::Node<R>, _, &[u8]) -> _ = client::import::<R>;
    }
};
