//! The controller with many nodes in ten zones, and disks of three sizes. The cluster grows from bootstrap, and nodes join,
//! die and fill up. No message is lost or delayed, and a replica catches up in one step.
//!
//! Invariants after every step: no region has two staying replicas in a zone, and no node exceeds its limit on moves. After
//! convergence: all replicas exist, no node exceeds its bound on partners, and the fullest and the emptiest differ by at most
//! a tenth.

mod costs;
mod load;
mod passes;
mod scale;

use std::collections::BTreeSet;
use std::string::ToString;
use std::{format, println, vec};

use polyfs_schema::ids::{BootNumber, ClusterId, StoreId};
use polyfs_schema::place::Ino;

use super::super::*;
use super::elastic::Content;
use crate::join::Rng;
use crate::placement::scatter_width_max;
use crate::state::BootstrapNode;

const ZONES: u64 = 10;
const TIB: u64 = 1 << 40;

#[derive(Clone)]
struct Group {
    members: BTreeMap<ReplicaId, Role>,
    leader: ReplicaId,
    term: u64,
    content: Content,
}

#[derive(Clone, Default)]
struct Node {
    capacity: u64,
    is_down: bool,
    held: BTreeMap<ReplicaId, GroupId>,
}

/// The cost of converging.
#[derive(Debug, Default)]
struct Effort {
    passes: usize,
    replicas_placed: usize,
    /// The CPU time of the passes that placed replicas.
    planning: Duration,
    /// The CPU time of all passes.
    cpu: Duration,
    slowest: Duration,
}

#[derive(Clone)]
struct Cluster {
    rng: Rng,
    now: Now,
    state: MasterState,
    controller: Controller,
    groups: BTreeMap<GroupId, Group>,
    nodes: BTreeMap<NodeId, Node>,
}

