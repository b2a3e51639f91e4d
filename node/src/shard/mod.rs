//! Stores, serves, reads and collects the shards of sealed blocks. See docs/design/erasure.md.

mod client;
pub(crate) mod collector;
pub(crate) mod mount;
pub(crate) mod service;
mod store;
pub(crate) mod table;

pub use client::ShardClient;
pub use store::ShardStore;
