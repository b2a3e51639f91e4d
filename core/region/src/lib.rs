//! A region: a contiguous range of places, replicated by one Raft group.
//!
//! Applying a log entry is a pure function of the state and the entry, so it is the same on every replica. This crate knows
//! no consensus protocol: its driver supplies the entries in order. [`leader`] holds the state that is not replicated.
//!
//! ```text
//!  command ─► checks (epoch, session, slot) ─┬─ names:   plan ─► steps ─► check all ─► effect all
//!                                            ├─ inodes:  attributes, xattrs, locks, content
//!                                            ├─ data:    chunks and their fences
//!                                            └─ txn:     intents, records, decisions
//! ```
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod acl;
mod apply;
mod attributes;
pub mod audit;
mod authorize;
mod batch;
mod blocks;
mod bootstrap;
mod clock;
mod clone;
mod content;
mod courtesy;
mod data;
mod data_result;
mod deferred;
mod dir_lease;
mod entry;
pub mod erasure;
mod feed;
mod fences;
pub mod garbage;
mod home;
pub mod inherited_reads;
mod inline;
mod inode;
mod intent;
mod invalidation;
pub mod lazy_ends;
pub mod leader;
pub mod legacy;
pub(crate) mod lock;
pub mod lost;
pub mod map;
pub mod mem;
mod numbers;
pub mod offline;
mod open_tail;
pub mod orphan;
mod plan;
mod privileges;
pub mod query;
mod record;
pub mod replica_read;
mod reservation;
mod runs;
pub mod session;
mod slot;
pub mod snapshot;
pub mod space;
pub mod split;
pub mod stale;
mod step;
mod tail_clears;
mod temporary;
pub mod txn;
mod usage;
mod volume;
mod volume_boundary;
#[cfg(test)]
mod world;
mod xattr;

pub use polyfs_change_feed as change_feed;
pub use polyfs_schema::{command, kv, large_map};
pub use polyfs_spill as spill;

pub use apply::{apply, apply_at};
pub use authorize::restrict_assertion;
pub use bootstrap::{Root, bootstrap};
pub use lock::delegated_to;
#[cfg(test)]
use record::write;
pub use record::{descriptor, level, raise_level};
pub use session::is_over;
pub use usage::{budgeted_inline_bytes, inode_usage};
pub use volume_boundary::volume_of;

/// The version of the records that tests encode by hand.
#[cfg(test)]
const VERSION: u8 = 1;
