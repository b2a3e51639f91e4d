//! openraft, given a log, a state machine and a network, and the store that a node keeps them in.
//!
//! Owns everything that speaks openraft's types. Deliberately knows no request, session or lease.
//!
//! ```text
//!  client_write ─▶ openraft ─append─▶ GroupLog ─▶ SharedLog (all groups, one batch in flight) ─▶ disk
//!                     │  └─replicate─▶ network ─▶ connection of the node pair ─▶ the other's openraft
//!                     └─apply─▶ GroupState ─▶ state database (durable at the next checkpoint)
//! ```

mod alarm;
mod ballot;
pub mod config;
mod confirmations;
pub mod consensus;
pub mod digest;
pub mod executor;
pub mod failover;
mod followers;
pub mod fork_guard;
pub mod full;
pub mod health;
mod hold;
pub mod identity;
pub mod inodes;
pub mod kv;
pub mod leading;
pub mod log;
pub mod log_driver;
pub mod machines;
pub mod network;
pub mod offline_error;
pub mod pace;
mod promises;
pub mod quiet;
pub mod read_index;
pub mod replica;
pub mod retired;
mod scale;
pub mod sealed_file;
pub mod snapshot;
pub mod state;
pub mod store;
mod turn;
pub mod types;
mod vacancy;
pub mod witness;
pub mod zone;

pub use polyfs_net::replica::{history, holding};
