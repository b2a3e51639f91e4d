//! The cluster under test: the shared driver on the run's own network, with disks and mounts that can be made to fail.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use polyfs_processes::cluster::{Cluster as Driver, Host, Hosts, Options};
use polyfs_processes::metadata::Metadata;
use polyfs_processes::mount::{Mount, unmount};
use polyfs_processes::{self as processes, Echo};
use serde_json::Value;

use crate::client::Cache;
use crate::disk;
use crate::log::Log;
use crate::network::{Machine, Network};
use crate::seats::Seat;
use crate::slow_disk::SlowDisks;

const PORT: u16 = 7790;
const START_LIMIT: Duration = Duration::from_secs(60);
/// How long a cluster under load may take to become healthy, catching up included.
pub(crate) const HEAL_LIMIT: Duration = Duration::from_secs(120);

/// The cluster to start.
pub(crate) struct Plan {
    pub(crate) binary: PathBuf,
    /// The directory for data, mount points and logs.
    pub(crate) home: PathBuf,
    pub(crate) nodes: usize,
    pub(crate) mounts: usize,
    /// Give each node a small disk that can be filled.
    pub(crate) own_disks: bool,
    /// Let the nodes' disk operations be delayed. This needs a C compiler.
    pub(crate) slow_disks: bool,
    /// The directory in which the processes report their allocated memory.
    pub(crate) heap_reports: Option<PathBuf>,
    /// Use a secret, and so TLS.
    pub(crate) secure: bool,
    /// The extra arguments of the nodes, apart from the spare.
    pub(crate) node_arguments: Vec<String>,
    pub(crate) metadata: Metadata,
    /// Whether clients use the page cache.
    pub(crate) cache: Cache,
}

/// One machine for each process: the waypoint, the nodes, a spare node, then the mounts.
#[derive(Clone)]
struct Layout {
    network: Arc<Network>,
    slow_disks: Option<SlowDisks>,
    heap_reports: Option<PathBuf>,
    nodes: usize,
}

impl Layout {
    fn machine(&self, host: Host) -> Machine {
        Machine(match host {
            Host::Waypoint => 0,
            Host::Node(node) => 1 + node,
            Host::Client(mount) => 2 + self.nodes + mount,
        })
    }
}

impl Hosts for Layout {
    fn command(&self, host: Host, program: &Path) -> Command {
        let mut command = self.network.command(self.machine(host), program);
        if let (Host::Node(node), Some(disks)) = (host, &self.slow_disks) {
            disks.preload(node, &mut command);
        }
        if let Some(directory) = &self.heap_reports {
            command.env("POLYFS_HEAP_REPORTS", directory);
        }
        command
    }

    fn listen_address(&self, host: Host) -> Result<String> {
        Ok(format!(
            "{}:{PORT}",
            self.network.address(self.machine(host))
        ))
    }

    fn data_directory(&self, node: usize) -> PathBuf {
        disk_name(node).join("data")
    }

    fn node_name(&self, node: usize) -> String {
        format!("node-{node}")
    }
}

fn disk_name(node: usize) -> PathBuf {
    format!("disk-{node}").into()
}

fn mount_name(mount: usize) -> String {
    format!("mount-{mount}")
}

/// The mount points of the nodes' own disks. Dropping it unmounts them.
struct Disks(Vec<PathBuf>);

impl Drop for Disks {
    fn drop(&mut self) {
        self.0.iter().for_each(|point| disk::take_away(point));
    }
}

/// A running cluster with its mounts.
pub(crate) struct Cluster {
    mounts: Vec<Option<Mount>>,
    /// The extra arguments of each mount.
    mount_arguments: Vec<Vec<String>>,
    seats: Vec<Arc<Seat>>,
    /// A mount whose machine reaches no node, and whether its start was requested meanwhile.
    postponed: Option<(usize, bool)>,
    pub(crate) driver: Driver,
    /// Dropped after the nodes that use them.
    disks: Disks,
    layout: Layout,
    /// Nodes that were launched and are not known to be ready.
    launched: Vec<usize>,
    /// A node lost its data, so health stays `degraded` until the master declares its old ID dead.
    was_wiped: bool,
    /// The number of regions before the first storm of splits.
    pub(crate) regions_unsplit: Option<u64>,
}

