//! A cluster of real processes: a waypoint, nodes and mounts, each on a machine of the run's own network.
//!
//! Owns who runs where and what is done to them. What goes wrong when is the nemesis's affair. Deliberately knows the
//! binary by its command line and output alone.

mod operator;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use polyfs_processes::{self as processes, Daemon, Echo};
use serde::Deserialize;

use crate::client::Cache;
use crate::disk;
use crate::log::Log;
use crate::network::{Machine, Network};
use crate::seats::Seat;

/// The waypoint's machine; nodes follow, then a spare one, then mounts.
const WAYPOINT: Machine = Machine(0);
const PORT: u16 = 7790;
const START_LIMIT: Duration = Duration::from_secs(60);
const STOP_LIMIT: Duration = Duration::from_secs(20);
const ASK_LIMIT: Duration = Duration::from_secs(30);
const FSCK_LIMIT: Duration = Duration::from_secs(120);
/// How long members may take to agree that all is well, catching up included.
const HEAL_LIMIT: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(100);
/// What each node offers.
const CAPACITY: &str = "4GiB";

/// What `polyfs status --json` says, as far as it matters here.
#[derive(Debug, Deserialize)]
pub(crate) struct Status {
    health: String,
    master: Option<u64>,
    mrg: MasterGroup,
    nodes: Vec<Listed>,
    regions: Regions,
    #[serde(default)]
    moves: Vec<Move>,
}

#[derive(Debug, Deserialize)]
struct MasterGroup {
    members: Vec<u64>,
}

#[derive(Debug, Deserialize)]
struct Move {
    to: u64,
}

#[derive(Debug, Deserialize)]
struct Regions {
    meta: u64,
    data: u64,
    under_replicated: u64,
    unavailable: u64,
}

#[derive(Debug, Deserialize)]
struct Listed {
    id: u64,
    address: String,
    state: String,
    #[serde(default)]
    replicas: u64,
}

/// What is to be started.
pub(crate) struct Plan {
    /// The polyfs that everybody runs.
    pub(crate) binary: PathBuf,
    /// Where data, mounts and logs lie.
    pub(crate) home: PathBuf,
    pub(crate) nodes: usize,
    pub(crate) mounts: usize,
    /// Each node has a small disk of its own.
    pub(crate) own_disks: bool,
    /// What clients of its mounts do.
    pub(crate) cache: Cache,
}

/// See the module.
pub(crate) struct Cluster {
    binary: PathBuf,
    home: PathBuf,
    waypoint: Option<Daemon>,
    /// The last is that of the spare machine.
    nodes: Vec<Option<Daemon>>,
    mounts: Vec<Option<Daemon>>,
    seats: Vec<Arc<Seat>>,
    /// Whether each node has a small disk of its own, which can be filled.
    own_disks: bool,
    starts: usize,
    /// Nodes that have yet to say that they serve.
    launched: Vec<usize>,
    /// Some node lost its data: health stays `degraded` until the master gives up who it was.
    has_ghosts: bool,
    /// How many regions there were before the first storm of splits.
    pub(crate) regions_unsplit: Option<u64>,
    /// Dropped last: what runs on it ends first.
    pub(crate) network: Network,
}

impl Cluster {
    /// Starts everything, each process on a machine of its own, and waits until all is well.
    pub(crate) fn start(plan: &Plan, log: &Log) -> Result<Self> {
        let (nodes, mounts) = (plan.nodes, plan.mounts);
        let seat = |mount| {
            Arc::new(Seat::new(
                &plan.home.join(format!("mount-{mount}")),
                plan.cache,
                log,
            ))
        };
        let mut cluster = Self {
            binary: plan.binary.clone(),
            home: plan.home.clone(),
            waypoint: None,
            nodes: (0..=nodes).map(|_| None).collect(),
            mounts: (0..mounts).map(|_| None).collect(),
            seats: (0..mounts).map(seat).collect(),
            own_disks: plan.own_disks,
            starts: 0,
            launched: Vec::new(),
            has_ghosts: false,
            regions_unsplit: None,
            network: Network::new(2 + nodes + mounts)?,
        };
        if plan.own_disks {
            (0..nodes).try_for_each(|node| disk::make(&cluster.disk(node)))?;
        }
        cluster.start_waypoint()?;
        (0..nodes).try_for_each(|node| cluster.launch(node))?;
        cluster.ready()?;
        cluster.heal()?;
        (0..mounts).try_for_each(|mount| cluster.mount(mount))?;
        Ok(cluster)
    }

