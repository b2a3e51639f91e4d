//! A world of nodes, waypoints and mounts in which one thing after the other goes wrong, or several at a time.
//!
//! Owns the order of a run. A run:
//!
//! ```text
//! formation ──▶ work, rounds of faults ──▶ some nodes gone for good ──▶ power cut of everything ──▶ read back, audit, compare replicas
//! ```
//! Those at fault at a time leave every group a majority, or it has one again before a call's deadline: every call must
//! succeed, and everything acknowledged must be there at the end. Only a mount that itself stood still or was cut off may
//! say EIO, of files of which it has said that changes are lost (P8), or if its session ended under the call (P6).

mod atlas;
mod checkers;
pub mod deferred;
pub mod erasure;
mod explain;
mod faults;
pub mod forwarding;
mod operator;
mod plan;
mod programs;
pub mod replacement;
pub mod shaped;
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

use futures::future::select;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_master::controller::health::Verdict as Health;
use polyfs_master::status::ClusterStatus;
use polyfs_model::history::History;
use polyfs_model::marks::Marks;
use polyfs_net::runtime::Lane;
use polyfs_runtime_sim::{Image, Machine, SimRuntime, Survivors, Trace, World};
use polyfs_schema::ids::{ClusterId, GroupId};
use polyfs_schema::limits::REGION_REPLICAS_GOAL;
use polyfs_schema::place::Ino;
use polyfs_server::node::Node;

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
pub(crate) use programs::audit;

/// The least number of calls for each second of work.
const CALLS_PER_SECOND: u64 = 5;
/// Past this nothing moves any more.
const PATIENCE: Duration = Duration::from_secs(180);
/// How often is looked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What a run was.
#[derive(Clone, Debug)]
pub struct Run {
    /// What was drawn.
    pub plan: Plan,
    /// All calls.
    pub history: History,
    /// The volume's root.
    pub root: Ino,
    /// What checkers have found on the way.
    pub findings: Vec<String>,
    /// The plan, and what went wrong when, for people.
    pub story: String,
    /// The kinds of those faults.
    pub struck: Vec<Fault>,
    /// Calls that failed with EIO.
    pub failures: Vec<Failure>,
    /// Mounts that stood still or were cut off.
    pub disturbed: BTreeSet<Seat>,
    /// Errors that were logged.
    pub alarms: Alarms,
    /// Its fingerprint.
    pub trace: Trace,
    /// Its events in words, when they were asked for.
    pub text: Vec<String>,
    /// Calls whose outcome is known.
    pub ended: usize,
    /// Simulated time until work began.
    pub formed: Duration,
    /// The longest that a mount waited for an answer once faults had ended, but for some nodes that were gone for good.
    pub served: Duration,
    /// What was exercised.
    pub marks: Marks,
    /// Simulated time it took.
    pub took: Duration,
    /// Clusters that nodes have served: one.
    pub clusters: BTreeSet<ClusterId>,
    /// How often machines were started.
    pub starts: u64,
}

/// What is going on.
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

/// What test and machines share, as a test shares it: beside the simulation.
#[derive(Clone, Default)]
struct Shared {
    notes: Notes,
    phase: Arc<Mutex<Phase>>,
    nodes: Arc<Mutex<BTreeMap<usize, Node<SimRuntime>>>>,
    /// What the master said last, and how often one did.
    status: Arc<Mutex<(u64, Option<ClusterStatus>)>>,
    /// Mounts that work.
    mounted: Arc<Mutex<u64>>,
    end: Arc<Mutex<Option<End>>>,
    /// Where each node is.
    addresses: Arc<Mutex<Vec<IpAddr>>>,
    /// Nodes whose disks fail: they may end by themselves.
    failing: Arc<Mutex<BTreeSet<usize>>>,
    /// Nodes that have lost what they promised. One that ends by itself begins anew with an empty disk.
    rotten: Arc<Mutex<BTreeSet<usize>>>,
    /// How many did.
    renewed: Arc<Mutex<usize>>,
    /// How many nodes the operator has removed.
    removed: Arc<Mutex<usize>>,
    /// A fault waits for a split.
    splits_wanted: Arc<Mutex<bool>>,
    /// What each node is to do next.
    orders: Arc<Mutex<BTreeMap<usize, Vec<programs::Order>>>>,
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

