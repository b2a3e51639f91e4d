//! State machines of replication between nodes: flow control, forwarding, and the safety rules around Raft.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod allowance;
pub mod ballot;
pub mod catch_up;
pub mod congestion;
pub mod detector;
pub mod failover;
pub mod fork_guard;
pub mod forwarding;
pub mod history;
pub mod ids;
pub mod log_ends;
pub mod pacer;
pub mod quiescence;
pub mod receipts;
#[cfg(test)]
mod rng;
pub mod rollback;
pub mod route;
pub mod saturation;
pub mod sleepers;
pub mod uplink;
pub mod witness;
pub mod write_gate;
