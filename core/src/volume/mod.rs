//! Volumes: named directory trees that share the regions, each with an optional quota.
//!
//! The master keeps the [`Catalog`] and sums reported usage in a [`UsageLedger`]. A [`Sweep`] takes a creation or a purge
//! through the metadata regions. See docs/volumes.md.

mod catalog;
mod expiry;
mod ledger;
mod naming;
mod options;
mod sweep;
mod tree_copy;
mod usage;

pub use catalog::{Catalog, DEFAULT_NAME, RETENTION, replaced_name};
pub use expiry::Expiry;
pub use ledger::UsageLedger;
pub(crate) use naming::{BORROWED_CHANGE, change_number, chunk_version, reserved_run};
pub use options::{Setting, VolumeOptions, check_name};
pub use sweep::Sweep;
pub use tree_copy::{CopyRequest, TreeCopy};
pub use usage::{Allowance, QuotaSource, Tally};

pub use crate::schema::clone::*;
pub use crate::schema::volume::*;
