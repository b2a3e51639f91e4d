//! Simulates bootstrap. Nodes and waypoints start at random times, restart, pause, change addresses and are
//! partitioned; messages are lost, delayed, or delivered much later.
//!
//! Invariant: as long as one waypoint keeps its state, at most one cluster serves, and so acknowledges writes. After
//! the faults end, all nodes serve the same cluster.

use core::ops::Range;
use std::collections::BTreeSet;
use std::format;
use std::vec;

use polyfs_seeds::Sweep;

use super::*;
use crate::waypoint as wp;

const STEP: Duration = Duration::from_millis(100);
const FAULTS_END: u64 = 900;
const END: u64 = 5000;
/// The seeds of a nightly run.
const SEEDS: Range<u64> = 0..2000;
/// The longest pause of a machine or delay of a message, in steps. It exceeds a claim's lifetime.
const PAUSE_MAX: u64 = 300;
/// The mean number of steps between a machine's restarts. The larger ones allow sequences that outlast a claim.
const CRASH_INTERVALS: [u64; 3] = [60, 400, 2000];
/// The mean number of a machine's inputs between its pauses.
const PAUSE_INTERVALS: [u64; 3] = [12, 60, 300];

struct Node {
    stored: Record,
    join: Option<Join>,
    boot: u64,
    serves: Option<ClusterId>,
    up_at: u64,
    address: u64,
    /// The node is paused until this step, and its inputs wait.
    paused_until: u64,
}

enum Event {
    Ask {
        waypoint: usize,
        node: usize,
        boot: u64,
        ask: u64,
        request: Request,
    },
    Reply {
        node: usize,
        boot: u64,
        ask: u64,
        reply: Reply,
    },
    Synced {
        node: usize,
        boot: u64,
        op: u64,
        record: Record,
    },
    Prepared {
        node: usize,
        boot: u64,
        cluster: ClusterId,
    },
    JoinAt {
        node: usize,
        boot: u64,
        address: String,
        cluster: ClusterId,
    },
    Joined {
        node: usize,
        boot: u64,
        answer: JoinAnswer,
    },
}

