//! The master's side of volume snapshots (P13): their catalog, how one is taken, and how its space is reclaimed.
//!
//! The regions' side is in [`crate::region::era`] and [`crate::region::old`].

mod catalog;
mod cut;
mod schedule;
mod scheduler;
mod sweep;
#[cfg(test)]
mod tests;

pub use self::catalog::{SNAPSHOTS_MAX, SnapshotCatalog};
pub use self::cut::{CUT_TIMEOUT, Cut, CutAction};
pub use self::scheduler::Scheduler;
pub use self::sweep::{Cleanup, OldSweep};
pub use crate::schema::schedule::{Interval, Schedule};
pub use crate::schema::snapshot::*;