/// The CPU time of this thread so far.
fn cpu() -> Duration {
    let stat: procfs::process::Stat =
        procfs::FromRead::from_file("/proc/thread-self/stat").expect("Linux");
    Duration::from_millis((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second())
}

impl Cluster {
    fn new() -> Self {
        let first_node = BootstrapNode {
            store: StoreId(1),
            boot: BootNumber(1),
            process: 0,
            address: "1".to_string(),
            zone: "z1".to_string(),
            capacity: 0,
        };
        let state = MasterState::found(ClusterId(1), first_node, Ino(1));
        let mut first_node = Node {
            capacity: TIB,
            ..Node::default()
        };
        let groups = state.groups.iter().map(|(id, group)| {
            let leader = *group.replicas.keys().next().expect("one replica");
            first_node.held.insert(leader, *id);
            let members = BTreeMap::from([(leader, Role::Voter)]);
            let content = Content::new(group.region, group.epoch);
            (
                *id,
                Group {
                    members,
                    leader,
                    term: 1,
                    content,
                },
            )
        });
        Self {
            rng: Rng::new(1),
            now: Now::default(),
            controller: Controller::new(Now::default()),
            groups: groups.collect(),
            nodes: BTreeMap::from([(NodeId(1), first_node)]),
            state,
        }
    }

    fn set(&mut self, name: &str, value: &str) {
        let (name, value) = (name.to_string(), value.to_string());
        self.state.apply(Entry::Set { name, value });
    }

    fn grow_to(&mut self, nodes: u64) {
        let mut joins = Vec::new();
        for id in self.nodes.len() as u64 + 1..=nodes {
            let capacity = TIB + TIB / 2 * self.rng.below(3);
            self.nodes.insert(
                NodeId(id),
                Node {
                    capacity,
                    ..Node::default()
                },
            );
            joins.push(Entry::Join {
                store: StoreId(id.into()),
                boot: BootNumber(1),
                process: 0,
                address: id.to_string(),
                zone: format!("z{}", id % ZONES),
                capacity,
            });
        }
        self.state.apply_all(self.now.wall, joins);
    }

    /// Writes until there are so many GiB, evenly over all places, as hashes scatter them.
    fn fill_to(&mut self, gibs: u64) {
        for (id, group) in &mut self.groups {
            if let Some((Space::Data, places)) = self.state.groups[id].region {
                let part = u64::from(places.end - places.start) * gibs / 2;
                group.content.bytes = part * (95 + self.rng.below(11)) / 100;
            }
        }
    }

    fn used(&self, node: &Node) -> u64 {
        node.held
            .values()
            .map(|id| self.groups[id].content.bytes)
            .sum()
    }

    fn report(&mut self) {
        for (vitals, report) in self.heartbeats() {
            for input in [Input::Vitals(report.node, vitals), Input::Report(report)] {
                self.controller.handle_input(self.now, &self.state, input);
            }
        }
    }

    fn heartbeats(&self) -> Vec<(Vitals, NodeReport)> {
        let mut all = Vec::new();
        for (id, node) in self.nodes.iter().filter(|(_, node)| !node.is_down) {
            let mut used_bytes = 0;
            let replicas = node.held.iter().map(|(replica, of)| {
                let group = &self.groups[of];
                used_bytes += group.content.bytes;
                let member = |(replica, role): (&ReplicaId, &Role)| MemberReport {
                    replica: *replica,
                    role: *role,
                    matched: 1,
                };
                let leader = (group.leader == *replica).then(|| LeaderReport {
                    term: group.term,
                    last_log: 1,
                    joint: false,
                    members: group.members.iter().map(member).collect(),
                    weight: group.content.weight(),
                });
                ReplicaReport {
                    group: *of,
                    replica: *replica,
                    suspect: false,
                    split: leader
                        .as_ref()
                        .and_then(|_| group.content.last_split.clone()),
                    leader,
                    received_bytes: 0,
                }
            });
            let report = NodeReport {
                node: *id,
                replicas: replicas.collect(),
            };
            let vitals = Vitals {
                used_bytes,
                capacity_bytes: node.capacity,
                ..Vitals::default()
            };
            all.push((vitals, report));
        }
        all
    }

    fn execute(&mut self, node: NodeId, directive: Directive) {
        let held = &mut self.nodes.get_mut(&node).expect("a node").held;
        let groups = &mut self.groups;
        match directive {
            Directive::CreateReplica { group, replica } => _ = held.insert(replica, group),
            Directive::DestroyReplica { replica, .. } => _ = held.remove(&replica),
            Directive::AddLearner { group, replica, .. } => {
                of(groups, group).members.insert(replica, Role::Learner);
            }
            Directive::RemoveLearner { group, replica } => {
                _ = of(groups, group).members.remove(&replica)
            }
            Directive::ChangeVoters { group, voters, .. } => {
                let group = of(groups, group);
                group.members.retain(|_, role| *role == Role::Learner);
                group
                    .members
                    .extend(voters.iter().map(|voter| (*voter, Role::Voter)));
                assert!(
                    voters.contains(&group.leader),
                    "a leader transfers its leadership first"
                );
            }
            Directive::TransferLeader { group, to } => {
                // For some seconds, the master takes a killed node for alive.
                if !self.nodes[&self.state.groups[&group].replicas[&to].node].is_down {
                    let group = of(groups, group);
                    (group.leader, group.term) = (to, group.term + 1);
                }
            }
            Directive::Split { group, births, .. } => self.split(group, births),
            Directive::CreateRegion { .. } | Directive::DestroyUnmapped { .. } => {
                panic!("no pool is created or dropped here")
            }
            Directive::ReassignVotes { .. } => panic!("no group has copies here"),
            Directive::CreateUnborn { .. } => panic!("no child replica is missed here"),
        }
    }

    fn split(&mut self, id: GroupId, births: Vec<Birth>) {
        let parent = of(&mut self.groups, id);
        let led_by = parent.leader;
        for (Birth { group, seats }, content) in parent.content.cut(births) {
            for seat in &seats {
                self.nodes
                    .get_mut(&seat.node)
                    .expect("a node")
                    .held
                    .insert(seat.new, group);
            }
            let members = seats.iter().map(|seat| (seat.new, Role::Voter)).collect();
            let leader = seats
                .iter()
                .find(|seat| seat.old == led_by)
                .expect("a seat")
                .new;
            self.groups.insert(
                group,
                Group {
                    members,
                    leader,
                    term: 1,
                    content,
                },
            );
        }
    }

    /// Kills a node. Its groups elect other leaders.
    fn kill(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("a node");
        node.is_down = true;
        for group in node.held.values().copied().collect::<Vec<_>>() {
            let mut placed = self.state.groups[&group].replicas.iter();
            let target = placed.find(|(_, placed)| !self.nodes[&placed.node].is_down);
            let group = of(&mut self.groups, group);
            (group.leader, group.term) = (*target.expect("in another zone").0, group.term + 1);
        }
    }

    /// Runs one pass and its effects. Returns whether it requested anything but leadership transfers.
    fn step(&mut self, effort: &mut Effort) -> bool {
        self.now.mono = self.now.mono + 2 * PASS_INTERVAL;
        // All heartbeats precede the pass.
        self.controller.next_pass = self.now.mono + PASS_INTERVAL;
        self.report();
        self.controller.next_pass = self.now.mono;
        let shared = self
            .controller
            .detaches_passes
            .then(|| Arc::new(self.state.clone()));
        let before = cpu();
        self.controller
            .handle_input(self.now, &self.state, Input::Tick);
        if let Some(pass) = shared
            .as_ref()
            .and_then(|it| self.controller.begin_pass(self.now, it))
        {
            self.controller.finish_pass(self.now.mono, pass.run());
        }
        let took = cpu() - before;
        (effort.cpu, effort.passes) = (effort.cpu + took, effort.passes + 1);
        effort.slowest = effort.slowest.max(took);
        let outputs = self.controller.outputs.drain(..).collect();
        let placed = effort.replicas_placed;
        let is_busy = self.carry_out(outputs, effort);
        if effort.replicas_placed > placed {
            effort.planning += took;
        }
        is_busy
    }

    fn carry_out(&mut self, outputs: Vec<Output>, effort: &mut Effort) -> bool {
        let (mut entries, mut is_busy) = (Vec::new(), false);
        let mut received: BTreeMap<NodeId, usize> = BTreeMap::new();
        for output in outputs {
            is_busy |= !matches!(
                output,
                Output::Direct(_, Directive::TransferLeader { .. })
                    | Output::Propose(Entry::Tell { .. })
            );
            if let Output::Propose(Entry::Add { node, group, .. }) = &output {
                *received.entry(*node).or_default() += usize::from(*group != GroupId::MASTER);
            }
            match output {
                Output::Propose(entry) => entries.push(entry),
                Output::Direct(node, directive) => self.execute(node, directive),
            }
        }
        effort.replicas_placed += received.values().sum::<usize>();
        let pace = self.state.chosen().moves_per_node;
        assert!(
            received.values().all(|count| *count <= pace),
            "the pace is kept"
        );
        self.state.apply_all(self.now.wall, entries);
        if !received.is_empty() {
            self.check_zones();
        }
        is_busy || !self.state.moves.is_empty()
    }

    fn check_zones(&self) {
        for (id, group) in self.state.groups.iter().skip(1) {
            let leaving = self.state.moves.get(id).map(|moving| moving.from);
            let staying = group.replicas.iter().filter(|(replica, placed)| {
                Some(**replica) != leaving && !self.state.dead.contains(&placed.node)
            });
            let mut zones = 0_u32;
            for zone in staying.map(|(_, placed)| 1 << (placed.node.0 % ZONES)) {
                assert!(zones & zone == 0, "{id} has two replicas in a zone");
                zones |= zone;
            }
        }
    }

    fn settle(&mut self) -> Effort {
        let (mut effort, mut idle) = (Effort::default(), 0);
        while idle < 3 {
            idle = if self.step(&mut effort) { 0 } else { idle + 1 };
            assert!(effort.passes < 2000, "the cluster converges");
        }
        effort
    }

    /// Converges, and checks the invariants of a converged cluster.
    fn rest(&mut self, after: &str) -> Effort {
        let effort = self.settle();
        let mut partners = vec![BTreeSet::new(); self.nodes.len() + 1];
        for (id, group) in self.state.groups.iter().skip(1) {
            let nodes = || group.replicas.values().map(|placed| placed.node);
            let is_metadata = matches!(group.region, Some((Space::Meta, _)));
            assert_eq!(
                nodes().filter(|node| !self.nodes[node].is_down).count(),
                if is_metadata { 5 } else { 3 },
                "{id}"
            );
            for node in nodes() {
                partners[usize::try_from(node.0).expect("the count has a small bound")]
                    .extend(nodes().filter(|n| *n != node));
            }
        }
        let width = partners.iter().map(BTreeSet::len).max().expect("nodes");
        let live = self.nodes.values().filter(|node| !node.is_down);
        let fills: Vec<f64> = live
            .map(|node| self.used(node) as f64 / node.capacity as f64)
            .collect();
        let most = fills.iter().copied().fold(0.0, f64::max);
        let spread = 100.0 - 100.0 * fills.iter().copied().fold(most, f64::min) / most;
        let (nodes, regions) = (fills.len(), self.groups.len() - 1);
        println!(
            "{after}: {nodes} nodes, {regions} regions, {spread:.1} % apart, at most {width} partners, {effort:?}"
        );
        assert!(width <= scatter_width_max(3), "{after}: {width} partners");
        assert!(spread <= 10.0, "{after}: {spread} % apart");
        effort
    }
}

fn of(groups: &mut BTreeMap<GroupId, Group>, id: GroupId) -> &mut Group {
    groups.get_mut(&id).expect("a group")
}

/// Grows a cluster to a hundred regions per node. Returns the cost of adding the last tenth of its nodes.
fn live(nodes: u64, pace: &str) -> Effort {
    let mut cluster = Cluster::new();
    // Not the default, which would grow with the data.
    cluster.set("region_size", "1023MiB");
    cluster.set("moves_per_node", pace);
    cluster.set("dead_after", "6s");
    cluster.grow_to(ZONES);
    cluster.settle();
    for part in [10, 30, 90] {
        cluster.grow_to(nodes * part / 100);
        cluster.fill_to(nodes * part / 4);
        cluster.rest("grown");
    }
    cluster.fill_to(nodes * 95);
    cluster.rest("filled");
    // File data stops splitting at nine tenths of the limit on regions.
    assert!(
        cluster.groups.len() as u64 > (nodes * 100).min(90_000),
        "a hundred regions a node"
    );
    cluster.grow_to(nodes);
    let joined = cluster.rest("a tenth joined");
    (0..nodes / 50).for_each(|nth| cluster.kill(NodeId(3 + nth * 4 * ZONES)));
    cluster.now.mono = cluster.now.mono + cluster.state.chosen().dead_after;
    cluster.rest("a fiftieth died");
    for id in (5..nodes).step_by(47).map(NodeId) {
        let used = cluster.used(&cluster.nodes[&id]);
        cluster.nodes.get_mut(&id).expect("a node").capacity = used.max(1) * 2;
    }
    cluster.rest("others took most of some disks");
    joined
}

#[test]
fn dozens_of_nodes_stay_balanced_across_zones() {
    live(if polyfs_seeds::runs_all() { 100 } else { 50 }, "16");
}

/// Three nodes, each with a replica of every region.
fn three_nodes_with(gibs: u64) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.set("moves_per_node", "256");
    cluster.grow_to(3);
    for node in cluster.nodes.values_mut() {
        node.capacity = 100 * TIB;
    }
    cluster.settle();
    cluster.fill_to(gibs);
    cluster.settle();
    cluster
}

