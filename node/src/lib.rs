//! The async glue of a PolyFS node: consensus groups, connections, the server and the client, generic over [`Runtime`].
//!
//! Deliberately knows neither tokio nor madsim, no clock and no randomness but the runtime's.
#![warn(missing_docs)]

pub mod access;
mod alarm;
pub mod client;
pub mod conn;
mod controller;
pub mod diagnosis;
mod erasure;
pub mod feed;
pub mod find;
pub mod founding;
pub mod frame;
pub mod fsck;
pub mod full;
pub mod group;
pub mod health;
pub mod heartbeat;
pub mod identity;
pub mod join;
pub mod links;
pub mod log_event;
pub mod machines;
pub mod master;
pub mod metrics;
pub mod mirrors;
pub mod node;
mod notify;
pub mod offline;
pub mod raft;
pub mod retired;
pub mod rollback;
pub mod router;
pub mod runtime;
pub mod scrub;
mod sealed_file;
pub mod security;
pub mod server;
pub mod sessions;
pub mod shard;
pub mod shard_health;
pub mod snapshot;
mod standing;
pub mod status;
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;

mod uplink;
pub mod volume;
pub mod waypoint;
pub mod wire;
pub mod zone;

pub use runtime::Runtime;
