//! What a node keeps on disk: the shared Raft log, region state, file data (P10).
//!
//! The code is synchronous, starts no threads and does its I/O through [`disk`]. It depends on no Raft library, network
//! or clock.
#![warn(missing_docs)]

pub mod encryption;
pub mod extent_ref;
pub mod extents;
pub mod overlay;
pub mod state;
pub mod wal;

pub use polyfs_disk::{self as disk, aligned};
#[cfg(test)]
use polyfs_memory_disk as memory;
