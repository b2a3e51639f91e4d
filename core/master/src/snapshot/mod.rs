//! The master's side of volume snapshots (P13): their catalog, how one is taken, and how its space is reclaimed.
//!
//! The regions' side is in `polyfs_region::snapshot::era` and `polyfs_region::snapshot::old_records`.

mod catalog;
mod cut;
mod scheduler;
mod sweep;
#[cfg(test)]
mod tests;

pub use self::catalog::SnapshotCatalog;
pub use self::cut::{CUT_TIMEOUT, Cut, CutAction, Writers};
pub use self::scheduler::Scheduler;
pub use self::sweep::{Cleanup, OldSweep};
