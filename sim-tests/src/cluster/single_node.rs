//! One node with a mount in its process and no waypoint, under repeated power cuts.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use polyfs_driver::{self as client, ClientHandle};
use polyfs_model::generate::Workload;
use polyfs_model::history::History;
use polyfs_net::Runtime as _;
use polyfs_raft::store::{Store, StoreConfig};
use polyfs_raft::{identity, machines};
use polyfs_region::audit;
use polyfs_region::mem::MemKv;
use polyfs_runtime_sim::{Machine, SimRuntime, Trace, World};
use polyfs_schema::ids::{ClusterId, GroupId, NodeId};
use polyfs_schema::kv::{Kv as _, KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::request::Space;
use polyfs_server::bootstrap::{self, Bootstrap};
use polyfs_server::node::Node;
use polyfs_store::disk::{Dir as _, DiskError};
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

use super::plan::REWRITTEN_SIZE_MAX;
use super::programs::{client_config, small_store};
use super::{Cluster, Fault, Phase, Plan, Shared};
use crate::alarms::Alarms;
use crate::verdict;
use crate::workload::{Failure, Seat, User};

/// Power cuts in the middle of work; one more comes at the end.
const CUTS: u64 = 3;
/// The least simulated time of work.
const WORK_MIN: Duration = Duration::from_secs(60);
/// The least number of calls.
const CALLS_MIN: usize = 300;

/// The record of a run.
#[derive(Clone, Debug)]
pub struct Run {
    /// All calls.
    pub history: History,
    /// The volume's root.
    pub root: Ino,
    /// What the audit found at the end.
    pub findings: Vec<String>,
    /// Errors that were logged.
    pub alarms: Alarms,
    /// Its fingerprint.
    pub trace: Trace,
    /// Its events as text, if they were requested.
    pub text: Vec<String>,
    /// Calls whose outcome is known.
    pub ended: usize,
    /// Simulated time it took.
    pub took: Duration,
    /// How often the machine was started.
    pub starts: u64,
    /// Calls that failed with EIO.
    pub failures: Vec<Failure>,
}

/// Runs a seed, and keeps its events as text if asked to.
///
/// # Panics
/// When the machine's program does, or nothing moves any more; the seed is printed then.
#[must_use]
pub fn run(seed: u64, keep_text: bool) -> Run {
    World::run(seed, async move |world| {
        if keep_text {
            world.keep_trace_text();
        }
        let plan = Plan {
            nodes: 1,
            waypoints: 0,
            mounts_outside: 0,
            ..Plan::of(Fault::NodeCrash)
        };
        let cluster = Cluster::new(world.clone(), plan);
        let (shared, machine) = (&cluster.shared, &cluster.machines.nodes[0]);
        // Inline files, then chunks.
        let size_max =
            [3_000, REWRITTEN_SIZE_MAX, 150_000][usize::try_from(world.random() % 3).expect("few")];
        let of_program = shared.clone();
        machine.start(move |runtime| program(runtime, of_program.clone(), size_max));
        for cut in 1..=CUTS {
            let span = 4_000 + world.random() % 14_000;
            world.sleep(Duration::from_millis(span)).await;
            cut_power(&world, machine, cut == CUTS).await;
        }
        world.sleep(WORK_MIN.saturating_sub(world.now())).await;
        cluster
            .until("calls end", |_| shared.notes.ended() >= CALLS_MIN)
            .await;
        *shared.phase.lock() = Phase::End;
        machine.crash();
        machine.restart();
        let (root, findings) = cluster.until_read_back().await;
        Run {
            history: shared.notes.history(),
            root,
            findings,
            alarms: shared.seen.alarms(),
            trace: world.trace(),
            text: world.trace_text(),
            ended: shared.notes.ended(),
            took: world.now(),
            starts: machine.starts(),
            failures: shared.notes.failures(),
        }
    })
}

/// Cuts the power, now or during a write or sync, and restarts the machine. `at_start_too` cuts it again as it starts.
async fn cut_power(world: &World, machine: &Machine, at_start_too: bool) {
    if world.random().is_multiple_of(2) {
        cut_power_after(world, machine, world.random() % 60).await;
    }
    machine.crash();
    world
        .sleep(Duration::from_millis(world.random() % 2_000))
        .await;
    machine.restart();
    if at_start_too {
        cut_power_after(world, machine, world.random() % 40).await;
        machine.restart();
    }
}

/// Cuts the power after so many writes and syncs, or after five seconds.
async fn cut_power_after(world: &World, machine: &Machine, operations: u64) {
    machine.disk().power_fails_after(operations);
    let deadline = world.now() + Duration::from_secs(5);
    while machine.is_running() && world.now() < deadline {
        world.sleep(Duration::from_millis(1)).await;
    }
    machine.crash();
}

/// The machine's program.
async fn program(runtime: SimRuntime, shared: Shared, size_max: u64) {
    let (node, client, root) = match up(&runtime, small_store()).await {
        Ok(up) => up,
        // The power failed while it started: this task is about to end.
        Err(_) if runtime.dir().list().is_err() => return std::future::pending().await,
        Err(error) => panic!("a node with a good disk does not come up: {error}"),
    };
    let user = User::new(runtime.clone(), client, Seat(0), &shared.notes);
    if shared.is_in(Phase::End) {
        user.read_back(root).await;
        let findings = audit(&node).expect("the state can be read");
        *shared.end.lock() = Some((root, findings));
        std::future::pending::<()>().await;
    }
    let mut random = ChaCha8Rng::seed_from_u64(runtime.random());
    let workload = Workload::new(root, size_max).rewriting(size_max == REWRITTEN_SIZE_MAX);
    user.work(workload, &mut random).await;
}

/// What `polyfs up` does.
pub(crate) async fn up(
    runtime: &SimRuntime,
    config: StoreConfig,
) -> Result<(Node<SimRuntime>, ClientHandle, Ino), Box<dyn Error + Send + Sync>> {
    let dir = Arc::new(runtime.dir());
    let mut store = Store::open(runtime, Arc::clone(&dir), config).await?;
    if store.identity.member.is_none() {
        let drawn = u128::from(runtime.random()) << 64 | u128::from(runtime.random());
        store.identity.member = Some((ClusterId(drawn), NodeId(1)));
        identity::write(&*dir, &store.identity)?;
    }
    let machines = Arc::new(machines::of_group);
    let node = Node::start(runtime.clone(), store, "0.0.0.0:7000", machines).await?;
    let options = Bootstrap {
        process: 1,
        uid: 0,
        gid: 0,
        zone: String::new(),
        capacity: 0,
    };
    bootstrap::bootstrap(&node, &options).await?;
    let (client, root) = client::open(node.clone(), client_config()).await?;
    Ok((node, client, root))
}

fn audit(node: &Node<SimRuntime>) -> Result<Vec<String>, KvError> {
    let master = node
        .replica(GroupId::MASTER)
        .expect("the founder has the master");
    let state = master.state().read(machines::master_state)?;
    let mut regions = Vec::new();
    for (id, group) in &state.groups {
        if group.region.is_some_and(|(space, _)| space == Space::Meta) {
            let replica = node.replica(*id).expect("the founder has every group");
            regions.push(replica.state().read(copy)?);
        }
    }
    assert!(!regions.is_empty(), "a cluster has a meta region");
    let regions: Vec<&dyn KvRead> = regions.iter().map(|region| region as &dyn KvRead).collect();
    audit::meta(&regions)
}

fn copy(state: &dyn KvRead) -> Result<MemKv, KvError> {
    let mut copy = MemKv::default();
    for (key, value) in state.scan(&[0], &[u8::MAX; 64], usize::MAX)? {
        copy.put(&key, &value)?;
    }
    Ok(copy)
}

impl Run {
    /// Checks the run.
    ///
    /// # Errors
    /// Describes the first violation.
    pub fn judge(&self) -> Result<(), String> {
        if !self.findings.is_empty() {
            return Err(format!("the audit found {:#?}", self.findings));
        }
        if !self.failures.is_empty() {
            return Err(format!("calls failed: {:#?}", self.failures));
        }
        if self.ended < CALLS_MIN {
            return Err(format!("only {} calls ended", self.ended));
        }
        verdict::judge(&self.history, self.root)?;
        // A simulated disk fails just before its machine's tasks end. A real machine logs nothing after a power cut.
        self.alarms.judge(&[&DiskError::PowerLost.to_string()])
    }
}
