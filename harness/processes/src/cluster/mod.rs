//! The driver of real clusters, for acceptance tests, benchmarks and jepsen.
//!
//! Owns the waypoint and node processes, and knows the binary only by its command line and output. [`Hosts`] decides
//! where the processes run. Nodes are addressed by their index, which counts from 0 in the order they were added.

mod hosts;
mod reports;

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::Signal;
use serde::de::DeserializeOwned;

pub use self::hosts::{Host, Hosts, Loopback, free_address};
pub use self::reports::{
    Damage, Erasure, Event, FeatureLevel, Move, Mrg, NodeLine, Regions, Scrub, Status,
};
use crate::metadata::Metadata;
use crate::mount::{Mount, START_LIMIT, STOP_LIMIT, fresh_log};
use crate::{Daemon, Echo, inspect};

/// How long a cluster may take to become healthy, catching up included.
pub const HEAL_LIMIT: Duration = Duration::from_secs(90);
const COMMAND_LIMIT: Duration = Duration::from_secs(30);
/// For fsck and scrub.
const SCAN_LIMIT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);
/// For long waits: each poll starts a process, which disturbs measurements.
const SLOW_POLL: Duration = Duration::from_millis(500);
/// How long a condition is watched. The controller acts within a second.
const WATCH: Duration = Duration::from_secs(4);

/// How a cluster is set up.
pub struct Options {
    /// Where its processes run.
    pub hosts: Box<dyn Hosts>,
    /// Each node's `--capacity`. With it, `statfs` does not depend on other users of the disk.
    pub capacity: Option<&'static str>,
    /// Generate a secret and give it to every process.
    pub secure: bool,
    /// Let the waypoint keep its state across restarts.
    pub waypoint_state: bool,
    /// How long a node or mount may take to start.
    pub start_limit: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            hosts: Box::new(Loopback),
            capacity: Some("16GiB"),
            secure: false,
            waypoint_state: false,
            start_limit: START_LIMIT,
        }
    }
}

struct Node {
    data: PathBuf,
    address: String,
    arguments: Vec<String>,
    daemon: Option<Daemon>,
}

/// A waypoint and its nodes. Dropping it stops them.
pub struct Cluster {
    binary: PathBuf,
    home: PathBuf,
    /// The waypoint's address.
    pub waypoint: String,
    secret_file: Option<PathBuf>,
    // Fields drop in order: the nodes deregister from the waypoint, and both need their hosts.
    nodes: Vec<Node>,
    waypoint_daemon: Option<Daemon>,
    options: Options,
}

impl Cluster {
    /// Starts a waypoint and no node. Data and logs go below `home`.
    pub fn new(binary: &Path, home: &Path, options: Options) -> Result<Self> {
        std::fs::create_dir_all(home)?;
        let mut cluster = Self {
            binary: binary.to_owned(),
            home: home.to_owned(),
            waypoint: options.hosts.listen_address(Host::Waypoint)?,
            secret_file: options
                .secure
                .then(|| new_secret(binary, home))
                .transpose()?,
            nodes: Vec::new(),
            waypoint_daemon: None,
            options,
        };
        cluster.restart_waypoint(&[])?;
        Ok(cluster)
    }

    /// Starts a waypoint and `nodes` nodes on loopback, and waits until all are ready.
    pub fn start(binary: &Path, home: &Path, nodes: usize) -> Result<Self> {
        let mut cluster = Self::new(binary, home, Options::default())?;
        cluster.add(nodes)?;
        Ok(cluster)
    }

    /// Like [`Self::start`], and waits until every group has all its replicas.
    pub fn whole(binary: &Path, home: &Path, nodes: usize) -> Result<Self> {
        Self::new(binary, home, Options::default())?.with_healthy_nodes(nodes)
    }

    /// Like [`Self::whole`], with a new secret.
    pub fn secured(binary: &Path, home: &Path, nodes: usize) -> Result<Self> {
        let options = Options {
            secure: true,
            ..Options::default()
        };
        Self::new(binary, home, options)?.with_healthy_nodes(nodes)
    }

    /// Like [`Self::whole`], where each node uses all of a disk that is mounted at `n1`, `n2`, ... in `home`.
    pub fn on_own_disks(binary: &Path, home: &Path, nodes: usize) -> Result<Self> {
        let options = Options {
            capacity: None,
            ..Options::default()
        };
        Self::new(binary, home, options)?.with_healthy_nodes(nodes)
    }

