//! The components that manage a node's replicas and its disk. Each holds only the components that it calls.

pub(crate) mod checkpoints;
mod chunk_repair;
pub(crate) mod coalesced_heartbeats;
pub(crate) mod database_check;
pub(crate) mod directives;
pub(crate) mod disk_faults;
pub(crate) mod disk_monitor;
pub(crate) mod failure_monitor;
pub(crate) mod horizons;
pub(crate) mod lifecycle;
pub(crate) mod log_compaction;
pub(crate) mod log_ends;
pub(crate) mod marks;
mod pool_regions;
pub(crate) mod remnant_gc;
pub(crate) mod replica_gc;
pub(crate) mod scrub;
pub(crate) mod shutdown;
mod sole_voter;
pub(crate) mod splits;
pub(crate) mod startup;
pub(crate) mod wakeups;
