//! Waypoints on the wire: one request per plaintext connection, several per TLS connection.
//!
//! Owns how core's waypoint is served and asked. What a waypoint answers is core's business.

mod ask;
mod service;

pub(crate) use ask::Client;
pub use ask::{AskError, Response, ask, probe};
pub use service::{StateFile, WaypointError, serve};