    fn with_healthy_nodes(mut self, nodes: usize) -> Result<Self> {
        self.add(nodes)?;
        self.heal(nodes)?;
        Ok(self)
    }

    /// Sets the binary for later starts and commands.
    pub fn set_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// The file that is passed as `--secret-file`.
    pub fn secret_file(&self) -> Option<&Path> {
        self.secret_file.as_deref()
    }

    /// Sets the secret for later starts and commands.
    pub fn set_secret_file(&mut self, file: Option<PathBuf>) {
        self.secret_file = file;
    }

    /// Sets a node's extra arguments for its later starts.
    pub fn set_arguments(&mut self, index: usize, arguments: &[&str]) {
        self.nodes[index].arguments = arguments.iter().map(ToString::to_string).collect();
    }

    /// `polyfs ARGUMENTS` on a host, with the secret unless the arguments name a credential.
    fn polyfs(&self, host: Host, arguments: &[&str]) -> Command {
        let mut command = self.options.hosts.command(host, &self.binary);
        command.args(arguments);
        let is_credential =
            |word: &&str| word.starts_with("--token-file") || word.starts_with("--secret-file");
        if let Some(file) = &self.secret_file
            && !arguments.iter().any(is_credential)
        {
            command.arg("--secret-file").arg(file);
        }
        command
    }

    /// Stops the waypoint if it runs, and starts it at the same address with these extra arguments.
    pub fn restart_waypoint(&mut self, arguments: &[&str]) -> Result<()> {
        self.waypoint_daemon = None;
        let words = [&["waypoint", "--listen", &self.waypoint], arguments].concat();
        let mut command = self.polyfs(Host::Waypoint, &words);
        if self.options.waypoint_state {
            command.arg("--state").arg(self.home.join("waypoint.state"));
        }
        let log = fresh_log(&self.home, "waypoint");
        let mut daemon = Daemon::start("waypoint", &mut command, &log)?;
        daemon.wait_line("ready", self.options.start_limit)?;
        self.waypoint_daemon = Some(daemon);
        Ok(())
    }

    /// The process ID of the running waypoint.
    pub fn waypoint_process_id(&self) -> Result<u32> {
        let daemon = self.waypoint_daemon.as_ref();
        Ok(daemon.context("the waypoint is not running")?.id())
    }

    /// Kills the waypoint with SIGKILL.
    pub fn kill_waypoint(&mut self) -> Result<()> {
        let daemon = self.waypoint_daemon.take();
        kill_together(vec![daemon.context("the waypoint is not running")?])
    }

    /// Assigns an address and a data directory to a new node without starting it. Returns its index.
    pub fn define_node(&mut self) -> Result<usize> {
        let (index, hosts) = (self.nodes.len(), &self.options.hosts);
        self.nodes.push(Node {
            data: self.home.join(hosts.data_directory(index)),
            address: hosts.listen_address(Host::Node(index))?,
            arguments: Vec::new(),
            daemon: None,
        });
        Ok(index)
    }

    /// Starts more nodes, and waits until they are ready.
    pub fn add(&mut self, nodes: usize) -> Result<()> {
        self.add_with(nodes, |_| Ok(Vec::new()))
    }

    /// Like [`Self::add`], with extra arguments for each node, given its listen address.
    pub fn add_with(
        &mut self,
        nodes: usize,
        arguments: impl Fn(&str) -> Result<Vec<String>>,
    ) -> Result<()> {
        let first = self.nodes.len();
        for _ in 0..nodes {
            let index = self.define_node()?;
            self.nodes[index].arguments = arguments(self.address(index))?;
            self.launch(index)?;
        }
        (first..first + nodes).try_for_each(|index| self.ready(index))?;
        if first == 0 && nodes > 0 && Metadata::from_environment() == Metadata::Deferred {
            self.set_metadata(Metadata::Deferred)?;
        }
        Ok(())
    }

    /// Sets the metadata mode of the default volume. A new cluster takes it from [`Metadata::VARIABLE`].
    pub fn set_metadata(&self, mode: Metadata) -> Result<()> {
        self.await_level_above(0)?;
        self.ask(
            &["volume", "set", "default", "--metadata", mode.name()],
            COMMAND_LIMIT,
        )
        .map(drop)
    }

