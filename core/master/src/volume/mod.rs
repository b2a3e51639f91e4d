//! Volumes: named directory trees that share the regions, each with an optional quota.
//!
//! The master keeps the [`Catalog`] and sums reported usage in a [`UsageLedger`]. A [`Sweep`] takes a creation or a purge
//! through the metadata regions. See docs/guides/volumes.md.

mod backups;
mod catalog;
mod expiry;
mod ledger;
pub mod listing;
mod policy;
pub mod staged;
mod sweep;
mod tree_copy;

pub use catalog::{
    Catalog, DEFAULT_NAME, RETENTION, VOLUMES_MAX, is_replaced, original_name, replaced_name,
};
pub use expiry::Expiry;
pub use ledger::UsageLedger;
pub use policy::resolve_policy;
pub use sweep::Sweep;
pub use tree_copy::{CopyRequest, TreeCopy};
