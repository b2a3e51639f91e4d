//! Attributes used space, and keeps snapshots within their limits. See docs/design/volumes.md.
//!
//! Regions report which eras read their old data. The master compares those with the snapshots that exist now, so an old
//! report never counts the data of a removed snapshot.

mod attribution;
mod eras;
mod ledger;
mod limit;
#[cfg(test)]
mod tests;

pub use self::attribution::{snapshot_space, status};
pub use self::ledger::SpaceLedger;
pub use self::limit::trims;
