//! Shards of sealed blocks: the codec, and the rules for placing, reading, repairing and collecting them. See docs/design/erasure.md.

mod block_read;
mod codec;
mod collection;
mod holders;
mod layouts;
mod repair;
mod roster;
mod schedule;
mod survey;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod upkeep_tests;

pub use block_read::{BlockRead, ReadError, ReadStep};
pub use codec::{CodecError, decode, encode, rebuild};
pub use collection::CheckedRegions;
pub use holders::HolderHealth;
pub use layouts::{LayoutCache, LayoutKey, Outages};
pub use roster::{Placement, Roster};
pub use schedule::{Outcome, Pacer, Priority, Schedule};
pub use survey::{Survey, Surveyor, Task, shards_on};
