//! Encrypted, incremental backups of volumes (docs/guides/backups.md, docs/design/snapshots.md#backups).
//!
//! A [`Repository`] on any mirror target holds packs of compressed data, and one manifest per backup. [`create()`] reads a
//! snapshot through a [`SnapshotReader`], and [`Restore`] sends a backup to a sink of `polyfs-transfer`. All calls block.
#![warn(missing_docs)]

mod baseline;
mod browse;
mod create;
mod delta;
mod dump;
mod error;
mod exclude;
mod format;
mod impact;
mod keys;
mod packer;
mod packs;
mod pins;
mod prune;
mod repair;
mod repository;
mod restore;
mod retention;
mod rotation;
mod selection;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod throttle;
mod verify;
mod walk;

pub use baseline::Baseline;
pub use browse::{Contents, browse};
pub use create::{Progress, create, create_with};
pub use dump::dump;
pub use error::Error;
pub use exclude::Exclude;
pub use format::{Extras, Group, SnapshotId, Summary, VolumeOptions, exercise_decoders};
pub use impact::Impact;
pub use pins::{pin, pinned, unpin};
pub use polyfs_transfer::snapshot::{Pending, SnapshotReader};
pub use prune::{PruneOptions, Pruned, prune};
pub use repository::{Listing, Repository};
pub use restore::Restore;
pub use retention::Retention;
pub use rotation::{Share, verify_next};
pub use verify::{Verification, verify};
