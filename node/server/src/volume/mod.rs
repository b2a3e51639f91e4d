//! The master's volume service, and each node's usage reports.
//!
//! The rules are in [`polyfs_schema::volume`].

mod copier;
pub(crate) mod quotas;
pub(crate) mod reporter;
pub(crate) mod service;
