//! Sealed blocks: their replicated state, and the rules for placing and repairing their shards. See docs/design/volumes.md#erasure-coding.

mod repair;
mod roster;
mod schedule;
pub mod sealed;
mod survey;
#[cfg(test)]
mod upkeep_tests;

pub use roster::{Placement, Roster};
pub use schedule::{Outcome, Pacer, Priority, Schedule};
pub use survey::{Survey, Surveyor, Task, shards_on};