    /// How many nodes there are, without one on the spare machine.
    pub(crate) fn size(&self) -> usize {
        self.nodes.len() - 1
    }

    /// The number of a node on the machine that has none at first.
    pub(crate) fn spare(&self) -> usize {
        self.size()
    }

    /// The machine of a node.
    pub(crate) fn machine(&self, node: usize) -> Machine {
        Machine(1 + node)
    }

    /// The machines of all nodes.
    pub(crate) fn machines(&self) -> Vec<Machine> {
        (0..self.size()).map(|node| self.machine(node)).collect()
    }

    fn machine_of_mount(&self, mount: usize) -> Machine {
        Machine(1 + self.nodes.len() + mount)
    }

    fn address(&self, machine: Machine) -> String {
        format!("{}:{PORT}", self.network.address(machine))
    }

    fn daemon(&mut self, name: &str, machine: Machine, arguments: &[&str]) -> Result<Daemon> {
        self.starts += 1;
        let log = self.home.join(format!("{name}-{}.log", self.starts));
        let mut command = self.network.command(machine, &self.binary);
        command.args(arguments);
        Daemon::start(name, &mut command, &log)
    }

    /// Starts the waypoint; it remembers what it knew.
    pub(crate) fn start_waypoint(&mut self) -> Result<()> {
        let (address, state) = (self.address(WAYPOINT), self.home.join("waypoint.state"));
        let arguments = [
            "waypoint",
            "--listen",
            &address,
            "--state",
            &state.to_string_lossy(),
        ];
        self.waypoint = Some(self.daemon("waypoint", WAYPOINT, &arguments)?);
        Ok(())
    }

    /// kill -9 of the waypoint.
    pub(crate) fn kill_waypoint(&mut self) -> Result<()> {
        kill(self.waypoint.take())
    }

    fn disk(&self, node: usize) -> PathBuf {
        self.home.join(format!("disk-{node}"))
    }

    /// Where a node keeps its data.
    pub(crate) fn data(&self, node: usize) -> PathBuf {
        self.disk(node).join("data")
    }

    /// Leaves no room on a node's disk, which must be its own.
    pub(crate) fn fill(&self, node: usize) -> Result<()> {
        ensure!(
            self.own_disks,
            "the disk of this machine is not to be filled"
        );
        disk::fill(&self.disk(node))
    }

    /// Gives that room back.
    pub(crate) fn make_room(&self, node: usize) -> Result<()> {
        disk::make_room(&self.disk(node))
    }

    /// Starts a node without waiting for it.
    pub(crate) fn launch(&mut self, node: usize) -> Result<()> {
        let (machine, waypoint) = (self.machine(node), self.address(WAYPOINT));
        let (address, data) = (self.address(machine), self.data(node));
        let data = data.to_string_lossy();
        let arguments = [
            "node",
            "--data",
            &data,
            "--listen",
            &address,
            "--waypoint",
            &waypoint,
            "--capacity",
            CAPACITY,
        ];
        self.nodes[node] = Some(self.daemon(&format!("node-{node}"), machine, &arguments)?);
        self.launched.push(node);
        Ok(())
    }

    /// Waits until the nodes serve that were launched.
    pub(crate) fn ready(&mut self) -> Result<()> {
        for node in std::mem::take(&mut self.launched) {
            let daemon = self.nodes[node].as_mut();
            let daemon = daemon.context("the node is not running")?;
            daemon.wait_line("ready", START_LIMIT)?;
        }
        Ok(())
    }

    /// kill -9 of a node.
    pub(crate) fn kill(&mut self, node: usize) -> Result<()> {
        kill(self.nodes[node].take())
    }

    /// Sends a node a signal.
    pub(crate) fn signal(&self, node: usize, signal: Signal) -> Result<()> {
        self.nodes[node]
            .as_ref()
            .context("the node is not running")?
            .signal(signal)
    }

    /// The places of mounts, where clients find them.
    pub(crate) fn seats(&self) -> &[Arc<Seat>] {
        &self.seats
    }

    /// Mounts, and waits until that answers. A dead mount is replaced.
    pub(crate) fn mount(&mut self, mount: usize) -> Result<()> {
        let (machine, waypoint) = (self.machine_of_mount(mount), self.address(WAYPOINT));
        let seat = Arc::clone(&self.seats[mount]);
        let point = seat.path();
        // A dead mount is there and can't be asked.
        if let Err(error) = std::fs::create_dir(point)
            && error.kind() != std::io::ErrorKind::AlreadyExists
        {
            return Err(error).with_context(|| point.display().to_string());
        }
        let arguments = ["mount", &point.to_string_lossy(), "--waypoint", &waypoint];
        let mut daemon = self.daemon(&format!("mount-{mount}"), machine, &arguments)?;
        daemon.wait_line("mounted", START_LIMIT)?;
        self.mounts[mount] = Some(daemon);
        seat.occupy();
        Ok(())
    }