impl Cluster {
    /// Starts all processes, and waits until the cluster is healthy.
    pub(crate) fn start(plan: &Plan, log: &Log) -> Result<Self> {
        let (nodes, mounts, home) = (plan.nodes, plan.mounts, plan.home.canonicalize()?);
        let network = Arc::new(Network::new(2 + nodes + mounts)?);
        let slow_disks = plan.slow_disks.then(|| SlowDisks::new(&home, nodes + 1));
        let layout = Layout {
            network,
            slow_disks: slow_disks.transpose()?,
            heap_reports: plan.heap_reports.clone(),
            nodes,
        };
        let mut disks = Disks(Vec::new());
        if plan.own_disks {
            disks
                .0
                .extend((0..nodes).map(|node| home.join(disk_name(node))));
            disks.0.iter().try_for_each(|point| disk::make(point))?;
        }
        let options = Options {
            hosts: Box::new(layout.clone()),
            capacity: Some("4GiB"),
            secure: plan.secure,
            waypoint_state: true,
            start_limit: START_LIMIT,
        };
        let mut driver = Driver::new(&plan.binary, &home, options)?;
        driver.add_with(nodes, |_| Ok(plan.node_arguments.clone()))?;
        if plan.metadata == Metadata::Deferred {
            driver.set_metadata(plan.metadata)?;
        }
        let _spare = driver.define_node()?;
        let seat = |mount| {
            Arc::new(Seat::new(
                &home.join(mount_name(mount)),
                plan.cache,
                plan.metadata,
                log,
            ))
        };
        let mut cluster = Self {
            mounts: (0..mounts).map(|_| None).collect(),
            mount_arguments: vec![Vec::new(); mounts],
            seats: (0..mounts).map(seat).collect(),
            driver,
            disks,
            layout,
            launched: Vec::new(),
            was_wiped: false,
            postponed: None,
            regions_unsplit: None,
        };
        cluster.heal()?;
        (0..mounts).try_for_each(|mount| cluster.mount(mount))?;
        Ok(cluster)
    }

    /// The network between its machines.
    pub(crate) fn network(&self) -> &Network {
        &self.layout.network
    }

    /// The number of nodes, without the spare.
    pub(crate) fn size(&self) -> usize {
        self.layout.nodes
    }

    /// The index of the node that does not run at first.
    pub(crate) fn spare(&self) -> usize {
        self.size()
    }

    /// The machine of a node.
    pub(crate) fn machine(&self, node: usize) -> Machine {
        self.layout.machine(Host::Node(node))
    }

    /// The machine of a mount.
    pub(crate) fn mount_machine(&self, mount: usize) -> Machine {
        self.layout.machine(Host::Client(mount))
    }

    /// The machines of all nodes.
    pub(crate) fn machines(&self) -> Vec<Machine> {
        (0..self.size()).map(|node| self.machine(node)).collect()
    }

    /// The controls of the nodes' disk latencies.
    pub(crate) fn slow_disks(&self) -> Result<&SlowDisks> {
        (self.layout.slow_disks.as_ref()).context("this cluster's disks cannot be slowed down")
    }

    /// Fills a node's own disk.
    pub(crate) fn fill(&self, node: usize) -> Result<()> {
        ensure!(
            node < self.disks.0.len(),
            "node {node} has no disk of its own"
        );
        disk::fill(&self.disks.0[node])
    }

    /// Undoes [`Self::fill`].
    pub(crate) fn make_room(&self, node: usize) -> Result<()> {
        disk::make_room(&self.disks.0[node])
    }

    /// Starts a node. The next [`Self::ready`] waits for it.
    pub(crate) fn launch(&mut self, node: usize) -> Result<()> {
        self.launched.push(node);
        self.driver.launch(node)
    }

    /// Waits until all launched nodes are ready.
    pub(crate) fn ready(&mut self) -> Result<()> {
        self.launched
            .drain(..)
            .try_for_each(|node| self.driver.ready(node))
    }

    /// The mount points, as clients use them.
    pub(crate) fn seats(&self) -> &[Arc<Seat>] {
        &self.seats
    }

    /// Starts a mount, in place of a dead one if there is one.
    pub(crate) fn mount(&mut self, mount: usize) -> Result<()> {
        if let Some((_, is_due)) = self.postponed.as_mut().filter(|it| it.0 == mount) {
            *is_due = true;
            return Ok(());
        }
        let host = Host::Client(mount);
        let arguments: Vec<&str> = self.mount_arguments[mount]
            .iter()
            .map(String::as_str)
            .collect();
        self.mounts[mount] = Some(self.driver.mount_on(host, &mount_name(mount), &arguments)?);
        self.seats[mount].occupy();
        Ok(())
    }

    /// Postpones a mount's starts until [`Self::start_postponed`], since they fail while its machine is partitioned.
    pub(crate) const fn postpone_starts(&mut self, mount: usize) {
        self.postponed = Some((mount, false));
    }

    pub(crate) fn start_postponed(&mut self) -> Result<()> {
        match self.postponed.take() {
            Some((mount, true)) => self.mount(mount),
            _ => Ok(()),
        }
    }

    /// Sets a mount's extra arguments for its later starts.
    pub(crate) fn set_mount_arguments(&mut self, mount: usize, arguments: Vec<String>) {
        self.mount_arguments[mount] = arguments;
    }

