//! The replicated state of sealed blocks. See docs/design/volumes.md#erasure-coding.
//!
//! A chunk's record has its stage, so that reads and overwrites of replicated chunks look at no other key. Its block record
//! names the shards that it owns, and outlives the chunk while a snapshot reads it.

mod audit;
pub(crate) mod changes;
pub(crate) mod entries;
pub(crate) mod reads;
mod records;
mod scan;
#[cfg(test)]
mod tests;

pub use audit::{audit, unneeded};
pub use changes::must_unseal;
pub use records::{block, blocks, releases};
pub use scan::{Candidate, candidates, content, sealed_bytes};