struct World {
    rng: Rng,
    step: u64,
    nodes: Vec<Node>,
    waypoints: Vec<wp::Waypoint>,
    kept: usize,
    crash_interval: u64,
    pause_interval: u64,
    state_files: bool,
    files: Vec<Option<ClusterId>>,
    tokens: SortedMap<u64, (usize, u64, u64)>,
    numbers: u64,
    events: SortedMap<(u64, u64), Event>,
    /// The step until which each waypoint is paused.
    waypoints_paused_until: Vec<u64>,
    /// Partitions between a node and a waypoint.
    waypoint_partitions: BTreeSet<(usize, usize)>,
    /// Partitions between two nodes.
    node_partitions: BTreeSet<(usize, usize)>,
    clusters: BTreeSet<ClusterId>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = 1 + rng.below(4);
        let waypoints = usize::try_from(1 + rng.below(3)).expect("small");
        let kept = usize::try_from(rng.below(waypoints as u64)).expect("small");
        let state_files = rng.below(3) == 0;
        let mut one_of = |intervals: [u64; 3]| {
            let drawn = usize::try_from(rng.below(3)).expect("small");
            intervals[drawn]
        };
        let (crash_interval, pause_interval) = (one_of(CRASH_INTERVALS), one_of(PAUSE_INTERVALS));
        let nodes = (0..nodes)
            .map(|_| Node {
                stored: Record::Fresh,
                join: None,
                boot: 0,
                serves: None,
                up_at: rng.below(60),
                address: 0,
                paused_until: 0,
            })
            .collect();
        let mut world = Self {
            rng,
            step: 0,
            nodes,
            waypoints: vec![],
            kept,
            crash_interval,
            pause_interval,
            state_files,
            files: vec![None; waypoints],
            tokens: SortedMap::new(),
            numbers: 0,
            events: SortedMap::new(),
            waypoints_paused_until: vec![0; waypoints],
            waypoint_partitions: BTreeSet::new(),
            node_partitions: BTreeSet::new(),
            clusters: BTreeSet::new(),
        };
        for i in 0..waypoints {
            let waypoint = world.start_waypoint(i);
            world.waypoints.push(waypoint);
        }
        world
    }

    fn now(&self) -> Now {
        let mono = Instant(0) + STEP * u32::try_from(self.step).expect("short");
        Now {
            mono,
            ..Now::default()
        }
    }

    fn start_waypoint(&mut self, index: usize) -> wp::Waypoint {
        let config = wp::Config {
            id: WaypointId(self.rng.wide()),
            state_file: self.state_files,
            remembered: self.files[index],
        };
        wp::Waypoint::new(config, self.now())
    }

    fn start_node(&mut self, index: usize) {
        let seed = self.rng.next();
        let now = self.now();
        let address = self.free_address();
        let node = &mut self.nodes[index];
        node.boot += 1;
        node.address = address;
        let config = Config {
            waypoints: (0..self.waypoints.len()).map(|i| format!("w{i}")).collect(),
            address: format!("{address}"),
            store: StoreId(index as u128 + 1),
            boot: BootNumber(node.boot),
            expect: 1,
            join_only: false,
            record: node.stored.clone(),
        };
        node.join = Some(Join::new(config, seed, now));
    }

    /// An address that no node has now. Another node may have had it a moment ago.
    fn free_address(&mut self) -> u64 {
        let taken: BTreeSet<u64> = self.nodes.iter().map(|node| node.address).collect();
        let free: Vec<u64> = (1..).filter(|a| !taken.contains(a)).take(2).collect();
        free[usize::try_from(self.rng.below(2)).expect("small")]
    }

    /// The step to which an event is deferred because its machine is paused. Also starts pauses at random.
    fn deferred_until(&mut self, event: &Event) -> Option<u64> {
        let until = match event {
            Event::Ask { waypoint, .. } => &mut self.waypoints_paused_until[*waypoint],
            Event::Reply { node, .. }
            | Event::Synced { node, .. }
            | Event::Prepared { node, .. }
            | Event::Joined { node, .. } => &mut self.nodes[*node].paused_until,
            Event::JoinAt { .. } => return None,
        };
        if *until <= self.step && self.step < FAULTS_END && self.rng.below(self.pause_interval) == 0
        {
            *until = (self.step + 1 + self.rng.below(PAUSE_MAX)).min(FAULTS_END);
        }
        Some(*until).filter(|until| *until > self.step)
    }

    fn send(&mut self, event: Event) {
        let delay = if self.rng.below(20) == 0 {
            self.rng.below(30)
        } else {
            self.rng.below(3)
        };
        self.numbers += 1;
        self.events.insert((self.step + delay, self.numbers), event);
    }

    fn loses(&mut self, node: usize, waypoint: usize) -> bool {
        self.step < FAULTS_END
            && (self.waypoint_partitions.contains(&(node, waypoint)) || self.rng.below(20) == 0)
    }

    /// Sends over the faulty network. Some of the lost messages arrive much later instead.
    fn send_across(&mut self, node: usize, waypoint: usize, event: Event) {
        if !self.loses(node, waypoint) {
            self.send(event);
        } else if self.rng.below(4) == 0 {
            self.numbers += 1;
            let at = self.step + self.rng.below(PAUSE_MAX);
            self.events.insert((at, self.numbers), event);
        }
    }

    fn faults(&mut self) {
        let (nodes, waypoints) = (self.nodes.len(), self.waypoints.len());
        if self.rng.below(150) == 0 {
            self.waypoint_partitions.clear();
            self.node_partitions.clear();
            for one in 0..nodes {
                for other in 0..nodes {
                    if self.rng.below(4) == 0 {
                        self.node_partitions.insert((one, other));
                    }
                }
            }
            for node in 0..nodes {
                for waypoint in 0..waypoints {
                    if self.rng.below(3) == 0 {
                        self.waypoint_partitions.insert((node, waypoint));
                    }
                }
            }
        }
        for index in 0..nodes {
            if self.nodes[index].join.is_some() && self.rng.below(self.crash_interval) == 0 {
                let up_at = self.step + self.rng.below(100);
                let node = &mut self.nodes[index];
                (node.join, node.serves, node.up_at) = (None, None, up_at);
            }
        }
        for index in 0..waypoints {
            if (index != self.kept || self.state_files) && self.rng.below(self.crash_interval) == 0
            {
                self.waypoints[index] = self.start_waypoint(index);
            }
        }
    }

    fn step(&mut self) {
        self.step += 1;
        if self.step < FAULTS_END {
            self.faults();
        }
        while let Some(entry) = self.events.first_entry() {
            if entry.key().0 > self.step {
                break;
            }
            let event = entry.remove();
            match self.deferred_until(&event) {
                Some(until) => {
                    self.numbers += 1;
                    self.events.insert((until, self.numbers), event);
                }
                None => self.deliver(event),
            }
        }
        for index in 0..self.nodes.len() {
            if self.nodes[index].join.is_none() && self.nodes[index].up_at <= self.step {
                self.start_node(index);
            }
            if self.nodes[index].paused_until <= self.step {
                self.input(index, None, Input::Tick);
            }
        }
        if self.step >= FAULTS_END && self.step.is_multiple_of(100) {
            self.operator_forgets();
        }
    }

    /// A bootstrap that was abandoned while a waypoint was unreachable leaves `Lost` behind. The operator clears it.
    fn operator_forgets(&mut self) {
        for index in 0..self.waypoints.len() {
            let lost: Vec<ClusterId> = self.waypoints[index].lost().collect();
            for cluster in lost {
                let is_founding = self.nodes.iter().any(
                    |n| matches!(&n.stored, Record::Founding(claim) if claim.cluster == cluster),
                );
                if !self.clusters.contains(&cluster) && !is_founding {
                    self.send_to_waypoint(index, 0, Request::Forget(cluster));
                }
            }
        }
    }

    fn send_to_waypoint(&mut self, index: usize, token: u64, body: Request) {
        let now = self.now();
        let input = wp::Input::Request { from: token, body };
        self.waypoints[index].handle_input(now, input);
        while let Some(output) = self.waypoints[index].poll_output() {
            match output {
                wp::Output::Remember(cluster) => {
                    self.files[index] = cluster;
                    self.waypoints[index].handle_input(now, wp::Input::Remembered);
                }
                wp::Output::Reply { to, reply } => {
                    if let Some((node, boot, ask)) = self.tokens.remove(&to) {
                        let reply = Event::Reply {
                            node,
                            boot,
                            ask,
                            reply,
                        };
                        self.send_across(node, index, reply);
                    }
                }
            }
        }
    }

    fn deliver(&mut self, event: Event) {
        match event {
            Event::Ask {
                waypoint,
                node,
                boot,
                ask,
                request,
            } => {
                self.numbers += 1;
                self.tokens.insert(self.numbers, (node, boot, ask));
                self.send_to_waypoint(waypoint, self.numbers, request);
            }
            Event::Reply {
                node,
                boot,
                ask,
                reply,
            } => {
                self.input(
                    node,
                    Some(boot),
                    Input::Answered {
                        ask,
                        reply: Some(reply),
                    },
                );
            }
            Event::Synced {
                node,
                boot,
                op,
                record,
            } => {
                if self.nodes[node].boot == boot && self.nodes[node].join.is_some() {
                    self.nodes[node].stored = record;
                    self.input(node, Some(boot), Input::Persisted { op });
                }
            }
            Event::Prepared {
                node,
                boot,
                cluster,
            } => {
                self.input(node, Some(boot), Input::Prepared(cluster));
            }
            Event::JoinAt {
                node,
                boot,
                address,
                cluster,
            } => {
                let address: u64 = address.parse().expect("ours");
                let other = self.nodes.iter().position(|n| n.address == address);
                let reached = other.filter(|other| {
                    let is_paused = self.nodes[*other].paused_until > self.step;
                    let is_partitioned = self.node_partitions.contains(&(node, *other));
                    self.step >= FAULTS_END || !(is_paused || is_partitioned)
                });
                let answer = if reached.is_some_and(|o| self.nodes[o].serves == Some(cluster)) {
                    JoinAnswer::Accepted {
                        cluster,
                        node: NodeId(node as u64 + 10),
                    }
                } else {
                    JoinAnswer::Failed
                };
                self.send(Event::Joined { node, boot, answer });
            }
            Event::Joined { node, boot, answer } => {
                self.input(node, Some(boot), Input::Joined(answer));
            }
        }
    }

    fn input(&mut self, node: usize, boot: Option<u64>, input: Input) {
        let now = self.now();
        let current = self.nodes[node].boot;
        if boot.is_some_and(|boot| boot != current) {
            return;
        }
        let Some(join) = &mut self.nodes[node].join else {
            return;
        };
        join.handle_input(now, input);
        let outputs: Vec<Output> = core::iter::from_fn(|| join.poll_output()).collect();
        let boot = current;
        for output in outputs {
            match output {
                Output::Ask {
                    waypoint,
                    ask,
                    request,
                } => {
                    let event = Event::Ask {
                        waypoint,
                        node,
                        boot,
                        ask,
                        request,
                    };
                    self.send_across(node, waypoint, event);
                }
                Output::Persist { op, record } => {
                    self.send(Event::Synced {
                        node,
                        boot,
                        op,
                        record,
                    });
                }
                Output::Prepare(cluster) => self.send(Event::Prepared {
                    node,
                    boot,
                    cluster,
                }),
                Output::JoinVia { address, cluster } => {
                    self.send(Event::JoinAt {
                        node,
                        boot,
                        address,
                        cluster,
                    });
                }
                Output::Serve {
                    cluster,
                    founded,
                    node: id,
                    ..
                } => {
                    if founded || id == FOUNDER {
                        self.clusters.insert(cluster);
                        self.input(node, Some(boot), Input::Master(Some(boot)));
                    }
                    self.nodes[node].serves = Some(cluster);
                }
                Output::Peers(_) | Output::OtherCluster(..) | Output::Waiting(_) => {}
            }
        }
    }

    fn has_converged(&self) -> bool {
        let serves: BTreeSet<_> = self.nodes.iter().map(|node| node.serves).collect();
        serves.len() == 1 && !serves.contains(&None)
    }
}

/// Runs one seed. An error names the violated invariant.
fn run(seed: u64) -> Result<(), String> {
    let mut world = World::new(seed);
    while world.step < END {
        world.step();
        if world.clusters.len() > 1 {
            return Err(format!("two clusters at step {}", world.step));
        }
        if world.step > FAULTS_END && world.has_converged() {
            return Ok(());
        }
    }
    let states: Vec<String> = world
        .nodes
        .iter()
        .map(|n| {
            format!(
                "{:?} {:?}",
                n.stored,
                n.join.as_ref().and_then(|j| j.last_waiting.clone())
            )
        })
        .collect();
    Err(format!(
        "no single cluster in the end: {}",
        states.join("; ")
    ))
}

#[test]
fn one_cluster_at_most_and_one_in_the_end() {
    Sweep::new(SEEDS, 100).run(|seed| run(seed).unwrap());
}
