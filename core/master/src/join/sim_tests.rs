//! Simulates bootstrap. Nodes and waypoints start at random times, restart, pause, change addresses and are
//! partitioned; messages are lost, delayed, or delivered much later.
//!
//! Invariant: as long as one waypoint keeps its state, at most one cluster serves, and so acknowledges writes. After
//! the faults end, all nodes serve the same cluster.

use core::ops::Range;
use std::format;
use std::vec;

use super::*;
use crate::waypoint as wp;

const STEP: Duration = Duration::from_millis(100);
const CALM: u64 = 900;
const END: u64 = 5000;
/// The default seeds; `POLYFS_SEEDS=a..b` overrides them.
const SEEDS: Range<u64> = 0..2000;
/// The longest pause of a machine or delay of a message, in steps. It exceeds a claim's lifetime.
const STILL_MAX: u64 = 300;
/// The mean number of steps between a machine's restarts. The larger ones allow sequences that outlast a claim.
const CRASH_RARITIES: [u64; 3] = [60, 400, 2000];
/// The mean number of a machine's inputs between its pauses.
const STILL_RARITIES: [u64; 3] = [12, 60, 300];

struct Node {
    stored: Record,
    join: Option<Join>,
    boot: u64,
    serves: Option<ClusterId>,
    up_at: u64,
    address: u64,
    /// The node is paused until this step, and its inputs wait.
    still_until: u64,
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
    draw: Draw,
    step: u64,
    nodes: Vec<Node>,
    waypoints: Vec<wp::Waypoint>,
    kept: usize,
    crash_rarity: u64,
    still_rarity: u64,
    state_files: bool,
    files: Vec<Option<ClusterId>>,
    tokens: BTreeMap<u64, (usize, u64, u64)>,
    numbers: u64,
    events: BTreeMap<(u64, u64), Event>,
    /// The step until which each waypoint is paused.
    still: Vec<u64>,
    /// Partitions between a node and a waypoint.
    cut: BTreeSet<(usize, usize)>,
    /// Partitions between two nodes.
    apart: BTreeSet<(usize, usize)>,
    clusters: BTreeSet<ClusterId>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut draw = Draw::new(seed);
        let nodes = 1 + draw.below(4);
        let waypoints = usize::try_from(1 + draw.below(3)).expect("small");
        let kept = usize::try_from(draw.below(waypoints as u64)).expect("small");
        let state_files = draw.below(3) == 0;
        let mut one_of = |rarities: [u64; 3]| {
            let drawn = usize::try_from(draw.below(3)).expect("small");
            rarities[drawn]
        };
        let (crash_rarity, still_rarity) = (one_of(CRASH_RARITIES), one_of(STILL_RARITIES));
        let nodes = (0..nodes)
            .map(|_| Node {
                stored: Record::Fresh,
                join: None,
                boot: 0,
                serves: None,
                up_at: draw.below(60),
                address: 0,
                still_until: 0,
            })
            .collect();
        let mut world = Self {
            draw,
            step: 0,
            nodes,
            waypoints: vec![],
            kept,
            crash_rarity,
            still_rarity,
            state_files,
            files: vec![None; waypoints],
            tokens: BTreeMap::new(),
            numbers: 0,
            events: BTreeMap::new(),
            still: vec![0; waypoints],
            cut: BTreeSet::new(),
            apart: BTreeSet::new(),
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
            id: WaypointId(self.draw.wide()),
            state_file: self.state_files,
            remembered: self.files[index],
        };
        wp::Waypoint::new(config, self.now())
    }

    fn start_node(&mut self, index: usize) {
        let seed = self.draw.next();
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
        free[usize::try_from(self.draw.below(2)).expect("small")]
    }

    /// The step to which an event is deferred because its machine is paused. Also starts pauses at random.
    fn is_put_off(&mut self, event: &Event) -> Option<u64> {
        let until = match event {
            Event::Ask { waypoint, .. } => &mut self.still[*waypoint],
            Event::Reply { node, .. }
            | Event::Synced { node, .. }
            | Event::Prepared { node, .. }
            | Event::Joined { node, .. } => &mut self.nodes[*node].still_until,
            Event::JoinAt { .. } => return None,
        };
        if *until <= self.step && self.step < CALM && self.draw.below(self.still_rarity) == 0 {
            *until = (self.step + 1 + self.draw.below(STILL_MAX)).min(CALM);
        }
        Some(*until).filter(|until| *until > self.step)
    }

    fn send(&mut self, event: Event) {
        let delay = if self.draw.below(20) == 0 {
            self.draw.below(30)
        } else {
            self.draw.below(3)
        };
        self.numbers += 1;
        self.events.insert((self.step + delay, self.numbers), event);
    }

    fn loses(&mut self, node: usize, waypoint: usize) -> bool {
        self.step < CALM && (self.cut.contains(&(node, waypoint)) || self.draw.below(20) == 0)
    }

    /// Sends over the faulty network. Some of the lost messages arrive much later instead.
    fn send_across(&mut self, node: usize, waypoint: usize, event: Event) {
        if !self.loses(node, waypoint) {
            self.send(event);
        } else if self.draw.below(4) == 0 {
            self.numbers += 1;
            let at = self.step + self.draw.below(STILL_MAX);
            self.events.insert((at, self.numbers), event);
        }
    }

    fn faults(&mut self) {
        let (nodes, waypoints) = (self.nodes.len(), self.waypoints.len());
        if self.draw.below(150) == 0 {
            self.cut.clear();
            self.apart.clear();
            for one in 0..nodes {
                for other in 0..nodes {
                    if self.draw.below(4) == 0 {
                        self.apart.insert((one, other));
                    }
                }
            }
            for node in 0..nodes {
                for waypoint in 0..waypoints {
                    if self.draw.below(3) == 0 {
                        self.cut.insert((node, waypoint));
                    }
                }
            }
        }
        for index in 0..nodes {
            if self.nodes[index].join.is_some() && self.draw.below(self.crash_rarity) == 0 {
                let up_at = self.step + self.draw.below(100);
                let node = &mut self.nodes[index];
                (node.join, node.serves, node.up_at) = (None, None, up_at);
            }
        }
        for index in 0..waypoints {
            if (index != self.kept || self.state_files) && self.draw.below(self.crash_rarity) == 0 {
                self.waypoints[index] = self.start_waypoint(index);
            }
        }
    }

    fn step(&mut self) {
        self.step += 1;
        if self.step < CALM {
            self.faults();
        }
        while let Some(entry) = self.events.first_entry() {
            if entry.key().0 > self.step {
                break;
            }
            let event = entry.remove();
            match self.is_put_off(&event) {
                Some(until) => {
                    self.numbers += 1;
                    self.events.insert((until, self.numbers), event);
                }
                None => self.happens(event),
            }
        }
        for index in 0..self.nodes.len() {
            if self.nodes[index].join.is_none() && self.nodes[index].up_at <= self.step {
                self.start_node(index);
            }
            if self.nodes[index].still_until <= self.step {
                self.input(index, None, Input::Tick);
            }
        }
        if self.step >= CALM && self.step.is_multiple_of(100) {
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
                    self.tell_waypoint(index, 0, Request::Forget(cluster));
                }
            }
        }
    }

    fn tell_waypoint(&mut self, index: usize, token: u64, body: Request) {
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

    fn happens(&mut self, event: Event) {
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
                self.tell_waypoint(waypoint, self.numbers, request);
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
                    let is_still = self.nodes[*other].still_until > self.step;
                    let is_apart = self.apart.contains(&(node, *other));
                    self.step >= CALM || !(is_still || is_apart)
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
                    let question = Event::Ask {
                        waypoint,
                        node,
                        boot,
                        ask,
                        request,
                    };
                    self.send_across(node, waypoint, question);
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

    fn is_one(&self) -> bool {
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
        if world.step > CALM && world.is_one() {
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
                n.join.as_ref().and_then(|j| j.told.clone())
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
    let failed: Vec<u64> = polyfs_seeds::wanted(SEEDS)
        .filter(|seed| {
            let run = run(*seed);
            run.inspect_err(|broken| std::eprintln!("seed {seed} failed: {broken}"))
                .is_err()
        })
        .collect();
    assert!(failed.is_empty(), "seeds {failed:?} failed");
}
