//! The driver of simulated clusters: nodes, waypoints and mounts, each a process on a machine of its own.
//!
//! The public modules are workloads on this driver. The standard [`run`] has these phases:
//!
//! ```text
//! formation ──▶ workload, rounds of faults ──▶ loss of some nodes ──▶ power cut of all ──▶ read back, fsck, compare replicas
//! ```
//! Concurrent faults leave every group a quorum, or end before a call's deadline. So every call must succeed, and every
//! acknowledged change must survive. Only a mount that was paused or partitioned may return EIO: for files whose changes
//! it has reported as lost (P8), or if its session expired during the call (P6).

mod atlas;
mod checkers;
pub mod deferred;
pub mod erasure;
mod explain;
pub mod fairness;
mod faults;
pub mod forwarding;
pub mod gray;
mod operator;
mod plan;
mod programs;
pub mod replacement;
pub mod shaped;
pub mod single_node;
pub mod snapshots;
mod story;
pub mod testbed;
pub mod tokens;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join, select};
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_master::controller::health::Verdict as Health;
use polyfs_master::status::ClusterStatus;
use polyfs_model::history::History;
use polyfs_model::marks::Marks;
use polyfs_net::runtime::Lane;
use polyfs_runtime_sim::{Image, Machine, SimRuntime, Survivors, Trace, World};
use polyfs_schema::ids::{ClusterId, GroupId};
use polyfs_schema::limits::REGION_REPLICAS_GOAL;
use polyfs_schema::place::Ino;
use polyfs_schema::placement::NodeRole;
use polyfs_schema::security::Principal;
use polyfs_server::node::Node;
use tracing::subscriber::DefaultGuard;

use self::checkers::consensus::Laws;
use self::checkers::durability::Promises;
use self::checkers::{deletes, orphans, replicas};
use self::story::Story;
use crate::alarms::Alarms;
pub use crate::marks::MARKS;
use crate::marks::Seen;
use crate::workload::{Failure, Notes, Seat};
pub use explain::explain;
pub use faults::Fault;
pub use plan::Plan;
pub(crate) use programs::{audit, small_store};

/// The least number of calls for each second of work.
const CALLS_PER_SECOND: u64 = 5;
/// A longer wait is a liveness failure.
const PATIENCE: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The record of a run.
#[derive(Clone, Debug)]
pub struct Run {
    /// The size, workload and faults.
    pub plan: Plan,
    /// All calls.
    pub history: History,
    /// The volume's root.
    pub root: Ino,
    /// The violations that the checkers found.
    pub findings: Vec<String>,
    /// The plan and the timeline of faults, as text.
    pub story: String,
    /// The kinds of those faults.
    pub struck: Vec<Fault>,
    /// Calls that failed with EIO.
    pub failures: Vec<Failure>,
    /// Mounts that were paused or partitioned.
    pub disturbed: BTreeSet<Seat>,
    /// Errors that were logged.
    pub alarms: Alarms,
    /// Its fingerprint.
    pub trace: Trace,
    /// Its events as text, if they were requested.
    pub text: Vec<String>,
    /// Calls whose outcome is known.
    pub ended: usize,
    /// Simulated time until work began.
    pub formed: Duration,
    /// The longest wait for a response after the faults had ended, while some nodes stayed down.
    pub served: Duration,
    /// The coverage marks.
    pub marks: Marks,
    /// Simulated time it took.
    pub took: Duration,
    /// Clusters that nodes have served: one.
    pub clusters: BTreeSet<ClusterId>,
    /// How often machines were started.
    pub starts: u64,
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Nodes find each other.
    #[default]
    Formation,
    /// Mounts work.
    Work,
    /// One mount reads back.
    End,
    /// It fills all disks, and empties them.
    Full,
}

/// The volume's root, and what the audit found.
type End = (Ino, Vec<String>);

