//! The end of a soak: the data is intact, and deleting it returns the space.

use std::path::Path;

use anyhow::{Context as _, Result};
use polyfs_processes::metadata::Metadata;

use super::probes::{listed, node_file_bytes, used_bytes};
use super::samples::MIB;
use super::site::{DEFERRED_WRITER, DURABLE_WRITER, MOUNTS, NODES, QUIET_VOLUME, Site, VOLUMES};
use super::tasks::REPOSITORY;
use crate::cluster::{HEAL_LIMIT, until};

/// What empty nodes may count as used.
const USED_BYTES_MAX: u64 = MIB;
/// What their data files may keep: 2 MiB each for the next write, and runs that are too short to punch.
const DATA_FILE_BYTES_MAX: u64 = NODES as u64 * 8 * MIB;

pub(super) fn run(site: &mut Site) -> Result<()> {
    site.cluster.driver.fsck()?;
    site.cluster.driver.ask(&["scrub"], HEAL_LIMIT)?;
    remove_snapshots(site)?;
    for mount in [DURABLE_WRITER, DEFERRED_WRITER] {
        for entry in std::fs::read_dir(site.point(mount))? {
            let path = entry?.path();
            std::fs::remove_dir_all(&path)
                .with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    // The mounts still run, and no purge has yet removed what they or the regions might have leaked.
    await_space(site)?;
    site.cluster.driver.fsck()?;
    (0..MOUNTS.len()).try_for_each(|mount| site.cluster.unmount(mount))?;
    for volume in VOLUMES
        .map(Metadata::name)
        .into_iter()
        .chain([QUIET_VOLUME])
    {
        site.admin(&["volume", "remove", volume, "--now"])?;
    }
    until("only the default volume remains", || {
        Ok(listed(site, &["volume", "list", "--all"])? == 1)
    })?;
    site.cluster.driver.fsck()
}

/// Removes those of the schedule and the backups. Any other has leaked.
fn remove_snapshots(site: &Site) -> Result<()> {
    let (repository, deferred) = (site.file(REPOSITORY), Metadata::Deferred.name());
    if Path::new(&repository).exists() {
        site.admin(&["backup", "forget", Metadata::Durable.name(), &repository])?;
    }
    site.admin(&["snapshot", "schedule", deferred, "none"])?;
    let mut remaining = serde_json::Value::Null;
    until("no snapshot remains", || {
        remaining = site.cluster.query(&["snapshot", "list"])?;
        let snapshots = remaining.as_array().context("snapshots are not listed")?;
        let names = snapshots.iter().filter_map(|it| it["name"].as_str());
        for name in names.filter(|name| name.starts_with("auto-")) {
            site.admin(&["snapshot", "remove", deferred, name])?;
        }
        Ok(snapshots.is_empty())
    })
    .with_context(|| format!("the snapshots are {remaining}"))
}

fn await_space(site: &Site) -> Result<()> {
    let driver = &site.cluster.driver;
    let status = driver.reach("the deleted data is reclaimed", HEAL_LIMIT, |status| {
        let has_shards = status.nodes.iter().any(|node| node.shards > 0);
        status.health == "ok" && used_bytes(status) <= USED_BYTES_MAX && !has_shards
    })?;
    let mut allocated = 0;
    until("the space returns to the hosts", || {
        allocated = node_file_bytes(site, "data-")?;
        Ok(allocated <= DATA_FILE_BYTES_MAX)
    })
    .with_context(|| format!("the data files of the empty nodes take {allocated} bytes"))?;
    println!(
        "after deleting everything, {} bytes are in use, and the data files take {allocated}",
        used_bytes(&status)
    );
    Ok(())
}