    /// Whether a node has noticed that its disk stands still.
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

    /// Whether a node may end by itself.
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

/// One run under way.
struct Cluster {
    world: World,
    plan: Arc<Plan>,
    shared: Shared,
    machines: Machines,
    /// What is on a new disk.
    empty: Image,
    disturbed: Mutex<BTreeSet<Seat>>,
}

/// Runs a seed, and keeps its events as text if asked to.
///
/// # Panics
/// When a machine's program does, or nothing moves any more; the seed is printed then.
#[must_use]
pub fn run(seed: u64, keep_text: bool) -> Run {
    run_and_report(seed, None, keep_text)
}

/// Runs a seed under a plan that was made by hand: a scenario stays what it is when the odds change.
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

/// Those who can tell of a run, also when it has ended in a panic.
#[derive(Clone, Default)]
struct Recorders {
    notes: Notes,
    story: Story,
    laws: Laws,
}

/// With another plan than the seed's, if there is one.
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
        let cluster = Cluster::new(world, other.unwrap_or(drawn), recorders);
        let _listening = cluster.shared.seen.listen();
        let formed = cluster.form().await;
        select(Box::pin(cluster.work()), Box::pin(cluster.operate())).await;
        cluster.stabilise().await;
        let served = cluster.recover().await;
        cluster.end(formed, served).await
    })
}

impl Cluster {
    fn new(world: World, plan: Plan, Recorders { notes, story, laws }: Recorders) -> Self {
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
            empty: machines.nodes[0].disk().moment().cut(Survivors::Nothing),
            world,
            shared,
            machines,
            disturbed: Mutex::default(),
            plan,
        }
    }

    /// Starts everything; returns when work begins, and when that was.
    async fn form(&self) -> Duration {
        if self.plan.grows_at_work {
            *self.shared.phase.lock() = Phase::Work;
        }
        self.start_nodes().await;
        self.start_mounts().await
    }

    async fn start_nodes(&self) {
        for number in 0..self.plan.nodes {
            let (shared, plan) = (self.shared.clone(), Arc::clone(&self.plan));
            self.machines.nodes[number].start(move |runtime| {
                programs::node(runtime, shared.clone(), Arc::clone(&plan), number)
            });
            let pause = self.world.random() % self.plan.starts_apart;
            self.world.sleep(Duration::from_millis(pause)).await;
        }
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

    /// The power of all nodes and mounts fails; one mount comes back and reads.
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
        self.until("everything is read back", |cluster| {
            cluster.shared.end.lock().is_some()
        })
        .await;
        self.until_healthy("the cluster is well at the end").await;
        let end = self.shared.end.lock().take();
        let (root, mut findings) = end.expect("it was waited for");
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

    /// Waits until the master says that all nodes are there and nothing is wrong, asked from now on.
    async fn until_healthy(&self, what: &str) {
        self.shared.status.lock().1 = None;
        self.until(what, |cluster| {
            let status = cluster.shared.status.lock();
            status.1.as_ref().is_some_and(|status| {
                // One node or two hold fewer copies than there should be; and who began anew is missed under the old id.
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

    /// As service managers do, and the operator of a node that says it must begin with an empty directory.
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

/// Disk work takes time, so that a cut finds some under way.
fn draw_disk_latency(world: &World, machine: &Machine) {
    let millis = |least: u64, most: u64| {
        Duration::from_millis(least)..Duration::from_millis(most + world.random() % 10)
    };
    machine.disk().set_delay(Lane::Log, millis(1, 4));
    machine.disk().set_delay(Lane::Checkpoint, millis(2, 30));
    machine.disk().set_delay(Lane::Read, millis(0, 3));
}
