//! Region state: one redb database per node, and what goes with each of its transactions (P10).
//!
//! ```text
//!   begin ─▶ StateBatch ─ lineage(l) ─▶ LineageState: RegionKv + chunk operations
//!              │ commit: pending, in memory
//!   prepare_checkpoint: freeze ─▶ CheckpointPlan ─(caller syncs the log)─▶ commit: pending ─▶ redb, durable
//!   view ─▶ StateView: the last commit, pending over redb, pinned
//! ```
//! This module has the tables, the checksum of every value and lineages (P5). It enforces rules 2, 4 and 5: data files
//! and log are synced before redb becomes durable, and only a checkpoint writes to redb. Keys and records are opaque
//! here.

mod backend;
mod batch;
mod block_map;
mod block_sums;
mod checkpoint;
mod db;
mod defrag;
mod error;
mod free_list;
mod holes;
mod key_ranges;
mod kv;
mod layer_stack;
mod layers;
mod lookup_cache;
mod panic_guard;
mod pending;
mod record;
mod reserve;
mod trim;
mod unverified;
mod verify;
mod view;

pub use batch::{LineageState, StateBatch};
pub use block_sums::BlockSums;
pub use checkpoint::{Checkpoint, CheckpointPlan};
pub use db::{Opened, StateConfig, StateDb};
pub use defrag::{Defragmenter, FragmentedChunk};
pub use error::StoreError;
pub use kv::{RegionKv, Rows};
pub use panic_guard::panic_is_caught;
pub use record::GroupRecord;
pub(crate) use reserve::Share;
pub use reserve::{Reserve, ReserveConfig, SpaceLevel};
pub use trim::Trim;
pub use verify::{cache_is_true, check_database, check_header};
pub use view::StateView;

pub(crate) use error::Poison;

#[cfg(test)]
mod tests;