/// The state that the driver shares with the machines' programs, bypassing the simulated network.
#[derive(Clone, Default)]
struct Shared {
    notes: Notes,
    phase: Arc<Mutex<Phase>>,
    nodes: Arc<Mutex<BTreeMap<usize, Node<SimRuntime>>>>,
    /// The number of status reports from the master, and the latest one.
    status: Arc<Mutex<(u64, Option<ClusterStatus>)>>,
    /// The number of mounts that have begun their workload.
    mounted: Arc<Mutex<u64>>,
    end: Arc<Mutex<Option<End>>>,
    /// Each node's address.
    addresses: Arc<Mutex<Vec<IpAddr>>>,
    /// Nodes whose disks fail. They may exit.
    failing: Arc<Mutex<BTreeSet<usize>>>,
    /// Nodes that have lost acknowledged data. If one exits, it restarts with an empty disk.
    rotten: Arc<Mutex<BTreeSet<usize>>>,
    /// How many nodes have rejoined under a new ID.
    renewed: Arc<Mutex<usize>>,
    /// How many nodes the operator has removed.
    removed: Arc<Mutex<usize>>,
    /// A fault waits for a split.
    splits_wanted: Arc<Mutex<bool>>,
    /// The `--tag` of the nodes that have one.
    tags: Arc<Mutex<SortedMap<usize, String>>>,
    /// The roles that the nodes start with, where they differ from the plan.
    roles: Arc<Mutex<SortedMap<usize, NodeRole>>>,
    /// Each node's pending commands.
    orders: Arc<Mutex<SortedMap<usize, Vec<programs::Order>>>>,
    clusters: Arc<Mutex<BTreeSet<ClusterId>>>,
    promises: Promises,
    story: Story,
    laws: Laws,
    seen: Seen,
}

impl Shared {
    fn is_in(&self, phase: Phase) -> bool {
        *self.phase.lock() == phase
    }

    fn leader(&self, group: GroupId) -> Option<usize> {
        let nodes = self.nodes.lock();
        let leads = |node: &Node<SimRuntime>| {
            let replica = node.replica(group)?;
            replica.is_leader().then_some(())
        };
        nodes
            .iter()
            .find_map(|(number, node)| leads(node).map(|()| *number))
    }

    /// Whether a node has noticed that its disk is stalled.
    fn is_stalled(&self, number: usize) -> bool {
        let nodes = self.nodes.lock();
        let node = nodes.get(&number);
        node.is_some_and(|node| node.status().log_stalled)
    }

    /// The groups with other voters that a node leads, and that no other node leads by now.
    fn led_only_by(&self, number: usize) -> Vec<GroupId> {
        let nodes = self.nodes.lock();
        let Some(node) = nodes.get(&number) else {
            return Vec::new();
        };
        let leads = |node: &Node<SimRuntime>, group: GroupId| {
            let replica = node.replica(group)?;
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            let voters = metrics.membership_config.membership().voter_ids().count();
            let term = metrics.vote.leader_id.term;
            (metrics.state.is_leader() && voters > 1).then_some(term)
        };
        let held = node
            .groups()
            .into_iter()
            .map(|group| group.replica().group());
        held.filter(|group| {
            let mine = leads(node, *group);
            let theirs = nodes
                .values()
                .filter_map(|other| leads(other, *group))
                .max();
            mine.is_some() && mine == theirs
        })
        .collect()
    }

    /// Whether a fault justifies the exit of a node.
    fn may_exit(&self, number: usize) -> bool {
        self.failing.lock().contains(&number) || self.is_rotten(number)
    }

    fn is_rotten(&self, number: usize) -> bool {
        self.rotten.lock().contains(&number)
    }

    fn groups(&self) -> BTreeSet<GroupId> {
        let nodes = self.nodes.lock();
        let held = nodes.values().flat_map(Node::groups);
        held.map(|group| group.replica().group()).collect()
    }
}

/// The machines of a run.
struct Machines {
    waypoints: Vec<Machine>,
    nodes: Vec<Machine>,
    mounts: Vec<Machine>,
    /// Further clients, at which the usual faults do not aim.
    guests: Vec<Machine>,
}

impl Machines {
    fn all(&self) -> impl Iterator<Item = &Machine> {
        self.waypoints.iter().chain(&self.nodes).chain(&self.mounts)
    }
}

/// A simulated cluster.
struct Cluster {
    world: World,
    plan: Arc<Plan>,
    shared: Shared,
    machines: Machines,
    /// The image of a new disk.
    empty: Image,
    disturbed: Mutex<BTreeSet<Seat>>,
    /// Collects coverage marks and errors from the log.
    _subscriber: DefaultGuard,
}

