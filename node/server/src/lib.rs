//! A PolyFS node: its replicas, the master service and the background work, generic over the runtime.
#![warn(missing_docs)]

mod compare;
mod controller;
mod diagnosis;
mod erasure;
pub mod founding;
pub mod group;
pub mod heartbeat;
pub mod join;
mod local_node;
pub mod master;
pub mod metrics;
mod mirrors;
pub mod node;
pub mod offline;
pub mod rollback;
pub mod router;
mod security;
pub mod server;
pub mod shard;
pub mod shard_health;
mod snapshot;
mod standing;
mod volume;
pub mod waypoint;
