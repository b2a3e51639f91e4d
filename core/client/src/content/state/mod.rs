//! The state of the cache and of each file, and what other layers take from it.

mod bases;
pub(crate) mod cache;
pub(crate) mod context;
pub(crate) mod deferred_files;
pub(crate) mod fenced_files;
pub(super) mod file;
mod handle_table;
pub(crate) mod handover;
mod idle_inline;
pub(super) mod inode;
pub(super) mod map;
mod unsaved;
