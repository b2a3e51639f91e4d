//! Works on the data directories of stopped nodes: `polyfs salvage` and `polyfs recover`.
//!
//! Everything here is synchronous, and needs neither a network nor consensus. The rules are in [`polyfs_recovery`].

mod image;
pub mod rebuild;
mod regions;
pub mod salvage;
mod shards;

pub use polyfs_raft::offline_error::OfflineError;

pub use self::image::Image;
pub use self::shards::{held_shards, resealed_layouts};