#[test]
fn default_regions_grow_with_the_data() {
    let mut cluster = three_nodes_with(100);
    assert!(cluster.groups.len() > 95, "{}", cluster.groups.len());
    for gibs in [300, 1000, 4000, 20_000] {
        cluster.fill_to(gibs);
        cluster.settle();
        let count = cluster.groups.len();
        assert!((192..450).contains(&count), "{count} regions of {gibs} GiB");
    }
    cluster.set("region_size", "32GiB");
    cluster.settle();
    assert!(cluster.groups.len() > 600, "{}", cluster.groups.len());
}

#[test]
fn leaderless_regions_are_available_only_while_paced_elections_progress() {
    let mut cluster = three_nodes_with(100);
    cluster.set("moves_per_node", "1");
    let (_, last) = cluster.groups.iter_mut().next_back().expect("a region");
    last.leader = ReplicaId(u64::MAX);
    cluster.controller = Controller::new(cluster.now);
    let mut counts_after = |seconds| {
        cluster.now.mono = cluster.now.mono + Duration::from_secs(seconds);
        cluster.report();
        let (now, state) = (cluster.now.mono, &cluster.state);
        let quorums = cluster.controller.quorums(now, state);
        assert!(
            quorums.iter().any(|it| it.voters.is_empty()),
            "no node may stop"
        );
        let health = cluster.controller.health(now, state);
        (health.under_replicated, health.unavailable)
    };
    assert_eq!(counts_after(1), (1, 0));
    assert_eq!(counts_after(10), (0, 1));
}

/// The acceptance test `controller-large` reads the last line of the output.
#[test]
#[ignore = "a minute or more; cargo xtask accept runs it"]
fn a_thousand_nodes_stay_balanced_across_zones() {
    let effort = live(1000, "1024");
    let (plan, all) = (effort.planning.as_millis(), effort.cpu.as_millis());
    println!(
        "planned with {plan} ms of CPU; {} replicas moved in {} looks of {all} ms together",
        effort.replicas_placed, effort.passes
    );
}