    /// Starts a node without waiting for it.
    pub fn launch(&mut self, index: usize) -> Result<()> {
        let node = &self.nodes[index];
        let mut words = vec![
            "node",
            "--listen",
            &node.address,
            "--waypoint",
            &self.waypoint,
        ];
        words.extend(
            self.options
                .capacity
                .iter()
                .flat_map(|size| ["--capacity", size]),
        );
        words.extend(node.arguments.iter().map(String::as_str));
        let mut command = self.polyfs(Host::Node(index), &words);
        command.arg("--data").arg(&node.data);
        let name = self.options.hosts.node_name(index);
        let log = fresh_log(&self.home, &name);
        self.nodes[index].daemon = Some(Daemon::start(&name, &mut command, &log)?);
        Ok(())
    }

    /// Waits until a launched node is ready.
    pub fn ready(&mut self, index: usize) -> Result<()> {
        let daemon = self.nodes[index].daemon.as_mut();
        let daemon = daemon.context("the node is not running")?;
        daemon
            .wait_line("ready", self.options.start_limit)
            .map(drop)
    }

    /// Whether a node was launched, and not stopped, killed or awaited since.
    pub fn is_launched(&self, index: usize) -> bool {
        self.nodes[index].daemon.is_some()
    }

    fn daemon(&self, index: usize) -> Result<&Daemon> {
        let daemon = self.nodes[index].daemon.as_ref();
        daemon.context("the node is not running")
    }

    fn take_daemon(&mut self, index: usize) -> Result<Daemon> {
        let daemon = self.nodes[index].daemon.take();
        daemon.context("the node is not running")
    }

    /// Sends a signal to a node.
    pub fn signal(&self, index: usize, signal: Signal) -> Result<()> {
        self.daemon(index)?.signal(signal)
    }

    /// The process ID of a running node.
    pub fn process_id(&self, index: usize) -> Result<u32> {
        self.daemon(index).map(Daemon::id)
    }

    /// Stops a node with SIGTERM. Fails unless it exits with code 0.
    pub fn stop(&mut self, index: usize) -> Result<()> {
        self.take_daemon(index)?.stop(STOP_LIMIT)
    }

    /// Stops a node if it runs, starts it, and waits until it is ready.
    pub fn restart(&mut self, index: usize) -> Result<()> {
        if self.is_launched(index) {
            self.stop(index)?;
        }
        self.launch(index)?;
        self.ready(index)
    }

    /// Waits until a node exits by itself.
    pub fn await_end(&mut self, index: usize) -> Result<ExitStatus> {
        self.take_daemon(index)?.wait(STOP_LIMIT)
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        kill_together(vec![self.take_daemon(index)?])
    }

    /// Kills all nodes and the waypoint at once.
    pub fn kill_all(&mut self) -> Result<()> {
        let nodes = self.nodes.iter_mut().filter_map(|node| node.daemon.take());
        kill_together(nodes.chain(self.waypoint_daemon.take()).collect())
    }

    /// After [`Self::kill_all`]: starts a waypoint at a new address, and all nodes on their data.
    pub fn start_again(&mut self) -> Result<()> {
        self.waypoint = self.options.hosts.listen_address(Host::Waypoint)?;
        self.restart_waypoint(&[])?;
        (0..self.nodes.len()).try_for_each(|index| self.launch(index))?;
        (0..self.nodes.len()).try_for_each(|index| self.ready(index))
    }