/// Runs a seed, and keeps its events as text if asked to.
///
/// # Panics
/// If a machine's program panics, or progress stops. The seed is printed then.
#[must_use]
pub fn run(seed: u64, keep_text: bool) -> Run {
    run_and_report(seed, None, keep_text)
}

/// Runs a seed with a fixed plan, which does not depend on the odds of random plans.
///
/// # Panics
/// As [`run`].
#[must_use]
pub fn scenario(seed: u64, plan: Plan) -> Run {
    run_and_report(seed, Some(plan), false)
}

#[expect(clippy::print_stderr, reason = "beside the panic's own words")]
fn run_and_report(seed: u64, plan: Option<Plan>, keep_text: bool) -> Run {
    let recorders = Recorders::default();
    let run = || run_as(seed, plan, keep_text, recorders.clone());
    std::panic::catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        eprint!("{}", recorders.story);
        std::panic::resume_unwind(panic)
    })
}

/// The records of a run that remain readable after a panic.
#[derive(Clone, Default)]
struct Recorders {
    notes: Notes,
    story: Story,
    laws: Laws,
}

/// Runs a seed. `other` replaces the plan that it draws.
fn run_as(seed: u64, other: Option<Plan>, keep_text: bool, recorders: Recorders) -> Run {
    World::run(seed, async move |world| {
        if keep_text {
            world.keep_trace_text();
        }
        // Drawn in any case: what follows is the same until the plans differ.
        let drawn = Plan::draw(&world);
        let drawn = match other.is_none() && Plan::is_elastic(seed) {
            true => drawn.made_elastic(&world),
            false => drawn,
        };
        let drawn = match Plan::is_large(seed) {
            true => drawn.made_large(),
            false => drawn,
        };
        let cluster = Cluster::with_recorders(world, other.unwrap_or(drawn), recorders);
        let formed = cluster.form().await;
        select(
            Box::pin(cluster.with_operator(cluster.work())),
            Box::pin(cluster.check_status(&|| cluster.pending_calls())),
        )
        .await;
        cluster.stabilise().await;
        cluster.finish(formed).await
    })
}

impl Cluster {
    /// Creates the plan's machines, and starts only the waypoints.
    fn new(world: World, plan: Plan) -> Self {
        Self::with_recorders(world, plan, Recorders::default())
    }

    fn with_recorders(
        world: World,
        plan: Plan,
        Recorders { notes, story, laws }: Recorders,
    ) -> Self {
        story.begin(&plan);
        let plan = Arc::new(plan);
        let shared = Shared {
            notes,
            story,
            laws,
            ..Shared::default()
        };
        let start_waypoint = |name: String| {
            let waypoint = world.machine(&name);
            waypoint.start(programs::waypoint);
            waypoint
        };
        let mut machines = Machines {
            waypoints: plan.waypoint_names().map(start_waypoint).collect(),
            nodes: Vec::new(),
            mounts: Vec::new(),
            guests: Vec::new(),
        };
        world.network().set_all(plan.ways());
        *shared.addresses.lock() = programs::addresses(plan.nodes, 0);
        for (number, address) in shared.addresses.lock().iter().enumerate() {
            let machine = world.machine_at(&format!("node{number}"), *address);
            draw_disk_latency(&world, &machine);
            machines.nodes.push(machine);
        }
        for number in 0..plan.mounts_outside {
            machines
                .mounts
                .push(world.machine(&format!("mount{number}")));
        }
        Self {
            _subscriber: shared.seen.listen(),
            empty: machines.nodes[0].disk().moment().cut(Survivors::Nothing),
            world,
            shared,
            machines,
            disturbed: Mutex::default(),
            plan,
        }
    }

    fn add_guests(&mut self, count: usize) {
        let guests = (0..count).map(|number| self.world.machine(&format!("guest{number}")));
        self.machines.guests.extend(guests);
    }

    /// Lets every machine except the guests authenticate with the cluster's secret.
    fn share_secret(&self) {
        for machine in self.machines.all() {
            self.world
                .network()
                .set_principal(machine, Principal::Cluster);
        }
    }

    /// Starts the nodes and mounts, and waits until the workload begins. Returns that time.
    async fn form(&self) -> Duration {
        if self.plan.grows_at_work {
            *self.shared.phase.lock() = Phase::Work;
        }
        self.start_nodes().await;
        self.start_mounts().await
    }

