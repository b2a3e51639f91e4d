//! Connects a process to a cluster: the executor, discovery, filesystem clients and cluster-wide checks.
//!
//! This crate instantiates the client side's generic code for `TokioRuntime`. An async body is compiled in the crate that
//! polls it, so the entry points return boxed futures: their code stays optimised when an unoptimised crate calls them.

pub mod checks;
pub mod client;
pub mod cluster;
pub mod executor;
pub mod metrics;
pub mod mount_health;
pub mod open_files;
pub mod snapshot_queries;
