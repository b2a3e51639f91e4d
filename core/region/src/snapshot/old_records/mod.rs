//! The earlier versions of metadata records that snapshots read (P13).
//!
//! A version of era `e` is a record's value, or its absence, before its first change in `e`. Snapshot `s` reads the first
//! version after `s`, or else the live record.

mod fragments;
mod save;
mod sweep;
#[cfg(test)]
mod tests;
mod version;
mod view;

pub(crate) use self::fragments::split_fragments;
pub(crate) use self::save::preserving;
pub(crate) use self::sweep::{apply_raise, apply_sweep};
pub(crate) use self::version::{bound, earlier_values, saved_record};

pub use self::version::is_old;
pub use self::view::SnapshotView;
