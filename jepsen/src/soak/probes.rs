//! What a soak measures at each quiet point, and how much each quantity may vary.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::cluster::Status;
use polyfs_processes::inspect;

use super::samples::{Gauge, MIB, Sample, Unit};
use super::services::{MIRROR_STATE, Services};
use super::site::{CRASHING_WRITER, HEAP_REPORTS, LASTING_NODES, MOUNTS, NODES};
use super::tasks::REPOSITORY;
use crate::cluster::HEAL_LIMIT;
use crate::deployment::{CACHE_DIRECTORY, Deployment};
use crate::disk::allocated_bytes;

/// A node's database cache follows the change log, which takes many hours to reach its limit.
const NODE_MEMORY_TOLERANCE: u64 = 2 * MIB;
const MEMORY_TOLERANCE: u64 = MIB;
/// Each replica reserves 1.9 MB of queues, and replicas move between the nodes.
const TABLES_TOLERANCE: u64 = 8 * MIB;
const KEEPER: &str = "keeper";

struct Process {
    name: String,
    id: u32,
    memory_tolerance: u64,
}

/// The processes that last for the whole soak.
pub(super) struct Probes(Vec<Process>);

impl Probes {
    pub(super) fn new(site: &Deployment, services: &Services) -> Result<Self> {
        let (cluster, mut processes) = (&site.cluster, Vec::new());
        let mut add = |name, id, memory_tolerance| {
            processes.push(Process {
                name,
                id,
                memory_tolerance,
            });
        };
        for node in 0..LASTING_NODES {
            let id = cluster.driver.process_id(node)?;
            add(format!("node-{node}"), id, NODE_MEMORY_TOLERANCE);
        }
        for (mount, (name, _)) in MOUNTS.into_iter().enumerate() {
            // The other keepers have nothing to do.
            let (role, id) = match mount {
                CRASHING_WRITER => (KEEPER, cluster.keeper(mount)?),
                _ => ("worker", cluster.worker(mount)?),
            };
            add(
                format!("{name}-{role}"),
                id.as_raw().try_into()?,
                MEMORY_TOLERANCE,
            );
        }
        for (name, id) in [
            ("waypoint", cluster.driver.waypoint_process_id()?),
            ("mirror", services.mirror.id()),
            ("watch", services.watcher.id()),
        ] {
            add(name.into(), id, MEMORY_TOLERANCE);
        }
        Ok(Self(processes))
    }

    /// Waits until no replica moves, and measures. Fails if one of the processes has ended.
    pub(super) fn sample(&self, site: &Deployment, services: &Services) -> Result<Sample> {
        let status = site
            .cluster
            .driver
            .reach("the cluster is at rest", HEAL_LIMIT, |status| {
                status.health == "ok" && status.moves.is_empty()
            })?;
        let mut sample = Sample::new();
        let mut add = |name: &str, unit, tolerance, value| {
            let name = name.into();
            sample.push((
                Gauge {
                    name,
                    unit,
                    tolerance,
                },
                value,
            ));
        };
        for Process {
            name,
            id,
            memory_tolerance,
        } in &self.0
        {
            ensure!(!inspect::has_ended(*id), "{name} (process {id}) has ended");
            let memory = inspect::anonymous_bytes(*id)?;
            add(
                &format!("{name}.memory"),
                Unit::Bytes,
                *memory_tolerance,
                memory,
            );
            // A keeper writes no report.
            if !name.ends_with(KEEPER) {
                let (heap, tables) = allocated_memory(site, *id)?;
                add(
                    &format!("{name}.heap"),
                    Unit::Bytes,
                    *memory_tolerance,
                    heap,
                );
                let tolerance = TABLES_TOLERANCE;
                add(&format!("{name}.tables"), Unit::Bytes, tolerance, tables);
            }
            add(
                &format!("{name}.descriptors"),
                Unit::Count,
                1,
                inspect::descriptors(*id)?,
            );
            add(
                &format!("{name}.threads"),
                Unit::Count,
                1,
                inspect::threads(*id)?,
            );
        }
        // Replicas move between the nodes, so only their sum levels off.
        let local = |name: &str| allocated_bytes(Path::new(&site.file(name)), "");
        for (name, tolerance_mib, bytes) in [
            ("nodes.used", 8, used_bytes(&status)),
            ("nodes.data-files", 16, node_file_bytes(site, "data-")?),
            ("nodes.logs", 16, node_file_bytes(site, "log-")?),
            ("nodes.databases", 8, node_file_bytes(site, "state")?),
            ("disk-cache.size", 4, local(CACHE_DIRECTORY)?),
            ("backups.size", 8, local(REPOSITORY)?),
            ("mirror.state", 1, local(MIRROR_STATE)?),
        ] {
            add(name, Unit::Bytes, tolerance_mib * MIB, bytes);
        }
        let metrics = services.metrics(site, 0)?;
        // The master does not count the replicas of a dropped pool.
        let replicas = |node| gauge(&services.metrics(site, node)?, "polyfs_node_replicas");
        let replicas = (0..NODES).map(replicas).sum::<Result<u64>>()?;
        for (name, tolerance, count) in [
            ("nodes.replicas", 1, replicas),
            ("cluster.regions", 1, status.region_count()),
            (
                "cluster.volumes",
                1,
                listed(site, &["volume", "list", "--all"])?,
            ),
            ("cluster.snapshots", 1, listed(site, &["snapshot", "list"])?),
            ("cluster.tokens", 1, listed(site, &["token", "list"])?),
            // An operation's first use adds 17 lines.
            ("cluster.metric-lines", 20, metrics.lines().count() as u64),
        ] {
            add(name, Unit::Count, tolerance, count);
        }
        Ok(sample)
    }
}

/// The live bytes of a process's heap, and the size of the tables that it has mapped.
fn allocated_memory(site: &Deployment, process: u32) -> Result<(u64, u64)> {
    let path = site.plan.home.join(HEAP_REPORTS).join(process.to_string());
    let report = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let (heap, tables) = report.trim().split_once(' ').context("a bad heap report")?;
    Ok((heap.parse()?, tables.parse()?))
}

/// The value of a series in a node's `/metrics`.
pub(super) fn gauge(metrics: &str, name: &str) -> Result<u64> {
    let line = metrics.lines().find(|line| line.starts_with(name));
    let value = line.and_then(|line| line.rsplit(' ').next()?.trim_end_matches(".0").parse().ok());
    value.with_context(|| format!("the metrics lack {name}"))
}

/// The space in use on all nodes, as the master knows it.
pub(super) fn used_bytes(status: &Status) -> u64 {
    status.nodes.iter().map(|node| node.used_bytes).sum()
}

/// The space of one kind of file in all data directories.
pub(super) fn node_file_bytes(site: &Deployment, prefix: &str) -> Result<u64> {
    let bytes = |node| allocated_bytes(site.cluster.driver.data(node), prefix);
    (0..NODES).map(bytes).sum()
}

/// The number of items that a command lists.
pub(super) fn listed(site: &Deployment, command: &[&str]) -> Result<u64> {
    let reply = site.cluster.query(command)?;
    let items = reply.as_array();
    let items = items.with_context(|| format!("polyfs {} printed {reply}", command.join(" ")))?;
    Ok(items.len() as u64)
}
