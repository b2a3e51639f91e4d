//! One-way and two-way synchronisation of file trees (docs/design/snapshots.md#mirrors).
//!
//! An [`Engine`] compares two [`Remote`]s with the [`Base`], their last agreed state. Each round scans, plans and applies.

mod access;
mod acl;
mod apply;
mod base;
mod case;
mod checkpoint;
mod claim;
mod commit;
pub mod conformance;
mod copy;
mod directory;
mod engine;
mod eviction;
mod generation;
mod guard;
mod hasher;
mod history;
pub mod identity;
mod install;
mod journal;
mod links;
mod listing;
pub mod memory;
mod moves;
mod options;
mod pass;
mod path;
mod pending;
mod plan;
pub mod planted;
mod poll;
mod remote;
mod removed_dirs;
mod report;
mod root;
mod scan;
mod similar;
pub mod sparse;
#[cfg(test)]
mod tests;
mod transfer;
mod trash;
mod tree;
mod twins;
pub mod undelete;

pub use base::Base;
pub use claim::Claim;
pub use directory::Directory;
pub use engine::Engine;
pub use hasher::Hasher;
pub use identity::Identity;
pub use journal::{FileJournal, Journal};
pub use options::{Hint, Options, Scope, Side};
pub use path::{CONTROL_DIR, TreePath, printable};
pub use poll::Poll;
pub use remote::{
    Attributes, Capabilities, Entry, Hash, Inode, Kind, Remote, Rename, Space, Stability,
    TreeListing, Upload, Version, Writes, Xattrs,
};
pub use removed_dirs::parse_directory_note;
pub use report::{Error, Event, Observer, Operation, Problem, Report};
pub use root::root_attributes;
