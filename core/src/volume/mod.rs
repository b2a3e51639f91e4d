//! Volumes: named directory trees that share the regions, each with an optional quota.

mod naming;

pub(crate) use naming::{change_number, chunk_version};
