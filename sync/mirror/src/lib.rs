//! One-way and two-way synchronisation of file trees (docs/design/mirrors.md).
//!
//! An [`Engine`] compares two [`Remote`]s with the [`Base`], their last agreed state. Each round scans, plans and applies.

mod apply;
mod base;
mod checkpoint;
mod claim;
pub mod conformance;
mod directory;
mod engine;
mod guard;
pub mod identity;
mod install;
mod journal;
pub mod memory;
mod options;
mod parallel;
mod pass;
mod path;
mod pending;
mod plan;
pub mod planted;
mod poll;
mod remote;
mod report;
mod scan;
#[cfg(test)]
mod tests;
mod transfer;
mod trash;
mod tree;
pub mod undelete;

pub use base::Base;
pub use directory::Directory;
pub use engine::Engine;
pub use identity::Identity;
pub use journal::{FileJournal, Journal};
pub use options::{Hint, Options, Scope, Side};
pub use path::{CONTROL_DIR, TreePath, printable};
pub use poll::Poll;
pub use remote::{
    Attributes, Capabilities, Entry, Hash, Kind, Remote, Rename, Stability, TreeListing, Upload,
    Version, Writes,
};
pub use report::{Error, Event, Observer, Operation, Problem, Report};
