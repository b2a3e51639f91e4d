//! Shards of sealed blocks: the codec, and the rules for reading and collecting them. See docs/design/volumes.md#erasure-coding.
//!
//! Nothing here needs a region's state. The rules for placing and repairing shards do, and are in `polyfs-region`.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod block_read;
mod codec;
mod collection;
mod holders;
mod layouts;
#[cfg(test)]
mod tests;

pub use block_read::{BlockRead, ReadError, ReadStep};
pub use codec::{CodecError, decode, encode, rebuild};
pub use collection::CheckedRegions;
pub use holders::HolderHealth;
pub use layouts::{LayoutCache, LayoutKey, Outages};
