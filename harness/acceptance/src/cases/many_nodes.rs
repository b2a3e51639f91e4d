//! An acceptance test for a rolling restart and the shrinking of a large cluster with TLS.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::cluster::{Host, Hosts, Loopback};
use polyfs_processes::{self as processes, inspect};

use super::cluster::{Cluster, Options, Status};
use super::files::{Files, Reader};
use super::load::Load;
use super::{Context, Measurement, Requires, TestCase, up};

const NODES: usize = 64;
const KEPT: usize = 5;
/// So many nodes join or drain together.
const AT_ONCE: usize = 8;
const STEP_LIMIT: Duration = Duration::from_secs(600);
/// Long enough for the groups to become quiescent.
const SETTLING: Duration = Duration::from_secs(20);
const WATCHED: Duration = Duration::from_secs(20);

pub(super) const RESTART_AND_SHRINK: TestCase = TestCase {
    id: "many-nodes",
    title: "64 nodes with TLS restart in turn and shrink to 5, under a writer and a reader: no call fails; prints the cost of a node",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(3600),
    run,
};

/// Keeps the nodes' data on ramfs, where they need no reserve. On a disk, their logs and reserves would take 83 GB.
struct MemoryDisk(PathBuf);

impl MemoryDisk {
    fn mount(point: PathBuf) -> Result<Self> {
        let mut mount = processes::bash(r#"mount -t ramfs ramfs "$1""#, &[&point]);
        processes::check("mounting", &mut mount, STEP_LIMIT)?;
        Ok(Self(point))
    }
}

impl Drop for MemoryDisk {
    fn drop(&mut self) {
        let mut unmount = processes::bash(r#"umount --lazy "$1""#, &[&self.0]);
        // The removal of the scratch directory reports a failure.
        let _ = processes::check("unmounting", &mut unmount, STEP_LIMIT);
    }
}

impl Hosts for MemoryDisk {
    fn command(&self, host: Host, program: &Path) -> Command {
        Loopback.command(host, program)
    }

    fn listen_address(&self, host: Host) -> Result<String> {
        Loopback.listen_address(host)
    }

    fn data_directory(&self, node: usize) -> PathBuf {
        self.0.join(Loopback.data_directory(node))
    }

    fn node_name(&self, node: usize) -> String {
        Loopback.node_name(node)
    }
}

fn run(context: &Context) -> Result<Measurement> {
    let options = Options {
        hosts: Box::new(MemoryDisk::mount(context.directory("disk")?)?),
        secure: true,
        start_limit: STEP_LIMIT,
        ..Options::default()
    };
    let mut cluster = Cluster::new(&context.binary, &context.scratch, options)?;
    let costs = grow(&mut cluster)?;
    println!("{costs}");
    cluster.set("region_size", "4MiB")?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let files = Files {
        count: 2000,
        average: 100_000,
    };
    files.write(&one.point, 0)?;
    let status = cluster.reach("every node has a replica", STEP_LIMIT, |status| {
        is_healthy(status, NODES) && status.nodes.iter().all(|it| it.replicas > 0)
    })?;

    let load = Load::writer(context, &one.point);
    let reader = Reader::start(files, &two.point);
    let changed = restart_all(&mut cluster, &load)
        .and_then(|restarts| Ok((restarts, shrink(&mut cluster, &load)?)));
    // A failed call explains more than the step that it interrupted.
    let (written, reads) = (load.end(&two.point)?, reader.end()?);
    let (restarts, shrinking) = changed?;

    let fresh = cluster.mount("fresh")?;
    files.check(&fresh.point)?;
    for mount in [fresh, one, two] {
        mount.stop()?;
    }
    cluster.fsck()?;
    let longest_read = reads.iter().map(|(_, took)| *took).max();
    let figures = format!(
        "{} regions; restarted in {restarts:.0?}, shrunk in {shrinking:.0?}; longest of {} fsyncs {:.1?}, of {} reads {:.1?}; {costs}",
        status.region_count(),
        written.acks,
        written.longest,
        reads.len(),
        longest_read.context("no read has ended")?,
    );
    Ok(Measurement::count(NODES, "nodes", &figures))
}

fn is_healthy(status: &Status, nodes: usize) -> bool {
    status.health == "ok" && status.nodes.len() == nodes
}

/// Starts all nodes, and describes what each idle one costs the master and the waypoint.
fn grow(cluster: &mut Cluster) -> Result<String> {
    let mut costs = Vec::new();
    for nodes in (AT_ONCE..=NODES).step_by(AT_ONCE) {
        cluster.add(AT_ONCE)?;
        cluster.reach("health is ok", STEP_LIMIT, |it| is_healthy(it, nodes))?;
        if [AT_ONCE, NODES].contains(&nodes) {
            costs.push(idle_cost(cluster)?);
        }
    }
    let added = (NODES - AT_ONCE) as f64;
    let [master, waypoint] = [0, 1].map(|it| (costs[1][it] - costs[0][it]) / added * 1000.0);
    Ok(format!(
        "an idle node costs the master {master:.2} ms/s and the waypoint {waypoint:.2} ms/s"
    ))
}

/// The shares of a core that the master's node and the waypoint use.
fn idle_cost(cluster: &Cluster) -> Result<[f64; 2]> {
    std::thread::sleep(SETTLING);
    let status = cluster.status()?;
    let master = status.master.and_then(|id| status.node(id));
    let master = cluster.index_of(master.context("there is no master")?)?;
    let processes = [cluster.process_id(master)?, cluster.waypoint_process_id()?];
    let cpu = |index: usize| inspect::usage(processes[index]).map(|it| it.cpu);
    let before = [cpu(0)?, cpu(1)?];
    std::thread::sleep(WATCHED);
    let share = |index| cpu(index).map(|now| (now - before[index]).div_duration_f64(WATCHED));
    Ok([share(0)?, share(1)?])
}

fn restart_all(cluster: &mut Cluster, load: &Load) -> Result<Duration> {
    let started = Instant::now();
    for index in 0..NODES {
        cluster.restart(index)?;
        let what = format!("health is ok after restart {}", index + 1);
        cluster.reach(&what, STEP_LIMIT, |it| is_healthy(it, NODES))?;
        load.await_acks(1)?;
    }
    Ok(started.elapsed())
}

/// Removes the oldest nodes, which include the first master.
fn shrink(cluster: &mut Cluster, load: &Load) -> Result<Duration> {
    let started = Instant::now();
    let mut status = cluster.status()?;
    while status.nodes.len() > KEPT {
        let count = AT_ONCE.min(status.nodes.len() - KEPT);
        let leaving = &status.nodes[..count];
        for line in leaving {
            cluster.order("drain", line.id)?;
        }
        cluster.reach("the nodes are drained", STEP_LIMIT, |status| {
            let is_empty = |id| status.node(id).is_some_and(|it| it.replicas == 0);
            status.health == "ok" && leaving.iter().all(|it| is_empty(it.id))
        })?;
        for line in leaving {
            cluster.order("remove", line.id)?;
        }
        for line in leaving {
            let ended = cluster.await_end(cluster.index_of(line)?)?;
            ensure!(ended.code().is_some(), "n{} ended with {ended}", line.id);
        }
        let left = status.nodes.len() - count;
        status = cluster.reach("health is ok", STEP_LIMIT, |it| is_healthy(it, left))?;
        load.await_acks(1)?;
    }
    Ok(started.elapsed())
}
