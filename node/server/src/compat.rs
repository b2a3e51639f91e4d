//! Released items that the product no longer uses. Their modules re-export them.

use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_raft::store::StoreConfig;
use polyfs_recovery::{
    self as recovery, HeldShards, Inventory, Loss, Plan, PlanError, Proposal, ResealedLayouts,
};
use polyfs_store::disk::Dir;

use crate::bootstrap;
pub use crate::bootstrap::{
    Bootstrap as Founding, bootstrap as found, bootstrap_once as found_once,
};
pub use crate::join::StopSignal as Broken;
use crate::metrics::sync_times;
use crate::node::Node;
use crate::offline::OfflineError;
use crate::offline::rebuild::apply_with_progress;

/// Plans a recovery.
///
/// # Errors
/// As [`PlanError`].
pub fn plan(survivors: &[Inventory]) -> Result<(Plan, Loss), PlanError> {
    recovery::plan(survivors, bootstrap::ROOT)
}

/// As [`plan`], with the [shards](crate::offline::held_shards) of each survivor.
///
/// # Errors
/// As [`PlanError`].
pub fn plan_with_shards(
    survivors: &[Inventory],
    shards: &HeldShards,
) -> Result<(Plan, Loss), PlanError> {
    recovery::plan_with_shards(survivors, shards, bootstrap::ROOT)
}

/// As [`plan_with_shards`], with the [layouts of resealed blocks](crate::offline::resealed_layouts) if all survivors are on this machine.
///
/// # Errors
/// As [`PlanError`].
pub fn propose(
    survivors: &[Inventory],
    shards: &HeldShards,
    resealed: Option<&ResealedLayouts>,
) -> Result<Proposal, PlanError> {
    recovery::propose(survivors, shards, resealed, bootstrap::ROOT)
}

/// Applies a plan to those of its data directories that are on this machine, or resumes that.
///
/// # Errors
/// When a disk fails; the call can be repeated.
pub fn apply<D: Dir>(
    dirs: &[Arc<D>],
    plan: &Plan,
    config: &StoreConfig,
) -> Result<(), OfflineError> {
    apply_with_progress(dirs, plan, config, &|_, _| ())
}

/// The mean of [`sync_times`]; `None` before the first sync.
#[must_use]
pub fn mean_sync_time<R: Runtime>(node: &Node<R>) -> Option<Duration> {
    let times = sync_times(node);
    (times.count() > 0).then(|| times.sum.div_f64(times.count() as f64))
}