    async fn start_nodes(&self) {
        for number in 0..self.plan.nodes {
            self.start_node(number, |_| Box::pin(async {}));
            let pause = self.world.random() % self.plan.starts_apart;
            self.world.sleep(Duration::from_millis(pause)).await;
        }
    }

    /// Starts a node, whose process also runs `task` at each boot.
    fn start_node(
        &self,
        number: usize,
        task: impl Fn(SimRuntime) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        let (shared, plan) = (self.shared.clone(), Arc::clone(&self.plan));
        self.machines.nodes[number].start(move |runtime| {
            let node = programs::node(runtime.clone(), shared.clone(), Arc::clone(&plan), number);
            let both = join(node, task(runtime));
            async { both.await.0 }
        });
    }

    async fn start_mounts(&self) -> Duration {
        for (number, machine) in self.machines.mounts.iter().enumerate() {
            let (shared, plan) = (self.shared.clone(), Arc::clone(&self.plan));
            machine.start(move |runtime| {
                programs::mount(runtime, shared.clone(), Arc::clone(&plan), number)
            });
        }
        if !self.plan.grows_at_work {
            self.until_healthy("the cluster forms").await;
            *self.shared.phase.lock() = Phase::Work;
        }
        self.until("a mount works", |cluster| {
            *cluster.shared.mounted.lock() > 0
        })
        .await;
        self.world.now()
    }

    /// Runs `work` while the operator of an elastic cluster causes splits and changes the replica counts.
    async fn with_operator(&self, work: impl Future) {
        select(Box::pin(work), Box::pin(self.operate())).await;
    }

    /// Injects the plan's rounds of faults, and waits until the mounts have done enough work.
    async fn work(&self) {
        let end = self.world.now() + self.plan.work;
        for _ in 0..self.plan.rounds {
            let pause = 2_000 + self.world.random() % 6_000;
            self.world.sleep(Duration::from_millis(pause)).await;
            self.some_faults().await;
            self.restart_stopped();
        }
        while self.world.now() < end {
            self.world.sleep(POLL_INTERVAL).await;
        }
        self.until_enough_calls().await;
    }

    async fn until_enough_calls(&self) {
        self.until("calls end", |cluster| {
            cluster.shared.notes.ended() as u64 >= CALLS_PER_SECOND * cluster.plan.work.as_secs()
        })
        .await;
    }

    /// Checks liveness without some nodes, and then ends the run.
    async fn finish(self, formed: Duration) -> Run {
        let served = self.recover().await;
        self.end(formed, served).await
    }

    /// Cuts the power of all nodes and mounts, reads everything back through one mount, and runs the checkers.
    async fn end(self, formed: Duration, served: Duration) -> Run {
        self.note("power cut of everything");
        *self.shared.phase.lock() = Phase::End;
        self.cut_power_of_all(&(0..self.plan.nodes).collect()).await;
        for machine in self.machines.nodes.iter().chain(&self.machines.mounts) {
            machine.resume();
            machine.crash();
        }
        self.shared.nodes.lock().clear();
        *self.shared.status.lock() = (0, None);
        self.world.network().heal();
        self.world.network().set_all(self.plan.ways());
        for machine in &self.machines.nodes {
            machine.restart();
        }
        self.machines.mounts[0].restart();
        let (root, mut findings) = self.until_read_back().await;
        self.until_healthy("the cluster is healthy at the end")
            .await;
        findings.extend(orphans::left(&self.world, &self.shared).await);
        if self.plan.fills {
            self.fill_all().await;
        }
        findings.extend(replicas::differences(&self.world, &self.shared).await);
        findings.extend(self.shared.laws.broken().into_keys());
        let may_lose = |seat| self.plan.nodes < 3 || self.disturbed.lock().contains(&seat);
        findings.extend(self.shared.promises.broken(may_lose));
        if self.shared.promises.has_copied() {
            self.shared.seen.mark("file copied between nodes");
        }
        let clusters = self.shared.clusters.lock().clone();
        Run {
            plan: Plan::clone(&self.plan),
            history: self.shared.notes.history(),
            root,
            findings,
            story: self.shared.story.to_string(),
            failures: self.shared.notes.failures(),
            struck: self
                .shared
                .story
                .faults()
                .iter()
                .map(|struck| struck.fault)
                .collect(),
            disturbed: self.disturbed.into_inner(),
            trace: self.world.trace(),
            text: self.world.trace_text(),
            ended: self.shared.notes.ended(),
            formed,
            served,
            alarms: self.shared.seen.alarms(),
            marks: self.shared.seen.marks(),
            took: self.world.now(),
            clusters,
            starts: self.machines.all().map(Machine::starts).sum(),
        }
    }

