//! Released items that the product no longer uses. Their modules re-export them.

use polyfs_schema::place::Ino;

use crate::{
    HeldShards, Inventory, Loss, Plan, PlanError, Proposal, ResealedLayouts, Survivors,
    propose_spilling,
};

/// Plans the recovery, whatever the order of the inventories. `root` is the root of the first volume.
///
/// # Errors
/// As [`PlanError`].
pub fn plan(inventories: &[Inventory], root: Ino) -> Result<(Plan, Loss), PlanError> {
    plan_with_shards(inventories, &HeldShards::new(), root)
}

/// As [`plan()`], with the shards that the survivors really hold, which a stale layout may not name.
///
/// # Errors
/// As [`PlanError`].
pub fn plan_with_shards(
    inventories: &[Inventory],
    shards: &HeldShards,
    root: Ino,
) -> Result<(Plan, Loss), PlanError> {
    propose(inventories, shards, None, root).map(|it| (it.plan, it.loss))
}

/// As [`plan_with_shards`]. `resealed` needs the content of shards, so it is known only if one machine has all survivors.
///
/// # Errors
/// As [`PlanError`].
pub fn propose(
    inventories: &[Inventory],
    shards: &HeldShards,
    resealed: Option<&ResealedLayouts>,
    root: Ino,
) -> Result<Proposal, PlanError> {
    propose_spilling(
        &mut Survivors::of(inventories, shards)?,
        resealed,
        root,
        &|_| (),
    )
}
