//! State machines of replication between nodes: flow control, forwarding, and the safety rules around Raft.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod congestion;
pub mod forwarding;
pub mod uplink;
