//! Ordered maps, sets and sorting that generate little code.
//!
//! The compiler copies the standard B-tree for every pair of key and value type, and the standard sort for every
//! closure. The state machines have hundreds of both, and these copies would be more than half of their code.
//!
//! Use [`SortedMap`] and [`SortedSet`] for private state. Stored and sent types keep `BTreeMap`, and
//! are built with [`CompactCollect`].
#![no_std]
#![warn(missing_docs)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod collect;
mod entry;
pub mod iter;
mod leaves;
mod map;
mod set;
mod sort;
#[cfg(test)]
mod tests;

pub use collect::CompactCollect;
pub use entry::{Entry, OccupiedEntry, VacantEntry};
pub use map::SortedMap;
pub use set::SortedSet;
pub use sort::CompactSort;
