//! The tasks that create, change and drop pools.

use anyhow::Result;
use polyfs_processes::metadata::Metadata;
use rand_chacha::ChaCha8Rng;

use super::site::{DEFERRED, NODES};
use crate::cluster::HEAL_LIMIT;
use crate::deployment::Deployment;
use crate::nemesis::admin;
use crate::policies::{DEFAULT_REPLICAS, await_copies, await_purges};

/// A leak for each dropped region shows only after many.
const CHURNED_POOLS: usize = 50;

/// The deferred volume gets a copy on every node and gives it up again, while it is written.
pub(super) fn change_policy(site: &mut Deployment, _: &mut ChaCha8Rng) -> Result<()> {
    site.admin(&["volume", "set", DEFERRED, "--replicas=all", "--local=false"])?;
    await_copies(&site.cluster, DEFERRED, |nodes| nodes == NODES)?;
    site.admin(&["volume", "set", DEFERRED, "--replicas=default", "--local"])
}

/// Creates and purges volumes with policies. None of their regions may remain.
pub(super) fn churn(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let before = admin::regions(&site.cluster.driver)?;
    clone_across_pools(site, random)?;
    for number in 0..CHURNED_POOLS {
        let name = format!("churned-{number}");
        site.admin(&["volume", "create", &name, "--local"])?;
        site.admin(&["volume", "remove", &name, "--now"])?;
    }
    await_purges(&site.cluster)?;
    let driver = &site.cluster.driver;
    driver.reach("the pools are dropped", HEAL_LIMIT, |status| {
        status.health == "ok" && status.region_count() <= before
    })?;
    Ok(())
}

/// A clone raises the replicas of its origin's pool, and outlives the origin.
fn clone_across_pools(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let (origin, clone) = ("origin", "borrower");
    site.create_volume(origin, Metadata::Replicated, &["--replicas=1"])?;
    site.write_some(origin, random)?.stop()?;
    let image = site.check_volume(origin)?;
    await_copies(&site.cluster, origin, |nodes| nodes == 1)?;
    site.admin(&["volume", "clone", origin, clone, "--replicas=default"])?;
    site.track_clone(origin, clone, &image);
    await_copies(&site.cluster, origin, |nodes| nodes == DEFAULT_REPLICAS)?;
    site.remove_volume(origin)?;
    site.write_some(clone, random)?.stop()?;
    site.check_volume(clone)?;
    site.remove_volume(clone)
}
