//! What a node keeps on disk: the shared Raft log, region state, file data (P10).
//!
//! The code is synchronous, starts no threads and does its I/O through [`disk`]. It depends on no Raft library, network
//! or clock.
#![warn(missing_docs)]

pub mod aligned;
pub mod disk;
pub mod encryption;
pub mod extent_ref;
pub mod extents;
pub mod memory;
pub mod overlay;
pub mod state;
pub mod wal;
