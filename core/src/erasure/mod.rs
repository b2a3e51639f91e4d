//! Shards of sealed blocks: the codec, and the rules for reading and collecting them. See docs/design/erasure.md.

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