    /// Gives every node a new address for its next start.
    pub fn move_away(&mut self) -> Result<()> {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.address = self.options.hosts.listen_address(Host::Node(index))?;
        }
        Ok(())
    }

    /// Gives every node another node's address for its next start.
    pub fn exchange_addresses(&mut self) {
        let mut before = self.nodes.last().map(|node| node.address.clone());
        for node in &mut self.nodes {
            before = before.map(|address| std::mem::replace(&mut node.address, address));
        }
    }

    /// A node's listen address.
    pub fn address(&self, index: usize) -> &str {
        &self.nodes[index].address
    }

    /// A node's data directory.
    pub fn data(&self, index: usize) -> &Path {
        &self.nodes[index].data
    }

    /// The index of a node that the status lists.
    pub fn index_of(&self, line: &NodeLine) -> Result<usize> {
        let mut nodes = self.nodes.iter();
        let found = nodes.position(|node| node.address == line.address);
        found.with_context(|| format!("no node was started at {}", line.address))
    }

    /// Mounts the filesystem at `name` in the cluster's home.
    pub fn mount(&self, name: &str) -> Result<Mount> {
        self.mount_with(name, &[])
    }

    /// Like [`Self::mount`], with extra arguments.
    pub fn mount_with(&self, name: &str, arguments: &[&str]) -> Result<Mount> {
        self.mount_on(Host::Client(0), name, arguments)
    }

    /// Like [`Self::mount_with`], on a given host.
    pub fn mount_on(&self, host: Host, name: &str, arguments: &[&str]) -> Result<Mount> {
        let point = self.home.join(name);
        let mut command = self.mount_command(host, &point, arguments);
        let limit = self.options.start_limit;
        Mount::start_within("polyfs mount", &mut command, &point, &self.home, limit)
    }

    /// The command that mounts this cluster at `point` on a host, for [`Mount::start`].
    pub fn mount_command(&self, host: Host, point: &Path, arguments: &[&str]) -> Command {
        let words = [&["mount", "--waypoint", &self.waypoint], arguments].concat();
        let mut command = self.polyfs(host, &words);
        command.arg(point);
        command
    }

    /// An admin command for this cluster.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.polyfs(Host::Waypoint, arguments);
        command.args(["--waypoint", &self.waypoint]);
        command
    }

    /// Runs an admin command that must succeed. Returns its standard output and error.
    pub fn ask(&self, arguments: &[&str], limit: Duration) -> Result<String> {
        let name = format!("polyfs {}", arguments.join(" "));
        crate::check(&name, &mut self.command(arguments), limit)
    }

    /// The exit code and JSON output of a command, which may fail.
    fn json<T: DeserializeOwned>(&self, name: &str, limit: Duration) -> Result<(Option<i32>, T)> {
        let finished = crate::run(&mut self.command(&[name, "--json"]), limit, Echo::Hide)?;
        // Log lines are mixed in.
        let lines = finished.text.lines();
        let json: String = lines
            .filter(|line| line.starts_with([' ', '[', ']', '{', '}']))
            .collect();
        let report = T::deserialize(&mut serde_json::Deserializer::from_str(&json))
            .with_context(|| format!("polyfs {name} --json printed\n{}", finished.tail()))?;
        Ok((finished.status.and_then(|status| status.code()), report))
    }

    /// Runs `polyfs status`.
    pub fn status(&self) -> Result<Status> {
        Ok(self.json("status", COMMAND_LIMIT)?.1)
    }

    /// Runs `polyfs events`.
    pub fn events(&self) -> Result<Vec<Event>> {
        Ok(self.json("events", COMMAND_LIMIT)?.1)
    }

    /// The codes of the health reasons in `polyfs status`.
    pub fn health_codes(&self) -> Result<Vec<String>> {
        let (_, mut status) = self.json::<serde_json::Value>("status", COMMAND_LIMIT)?;
        Ok(serde_json::from_value(status["codes"].take())?)
    }

    /// The code of each event in `polyfs events`.
    pub fn event_codes(&self) -> Result<Vec<String>> {
        let (_, events) = self.json::<Vec<serde_json::Value>>("events", COMMAND_LIMIT)?;
        let code = |mut event: serde_json::Value| Ok(serde_json::from_value(event["code"].take())?);
        events.into_iter().map(code).collect()
    }

    /// Runs `polyfs scrub`. Also returns its exit code.
    pub fn scrub(&self) -> Result<(Option<i32>, Scrub)> {
        self.json("scrub", SCAN_LIMIT)
    }

    /// Fails unless `polyfs fsck` is clean.
    pub fn fsck(&self) -> Result<()> {
        self.fsck_within(SCAN_LIMIT)
    }

    /// Like [`Self::fsck`], for a large cluster.
    pub fn fsck_within(&self, limit: Duration) -> Result<()> {
        self.ask(&["fsck"], limit).map(drop)
    }

    /// Runs `polyfs settings set`.
    pub fn set(&self, name: &str, value: &str) -> Result<()> {
        self.ask(&["settings", "set", name, value], COMMAND_LIMIT)
            .map(drop)
    }

    /// Runs `polyfs node drain`, `undrain` or `remove` for a node ID.
    pub fn order(&self, what: &str, id: u64) -> Result<()> {
        self.ask(&["node", what, &id.to_string()], COMMAND_LIMIT)
            .map(drop)
    }

    fn poll<T>(
        &self,
        what: &str,
        limit: Duration,
        interval: Duration,
        find: impl Fn(Status) -> Option<T>,
    ) -> Result<T> {
        let started = Instant::now();
        loop {
            let status = self.status();
            let last = status
                .as_ref()
                .map_or_else(|error| format!("{error:#}"), Status::brief);
            if let Some(found) = status.ok().and_then(&find) {
                return Ok(found);
            }
            if started.elapsed() > limit {
                bail!("timed out after {limit:?} waiting until {what}; {last}");
            }
            std::thread::sleep(interval);
        }
    }

    /// Polls the status until `find` returns a value.
    pub fn find<T>(
        &self,
        what: &str,
        limit: Duration,
        find: impl Fn(&Status) -> Option<T>,
    ) -> Result<T> {
        self.poll(what, limit, POLL, |status| find(&status))
    }

    /// Waits until the status satisfies `good`. Returns the time that took.
    pub fn until(&self, what: &str, good: impl Fn(&Status) -> bool) -> Result<Duration> {
        let started = Instant::now();
        self.find(what, HEAL_LIMIT, |status| {
            good(status).then(|| started.elapsed())
        })
    }

    /// Like [`Self::until`], for long waits. Returns the status.
    pub fn reach(
        &self,
        what: &str,
        limit: Duration,
        good: impl Fn(&Status) -> bool,
    ) -> Result<Status> {
        self.poll(what, limit, SLOW_POLL, |status| {
            good(&status).then_some(status)
        })
    }

    /// Waits until health is `ok` with `nodes` known nodes. Returns the time that took.
    pub fn heal(&self, nodes: usize) -> Result<Duration> {
        self.until("health is ok", |status| {
            status.health == "ok" && status.nodes.len() == nodes
        })
    }

    /// Waits until the feature level has risen from `old` to the newest one. Returns that level.
    pub fn await_level_above(&self, old: u16) -> Result<u16> {
        self.find("the feature level rises", HEAL_LIMIT, |status| {
            let level = status.feature_level.as_ref()?;
            (level.current > old && level.current == level.newest).then_some(level.current)
        })
    }

    /// Waits until the master notices that a node is unreachable.
    pub fn missed(&self, index: usize) -> Result<Duration> {
        self.until("a node is unreachable", |status| {
            let mut lines = status.nodes.iter();
            lines.any(|line| line.address == self.address(index) && line.state != "alive")
        })
    }

    /// Fails unless the status satisfies `good` for a few seconds.
    pub fn stays(&self, what: &str, good: impl Fn(&Status) -> bool) -> Result<()> {
        let started = Instant::now();
        while started.elapsed() < WATCH {
            let status = self.status()?;
            ensure!(good(&status), "no longer true: {what}; {status:#?}");
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Whether a node is the master.
    pub fn is_master(&self, index: usize) -> Result<bool> {
        let status = self.status()?;
        let mut lines = status.nodes.iter();
        let line = lines.find(|line| line.address == self.address(index));
        Ok(status.master == Some(line.context("status does not list the node")?.id))
    }

    /// The CPU seconds and resident bytes of all nodes together.
    pub fn cost(&self) -> Result<(f64, u64)> {
        (0..self.nodes.len()).try_fold((0.0, 0), |(seconds, bytes), index| {
            let usage = inspect::usage(self.process_id(index)?)?;
            Ok((
                seconds + usage.cpu.as_secs_f64(),
                bytes + usage.resident_bytes,
            ))
        })
    }

    /// The highest peak of resident bytes among the running nodes.
    pub fn peak_memory(&self) -> Result<u64> {
        let mut running = self.nodes.iter().filter_map(|node| node.daemon.as_ref());
        running.try_fold(0, |most, daemon| {
            Ok(inspect::usage(daemon.id())?.peak_bytes.max(most))
        })
    }
}

fn kill_together(mut daemons: Vec<Daemon>) -> Result<()> {
    for daemon in &daemons {
        daemon.signal(Signal::SIGKILL)?;
    }
    daemons
        .iter_mut()
        .try_for_each(|daemon| daemon.wait(STOP_LIMIT).map(drop))
}

fn new_secret(binary: &Path, home: &Path) -> Result<PathBuf> {
    let output = crate::command(binary).args(["secret", "new"]).output()?;
    ensure!(
        output.status.success(),
        "polyfs secret new failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let path = home.join("cluster.secret");
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o600);
    options.open(&path)?.write_all(&output.stdout)?;
    Ok(path)
}
