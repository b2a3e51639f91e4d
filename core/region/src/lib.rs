//! A region: a contiguous range of places, one Raft group.
//!
//! Owns what a region's log entries do to its state: pure functions of state and entry, the same on every replica.
//! Deliberately knows no consensus: entries arrive in order, from whoever orders them.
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
pub mod change_feed;
mod clock;
mod clone;
mod content;
pub mod cuts;
mod data;
mod deferred;
mod dir_lease;
mod entry;
pub mod era;
pub mod erasure;
mod feed;
mod fences;
pub mod garbage;
mod home;
mod inode;
mod intent;
pub mod large_map;
pub mod leader;
pub(crate) mod lock;
pub mod map;
pub mod mem;
pub mod offline;
pub mod old;
pub mod old_pages;
pub mod orphan;
mod plan;
pub mod query;
mod record;
pub mod replica_read;
mod reservation;
mod runs;
pub mod sealed;
pub mod session;
mod slot;
pub mod split;
mod step;
mod temporary;
mod touch;
pub mod txn;
mod volume;
mod xattr;

pub use polyfs_schema::{command, key, kv};

pub use apply::{apply, apply_at};
pub use authorize::restrict_assertion;
pub use bootstrap::{Root, found};
pub use lock::delegated_to;
#[cfg(test)]
use record::write;
pub use record::{descriptor, level, raise_level};
pub use session::is_over;
pub use volume::boundary::volume_of;
pub use volume::charge::inode_usage;

/// The version of the records that tests encode by hand.
#[cfg(test)]
const VERSION: u8 = 1;
