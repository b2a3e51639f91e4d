//! Region state: one redb database per node, and what goes with each of its transactions (P10).
//!
//! ```text
//!   begin ─▶ StateBatch ─ lineage(l) ─▶ LineageState: RegionKv + chunk operations
//!              │ commit: pending, in memory
//!   prepare_checkpoint: freeze ─▶ CheckpointPlan ─(caller syncs the log)─▶ commit: pending ─▶ redb, durable
//!   view ─▶ StateView: the last commit, pending over redb, pinned
//! ```
//! Owns the tables, the checksum of every value, lineages (P5), and rules 2, 4 and 5: what must be on stable storage
//! before redb becomes durable, and that it never does behind our back. Nothing but a checkpoint writes to redb.
//! Deliberately knows neither what keys and records mean nor the log.

mod backend;
mod batch;
mod block_sums;
mod caught;
mod checkpoint;
mod db;
mod defrag;
mod error;
mod kv;
mod layers;
mod pending;
mod recent;
mod record;
mod reserve;
mod shelf;
mod verify;
mod view;

pub use batch::{LineageState, StateBatch};
pub use block_sums::BlockSums;
pub use caught::panic_is_caught;
pub use checkpoint::{Checkpoint, CheckpointPlan};
pub use db::{Opened, StateConfig, StateDb};
pub use defrag::{Defragmenter, FragmentedChunk};
pub use error::StoreError;
pub use kv::{RegionKv, Rows};
pub use record::GroupRecord;
pub(crate) use reserve::Share;
pub use reserve::{Reserve, ReserveConfig, SpaceLevel};
pub use verify::{cache_is_true, check_database};
pub use view::StateView;

pub(crate) use error::Poison;

#[cfg(test)]
mod tests;