    async fn until_read_back(&self) -> End {
        let end = &self.shared.end;
        self.until("everything is read back", |_| end.lock().is_some())
            .await;
        end.lock().take().expect("it was waited for")
    }

    async fn fill_all(&self) {
        self.note("all disks fill up");
        for node in &self.machines.nodes {
            node.disk().leave_free(deletes::LEFT_BYTES);
        }
        *self.shared.phase.lock() = Phase::Full;
        self.until("full disks are emptied", |cluster| {
            cluster.shared.is_in(Phase::End)
        })
        .await;
        for node in &self.machines.nodes {
            node.disk().set_capacity(1 << 40);
        }
    }

    /// Waits for a new status report that shows a healthy cluster with all nodes.
    async fn until_healthy(&self, what: &str) {
        self.shared.status.lock().1 = None;
        self.until(what, |cluster| {
            let status = cluster.shared.status.lock();
            status.1.as_ref().is_some_and(|status| {
                // Fewer than three nodes are under-replicated, and the old ID of a rejoined node counts as down.
                let renewed = *cluster.shared.renewed.lock();
                let is_small = cluster.plan.nodes < REGION_REPLICAS_GOAL;
                let may_lack = is_small || renewed > *cluster.shared.removed.lock();
                let is_good =
                    status.health == Health::Ok || may_lack && status.health == Health::Degraded;
                let removed = *cluster.shared.removed.lock();
                status.nodes.len() + removed == cluster.plan.nodes + renewed && is_good
            })
        })
        .await;
    }

    /// Restarts the stopped machines, with an empty disk if a node has refused its own.
    fn restart_stopped(&self) {
        for (number, node) in self.machines.nodes.iter().enumerate() {
            if !node.is_running() && self.shared.rotten.lock().remove(&number) {
                self.note(format!("node {number} begins anew"));
                node.crash();
                node.disk().insert(&self.empty);
                *self.shared.renewed.lock() += 1;
            }
        }
        for machine in self.machines.all().filter(|machine| !machine.is_running()) {
            machine.restart();
        }
    }

    async fn until(&self, what: &str, good: impl Fn(&Self) -> bool) {
        let give_up = self.world.now() + PATIENCE;
        while !good(self) {
            if self.world.now() >= give_up {
                self.fail_liveness(what);
            }
            self.restart_stopped();
            self.world.sleep(POLL_INTERVAL).await;
        }
    }

    fn fail_liveness(&self, what: &str) -> ! {
        let why = match atlas::keep_majorities(&BTreeSet::new(), &self.shared) {
            true => "every group has a majority of sound voters, so this is a bug of liveness",
            false => "some group has lost the majority of its sound voters",
        };
        let nodes = self.shared.nodes.lock();
        let nodes: Vec<_> = nodes.values().map(Node::status).collect();
        panic!(
            "never {what}: {why}\nmaster {:#?}\nnodes {nodes:#?}\nmounted {} ended {}\nfailures {:#?}",
            self.shared.status.lock(),
            self.shared.mounted.lock(),
            self.shared.notes.ended(),
            self.shared.notes.failures(),
        );
    }

    fn note(&self, what: impl Into<String>) {
        let (now, what) = (self.world.now(), what.into());
        tracing::info!(?now, "{what}");
        self.shared.story.remark(what);
    }
}

/// Gives disk operations a duration, so that a power cut interrupts some.
fn draw_disk_latency(world: &World, machine: &Machine) {
    let millis = |least: u64, most: u64| {
        Duration::from_millis(least)..Duration::from_millis(most + world.random() % 10)
    };
    machine.disk().set_delay(Lane::Log, millis(1, 4));
    machine.disk().set_delay(Lane::Checkpoint, millis(2, 30));
    machine.disk().set_delay(Lane::Read, millis(0, 3));
}
