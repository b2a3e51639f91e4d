//! Stores, serves, reads and collects the shards of sealed blocks. See docs/design/volumes.md#erasure-coding.

pub(crate) mod collector;

pub(crate) mod service;
mod store;
pub(crate) mod table;

pub use store::ShardStore;
