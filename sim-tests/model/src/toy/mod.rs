//! A toy cluster: core's state machines on a toy network and a toy consensus, single-threaded and seeded.
//!
//! It simulates time, message delivery and loss, partitions, crashes and elections. The consensus gives Raft's
//! guarantees and no others: two replicas may believe that they lead, proposals are lost or delayed, and replicas lag.
//! There is no disk: a replica's applied state survives its crash. The store's tests and the whole-node simulation
//! cover durability.

mod checkers;
mod client;
mod consensus;
mod deferred;
mod dentries;
mod disk_cache;
mod events;
mod leaders;
mod marks;
mod master;
mod replay;
mod router;
mod shrink;
mod snapshots;
mod splits;
mod stalls;
mod trace;
mod watcher;
mod world;

pub use deferred::{DEFERRED_MARKS, Programs};
pub use disk_cache::{disk_cache_hits, enable_disk_cache};
pub use marks::MARKS;
pub use shrink::{Case, Parts};
pub use snapshots::run_snapshots;
pub use trace::{Account, Lasting, Message, Moment, Party, State, Tell, Timed};
pub use watcher::{FEED_MARKS, audit_feed, start_watcher};
pub use world::{Config, Fault, World};