    /// The process that serves a mount.
    pub(crate) fn worker(&self, mount: usize) -> Result<Pid> {
        let running = self.mounts[mount].as_ref();
        let id = running.context("the mount is not running")?.worker_id()?;
        Ok(Pid::from_raw(id.try_into()?))
    }

    /// The process that keeps a mount and starts its workers.
    pub(crate) fn keeper(&self, mount: usize) -> Result<Pid> {
        let id = self.mounts[mount].as_ref().and_then(Mount::id);
        Ok(Pid::from_raw(
            id.context("the mount is not running")?.try_into()?,
        ))
    }

    /// Replaces an unused mount by one with empty caches.
    pub(crate) fn mount_fresh(&mut self, mount: usize) -> Result<()> {
        self.unmount(mount)?;
        self.mount(mount)
    }

    /// Stops an unused mount gracefully.
    pub(crate) fn unmount(&mut self, mount: usize) -> Result<()> {
        let mut old = self.mounts[mount]
            .take()
            .context("the mount is not running")?;
        // The exit code reports lost writes, which the checkers judge.
        old.daemon()?.signal(Signal::SIGTERM)?;
        old.daemon()?.wait(START_LIMIT)?;
        Ok(())
    }

    /// Kills a mount's keeper and worker. Its clients get errors and close their files.
    pub(crate) fn kill_mount(&mut self, mount: usize) -> Result<()> {
        let running = self.mounts[mount].take();
        running.context("the mount is not running")?.kill()?;
        self.seats[mount].vacate();
        Ok(())
    }

    /// Runs an admin command with `--json`. Returns its output, whatever its exit code.
    pub(crate) fn query(&self, arguments: &[&str]) -> Result<Value> {
        let mut command = self.driver.command(arguments);
        let finished = processes::run(command.arg("--json"), HEAL_LIMIT, Echo::Hide)?;
        // Log lines are mixed in.
        let lines = finished.text.lines();
        let json: String = lines
            .filter(|line| line.starts_with([' ', '[', ']', '{', '}']))
            .collect();
        serde_json::from_str(&json).with_context(|| {
            format!(
                "polyfs {} printed\n{}",
                arguments.join(" "),
                finished.tail()
            )
        })
    }

    /// Runs a volume or snapshot command that must succeed. It waits for the sessions of killed mounts to expire.
    pub(crate) fn admin(&self, arguments: &[&str]) -> Result<Value> {
        let started = Instant::now();
        loop {
            let reply = self.query(arguments)?;
            if reply["done"] == true {
                return Ok(reply);
            }
            if reply["code"] != "mounted" || started.elapsed() > HEAL_LIMIT {
                bail!("polyfs {} failed: {}", arguments.join(" "), reply["why"]);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    /// The master's node, if it is known and is not the spare.
    pub(crate) fn master(&self) -> Option<usize> {
        let status = self.driver.status().ok()?;
        let node = self.driver.index_of(status.node(status.master?)?).ok()?;
        (node != self.spare()).then_some(node)
    }

    /// Kills a node and deletes its data. The cluster keeps its old ID.
    pub(crate) fn wipe(&mut self, node: usize) -> Result<()> {
        self.driver.kill(node)?;
        self.erase(node)
    }

    /// Deletes the data of a stopped node.
    pub(crate) fn erase(&mut self, node: usize) -> Result<()> {
        std::fs::remove_dir_all(self.driver.data(node))?;
        std::fs::create_dir(self.driver.data(node))?;
        self.was_wiped = true;
        Ok(())
    }

    /// Waits until every node is alive and the cluster is as healthy as it can be.
    pub(crate) fn heal(&self) -> Result<()> {
        self.driver
            .find("the cluster is healthy", HEAL_LIMIT, |status| {
                let is_alive = |node| status.alive_at(self.driver.address(node)).is_some();
                let is_healthy = match self.was_wiped {
                    true => status.regions.unavailable == 0,
                    false => status.health == "ok",
                };
                (is_healthy && (0..self.size()).all(is_alive)).then_some(())
            })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.mounts.clear();
        // Killed mounts are still in the mount table.
        self.seats.iter().for_each(|seat| unmount(seat.path()));
    }
}

/// Polls until `holds` returns true, for at most [`HEAL_LIMIT`].
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !holds()? {
        ensure!(
            started.elapsed() < HEAL_LIMIT,
            "timed out waiting until {what}"
        );
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// Deletes the data of a stopped cluster, and keeps its logs.
pub(crate) fn remove_data(home: &Path) -> Result<()> {
    for entry in std::fs::read_dir(home)? {
        let path = entry?.path();
        let is_disk = path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("disk-"));
        if is_disk && path.is_dir() {
            std::fs::remove_dir_all(&path)?;
        } else if is_disk {
            std::fs::remove_file(&path)?;
        }
    }
    Ok(())
}
