//! Pure state machines of PolyFS.
//!
//! Owns every rule of the protocol: identity, waypoints, joining and founding, the master's state, regions and what
//! their log entries do, transactions across regions, sessions, leases and fences, and the client. Deliberately
//! knows no clock, thread, socket, file, async runtime or source of randomness: time and random numbers arrive as
//! arguments, bytes leave as values, and the crate is `no_std` so that nothing else can even be named.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(any(test, planted = "any"))]
extern crate std;

pub mod acl;
pub mod client;
pub mod codec;
pub mod congestion;
#[cfg(feature = "testing")]
pub mod decoders;
pub mod deferred;
pub mod disk_cache;
pub mod erasure;
pub mod escape;
pub mod feed;
pub mod footprint;
pub mod forwarding;
pub mod join;
pub mod kernel_cache;
pub mod limits;
pub mod lock_layout;
pub mod master;
pub mod planted;
pub mod recovery;
pub mod region;
pub mod request;
pub mod schema;
pub mod security;
#[cfg(test)]
mod seeds;
pub mod snapshot;
pub mod uplink;
pub mod volume;
pub mod waypoint;

pub use schema::{attr, error, ids, level, locks, place, time, txn, vfs};
