//! openraft, given a log, a state machine and a network, and the store that a node keeps them in.
//!
//! This crate has all code that drives openraft. It knows no client request, session or lease.
//!
//! ```text
//!  client_write ─▶ openraft ─append─▶ GroupLog ─▶ SharedLog (all groups, one batch in flight) ─▶ disk
//!                     │  └─replicate─▶ network ─▶ connection of the node pair ─▶ the other's openraft
//!                     └─apply─▶ GroupState ─▶ state database (durable at the next checkpoint)
//! ```
#![warn(missing_docs)]

mod acknowledged;
mod alarm;
mod ballot;
mod batch_timers;
mod campaign_delay;
mod catch_up;
pub mod checksummed_file;
pub mod config;
mod confirmations;
pub mod consensus;
pub mod detector;
pub mod digest;
pub mod failover;
mod followers;
pub mod fork_guard;
pub mod full;
pub mod health;
mod hold;
pub mod identity;
mod inbound;
pub mod inodes;
pub mod kv;
mod layout;
mod leader_contact;
pub mod leading;
pub mod log;
pub mod log_driver;
pub mod log_space;
mod machine;
pub mod machines;
mod membership;
pub mod memory;
pub mod network;
pub mod node_records;
pub mod offline_error;
mod overload;
pub mod quiescence;
mod raft_state;
pub mod rate_limit;
pub mod read_index;
pub mod receipts;
mod region_size;
pub mod repair;
pub mod replica;
pub mod retired;
pub mod roles;
pub mod snapshot;
pub mod staging;
pub mod state;
pub mod store;
pub mod timeline;
mod transfer;
pub mod types;
pub mod vote_observer;
pub mod wakeups;
pub mod zone;

pub use polyfs_net::replica::{history, holding};
