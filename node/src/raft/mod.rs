//! openraft, given a log, a state machine and a network.
//!
//! Owns everything that speaks openraft's types. Deliberately knows no request, session or lease.
//!
//! ```text
//!  client_write ─▶ openraft ─append─▶ GroupLog ─▶ SharedLog (all groups, one batch in flight) ─▶ disk
//!                     │  └─replicate─▶ network ─▶ connection of the node pair ─▶ the other's openraft
//!                     └─apply─▶ GroupState ─▶ state database (durable at the next checkpoint)
//! ```

mod ballot;
pub mod config;
mod confirmations;
pub mod consensus;
pub mod digest;
pub mod executor;
pub(crate) mod failover;
mod followers;
pub mod fork_guard;
pub mod history;
mod hold;
pub mod holding;
pub(crate) mod inodes;
pub(crate) mod kv;
pub mod log;
pub mod log_driver;
pub mod network;
pub mod pace;
mod promises;
pub mod quiet;
pub mod read_index;
pub mod replica;
mod scale;
pub mod snapshot;
pub mod state;
mod turn;
pub mod types;
mod vacancy;
pub mod witness;
