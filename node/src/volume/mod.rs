//! Volumes at run time: the admin commands, the master's service, and each node's usage reports.
//!
//! The rules are in [`polyfs_schema::volume`].

mod admin;
pub mod clones;
mod copier;
pub mod erasure;
pub mod history;
pub(crate) mod mount_settings;
pub(crate) mod quotas;
pub(crate) mod reporter;
pub mod schedule;
pub(crate) mod service;
pub(crate) mod statfs;

pub use admin::{configure, create, create_with, find, list, remove, restore, set_quota, settings};
