//! A mount that outlives the process that serves it (docs/design/containers.md#mount-keeper).
//!
//! A keeper process holds the [`Connection`]; one worker process at a time serves it as a [`Worker`]. This module knows nothing
//! about how those processes are started or how they communicate.

mod connection;
mod handover;
mod start;
mod wire;

pub use crate::saved::record::{MountInfo, Record};
pub use connection::Connection;
pub use handover::Handover;
pub use start::Worker;
