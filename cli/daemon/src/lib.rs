//! The server side of the `polyfs` binary: nodes, waypoints, and offline recovery.
//!
//! This is the only crate of the binary that instantiates the server's generic code, which is the largest part of the
//! build. Rust compiles generic functions, async bodies and drop glue in the crate that uses them. So nothing public here
//! is generic or an `async fn`, and no public type contains a node: callers get trait objects and boxed futures.
#![warn(missing_docs)]

pub mod credentials;
pub mod encryption;
pub mod handle;
pub mod node;
pub mod offline;
pub mod repair;
mod sizing;
pub mod waypoint;