    /// A mount that has cached nothing instead of one that nobody uses any more.
    pub(crate) fn mount_fresh(&mut self, mount: usize) -> Result<()> {
        let mut old = self.mounts[mount].take().context("it is not running")?;
        old.signal(Signal::SIGTERM)?;
        old.wait(START_LIMIT)?;
        self.mount(mount)
    }

    /// kill -9 of a mount: whoever uses it gets errors, and lets go.
    pub(crate) fn kill_mount(&mut self, mount: usize) -> Result<()> {
        kill(self.mounts[mount].take())?;
        self.seats[mount].vacate();
        Ok(())
    }

    fn ask(&self, arguments: &[&str], limit: Duration) -> Result<processes::Finished> {
        let mut command = self.network.command(WAYPOINT, &self.binary);
        command
            .args(arguments)
            .args(["--waypoint", &self.address(WAYPOINT)]);
        processes::run(&mut command, limit, Echo::Hide)
    }

    fn status(&self) -> Result<Status> {
        let text = self.ask(&["status", "--json"], ASK_LIMIT)?.text;
        // Logs may stand around it.
        let (from, to) = (
            text.find('{').unwrap_or(0),
            text.rfind('}').map_or(0, |at| at + 1),
        );
        let json = text.get(from..to).unwrap_or_default();
        serde_json::from_str(json).with_context(|| format!("polyfs status --json says\n{text}"))
    }

    /// The node that is the master, if it is known.
    pub(crate) fn master(&self) -> Option<usize> {
        let status = self.status().ok()?;
        let line = status
            .nodes
            .iter()
            .find(|line| Some(line.id) == status.master)?;
        (0..self.size()).find(|node| self.address(self.machine(*node)) == line.address)
    }

    /// kill -9 of a node, and all its data gone: the cluster goes on knowing who it was.
    pub(crate) fn wipe(&mut self, node: usize) -> Result<()> {
        self.kill(node)?;
        let data = self.data(node);
        std::fs::remove_dir_all(&data)?;
        std::fs::create_dir(data)?;
        self.has_ghosts = true;
        Ok(())
    }

    /// Waits until every node is alive and all is well, as far as that can be, and says how long that took.
    pub(crate) fn heal(&self) -> Result<Duration> {
        let started = Instant::now();
        let expected: BTreeSet<String> = self
            .machines()
            .into_iter()
            .map(|machine| self.address(machine))
            .collect();
        loop {
            let status = self.status();
            let is_well = status.as_ref().is_ok_and(|status| {
                let alive = status.nodes.iter().filter(|line| line.state == "alive");
                let alive: BTreeSet<String> = alive.map(|line| line.address.clone()).collect();
                let is_whole = match self.has_ghosts {
                    true => status.regions.unavailable == 0,
                    false => status.health == "ok",
                };
                is_whole && alive.is_superset(&expected)
            });
            if is_well {
                return Ok(started.elapsed());
            }
            ensure!(
                started.elapsed() < HEAL_LIMIT,
                "the cluster is not well after {} s: {status:#?}",
                HEAL_LIMIT.as_secs()
            );
            std::thread::sleep(LOOK);
        }
    }

    /// What `polyfs fsck` finds; `None` when that is nothing.
    pub(crate) fn fsck(&self) -> Result<Option<String>> {
        let found = self.ask(&["fsck"], FSCK_LIMIT)?;
        Ok((!found.success()).then(|| found.tail()))
    }
}

/// Removes what nodes kept, when the cluster is gone; logs stay.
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

fn kill(daemon: Option<Daemon>) -> Result<()> {
    let mut daemon = daemon.context("it is not running")?;
    daemon.signal(Signal::SIGKILL)?;
    daemon.wait(STOP_LIMIT).map(drop)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Mounts first: they sign off, and unmount by themselves.
        for mount in 0..self.mounts.len() {
            self.mounts[mount] = None;
            let mut command = processes::command("umount");
            command.arg("-l").arg(self.seats[mount].path());
            let _was_unmounted = processes::run(&mut command, STOP_LIMIT, Echo::Hide);
        }
        if self.own_disks {
            self.nodes.iter_mut().for_each(|node| *node = None);
            (0..self.size()).for_each(|node| disk::take_away(&self.disk(node)));
        }
    }
}
