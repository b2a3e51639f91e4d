//! The end of a soak: the data is intact, and deleting it returns the space.

use std::path::Path;

use anyhow::{Context as _, Result};

use super::probes::{gauge, listed, node_file_bytes};
use super::samples::MIB;
use super::services::Services;
use super::site::{
    DEFERRED, DEFERRED_WRITER, MOUNTS, NODES, REPLICATED, REPLICATED_WRITER, VOLUMES,
};
use super::tasks::REPOSITORY;
use crate::cluster::{HEAL_LIMIT, until};
use crate::deployment::Deployment;

/// The deleted data that a node's log may keep in use.
const PINNED_BYTES_MAX: u64 = 16 * MIB;
/// What empty nodes may count as used beside that.
const USED_BYTES_MAX: u64 = MIB;
/// What their data files may keep: 2 MiB each for the next write, and runs that are too short to punch.
const DATA_FILE_BYTES_MAX: u64 = NODES as u64 * 8 * MIB;

pub(super) fn run(site: &mut Deployment, services: &Services) -> Result<()> {
    site.cluster.driver.fsck()?;
    site.cluster.driver.ask(&["scrub"], HEAL_LIMIT)?;
    remove_snapshots(site)?;
    for mount in [REPLICATED_WRITER, DEFERRED_WRITER] {
        for entry in std::fs::read_dir(site.point(mount))? {
            let path = entry?.path();
            std::fs::remove_dir_all(&path)
                .with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    // The mounts still run, and no purge has yet removed what they or the regions might have leaked.
    await_space(site, services)?;
    site.cluster.driver.fsck()?;
    (0..MOUNTS.len()).try_for_each(|mount| site.cluster.unmount(mount))?;
    for volume in VOLUMES {
        site.remove_volume(volume)?;
    }
    until("only the default volume remains", || {
        Ok(listed(site, &["volume", "list", "--all"])? == 1)
    })?;
    site.cluster.driver.fsck()
}

/// Removes those of the schedule and the backups. Any other has leaked.
fn remove_snapshots(site: &Deployment) -> Result<()> {
    let repository = site.file(REPOSITORY);
    if Path::new(&repository).exists() {
        site.admin(&["backup", "forget", REPLICATED, &repository])?;
    }
    site.admin(&["snapshot", "schedule", DEFERRED, "none"])?;
    let mut remaining = serde_json::Value::Null;
    until("no snapshot remains", || {
        remaining = site.cluster.query(&["snapshot", "list"])?;
        let snapshots = remaining.as_array().context("snapshots are not listed")?;
        let names = snapshots.iter().filter_map(|it| it["name"].as_str());
        for name in names.filter(|name| name.starts_with("auto-")) {
            site.admin(&["snapshot", "remove", DEFERRED, name])?;
        }
        Ok(snapshots.is_empty())
    })
    .with_context(|| format!("the snapshots are {remaining}"))
}

/// The space of all nodes.
#[derive(Debug, Default)]
struct Space {
    used: u64,
    pinned: u64,
    /// The most that one node pins.
    most_pinned: u64,
    data_files: u64,
}

impl Space {
    fn measure(site: &Deployment, services: &Services) -> Result<Self> {
        let mut space = Self {
            data_files: node_file_bytes(site, "data-")?,
            ..Self::default()
        };
        for node in 0..NODES {
            let metrics = services.metrics(site, node)?;
            let pinned = gauge(&metrics, "polyfs_node_pinned_bytes")?;
            space.used += gauge(&metrics, "polyfs_node_capacity_bytes")?
                .saturating_sub(gauge(&metrics, "polyfs_node_free_bytes")?);
            space.pinned += pinned;
            space.most_pinned = space.most_pinned.max(pinned);
        }
        Ok(space)
    }

    const fn is_returned(&self) -> bool {
        self.most_pinned <= PINNED_BYTES_MAX
            && self.used <= self.pinned + USED_BYTES_MAX
            && self.data_files <= self.pinned + DATA_FILE_BYTES_MAX
    }
}

fn await_space(site: &Deployment, services: &Services) -> Result<()> {
    let driver = &site.cluster.driver;
    driver.reach("the shards are deleted", HEAL_LIMIT, |status| {
        status.health == "ok" && status.nodes.iter().all(|node| node.shards == 0)
    })?;
    let mut space = Space::default();
    until("the space returns to the hosts", || {
        space = Space::measure(site, services)?;
        Ok(space.is_returned())
    })
    .with_context(|| format!("the empty nodes have {space:?}"))?;
    println!("after deleting everything: {space:?}");
    Ok(())
}
