//! A toy cluster: core's machines on a toy network and a toy consensus, in one thread, under a seed.
//!
//! Owns simulated time, delivery, loss, partitions, crashes, changes of leader. The consensus keeps what Raft promises
//! and breaks everything it doesn't: two replicas may believe they lead, proposals get lost or come late, replicas lag.
//! Deliberately knows no disk: what a replica has applied survives its crash; the store's own tests and the whole-node
//! simulation doubt that.

mod account;
mod checkers;
mod client;
mod consensus;
mod course;
mod deferred;
mod dentries;
mod disk_cache;
mod events;
mod leaders;
mod marks;
mod master;
mod router;
mod smaller;
mod snapshots;
mod splits;
mod watcher;
mod world;

pub use account::{Account, Lasting, Message, Moment, Party, State, Tell, Timed};
pub use deferred::{DEFERRED_MARKS, Programs};
pub use disk_cache::{disk_cache_hits, enable_disk_cache};
pub use marks::MARKS;
pub use smaller::{Case, Parts};
pub use snapshots::run_snapshots;
pub use watcher::{FEED_MARKS, audit_feed, start_watcher};
pub use world::{Config, Fault, World};
