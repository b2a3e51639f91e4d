//! Requests about sealed blocks: to the holders of their shards, and to the master.

pub mod health;
pub mod shards;
