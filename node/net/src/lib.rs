//! The [`Runtime`] traits, and the network layer on top of them: frames, connections, and finding a cluster.
//!
//! Servers and clients share this crate. It gets time, tasks, sockets and randomness only from the runtime.
#![warn(missing_docs)]

mod commits;
pub mod conn;
pub mod find;
pub mod frame;
pub mod handshake;
pub mod links;
pub mod log_event;
pub mod notify;
pub mod replica;
pub mod runtime;
pub mod sessions;
#[cfg(feature = "testing")]
pub mod testing;
pub mod uplink;
pub mod waypoint;
pub mod wire;

pub use runtime::Runtime;
