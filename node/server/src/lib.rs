//! A PolyFS node: its replicas, the master service and the background work, generic over the runtime.
#![warn(missing_docs)]

mod admission;
pub mod bootstrap;
mod compare;
mod context;
mod diagnosis;
mod erasure;
mod error;
mod gateway;
pub mod group;
mod groups;
pub mod heartbeat;
pub mod join;
mod level;
mod local_node;
pub mod master;
mod master_client;
mod membership;
pub mod metrics;
pub mod node;
mod node_metrics;
pub mod offline;
mod parts;
mod peers;
mod quotas;
mod replicas;
pub mod rollback;
pub mod router;
pub mod server;
pub mod shard;
pub mod shard_health;
mod space_reporter;
mod status;
mod token_eras;
mod usage_reporter;
pub mod waypoint;
