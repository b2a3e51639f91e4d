//! The tasks that create, change and drop pools.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use polyfs_processes::metadata::Metadata;
use rand_chacha::ChaCha8Rng;

use super::site::{NODES, SharedLedger, Site, check};
use crate::cluster::HEAL_LIMIT;
use crate::features::image::Image;
use crate::features::ledger::Ledger;
use crate::nemesis::admin;
use crate::policies::{DEFAULT_REPLICAS, await_copies, await_purges};

/// A leak for each dropped region shows only after many.
const CHURNED_POOLS: usize = 50;

/// The deferred volume gets a copy on every node and gives it up again, while it is written.
pub(super) fn change_policy(site: &mut Site, _: &mut ChaCha8Rng) -> Result<()> {
    let volume = Metadata::Deferred.name();
    site.admin(&["volume", "set", volume, "--replicas=all", "--local=false"])?;
    await_copies(&site.cluster, volume, |nodes| nodes == NODES)?;
    site.admin(&["volume", "set", volume, "--replicas=default", "--local"])
}

/// Creates and purges volumes with policies. None of their regions may remain.
pub(super) fn churn(site: &mut Site, random: &mut ChaCha8Rng) -> Result<()> {
    let driver = &site.cluster.driver;
    let before = admin::regions(driver)?;
    clone_across_pools(site, random)?;
    for number in 0..CHURNED_POOLS {
        let name = format!("churned-{number}");
        site.admin(&["volume", "create", &name, "--local"])?;
        site.admin(&["volume", "remove", &name, "--now"])?;
    }
    await_purges(&site.cluster)?;
    driver.reach("the pools are dropped", HEAL_LIMIT, |status| {
        status.health == "ok" && status.region_count() <= before
    })?;
    Ok(())
}

/// A clone raises the replicas of its origin's pool, and outlives the origin.
fn clone_across_pools(site: &Site, random: &mut ChaCha8Rng) -> Result<()> {
    site.admin(&["volume", "create", "origin", "--replicas=1"])?;
    let image = write_and_check(site, "origin", &SharedLedger::default(), random)?;
    await_copies(&site.cluster, "origin", |nodes| nodes == 1)?;
    site.admin(&[
        "volume",
        "clone",
        "origin",
        "borrower",
        "--replicas=default",
    ])?;
    await_copies(&site.cluster, "origin", |nodes| nodes == DEFAULT_REPLICAS)?;
    site.admin(&["volume", "remove", "origin", "--now"])?;
    let ledger = Arc::new(Mutex::new(Ledger::inheriting(&image)));
    write_and_check(site, "borrower", &ledger, random)?;
    site.admin(&["volume", "remove", "borrower", "--now"])
}

/// Changes a volume, and returns what a new mount then reads.
fn write_and_check(
    site: &Site,
    volume: &str,
    ledger: &SharedLedger,
    random: &mut ChaCha8Rng,
) -> Result<Image> {
    let mount = site.mount_temporarily(&["--volume", volume])?;
    site.write_some(&mount.point, Metadata::Durable, ledger, random)?;
    mount.stop()?;
    let (image, now) = (site.read_mounted(&["--volume", volume])?, site.log.now());
    check(ledger, &image, now..now).with_context(|| format!("the volume {volume}"))?;
    Ok(image)
}
