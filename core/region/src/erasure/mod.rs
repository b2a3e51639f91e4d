//! The rules for placing and repairing the shards of sealed blocks. See docs/design/erasure.md.

mod repair;
mod roster;
mod schedule;
mod survey;
#[cfg(test)]
mod upkeep_tests;

pub use roster::{Placement, Roster};
pub use schedule::{Outcome, Pacer, Priority, Schedule};
pub use survey::{Survey, Surveyor, Task, shards_on};
