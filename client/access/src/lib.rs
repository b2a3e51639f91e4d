//! The client side of a cluster: [`Access`] routes requests to nodes, and the modules build admin requests on it.
//!
//! Depends on neither the server nor the filesystem client.
#![warn(missing_docs)]

mod access;
pub mod diagnosis;
pub mod erasure;
pub mod feed;
pub mod fsck;
pub mod hosts;
mod link_usage;
mod local_node;
pub mod metrics;
pub mod mirrors;
pub mod mount_health;
pub mod placement;
pub mod rollback;
pub mod scrub;
pub mod security;
pub mod snapshot;
pub mod status;
pub mod tasks;
pub mod tolerance;
pub mod volume;
pub mod webhook;

pub use access::Access;
pub use local_node::LocalNode;
