//! The admin requests for volumes.
//!
//! The rules are in [`polyfs_schema::volume`].

mod admin;
pub mod allowance;
pub mod backups;
pub mod claims;
pub mod clones;
pub mod declarations;
pub mod erasure;
pub mod history;
pub mod identity;
pub mod occupants;
pub mod policy;
pub mod schedule;
pub mod space;
pub mod staging;
pub mod succession;

use std::time::Duration;

pub use admin::{
    change_settings, configure, create, create_with, find, find_retained, last_uses, list, remove,
    rename, restore, set_quota, settings, writers,
};

/// The time between a node's usage reports.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The same while nothing changes and no volume has a quota.
pub const IDLE_REPORT_INTERVAL: Duration = Duration::from_secs(2);
