//! Adds data to the model cluster: regions grow and split, replicas move, settings change, and the outputs of former masters
//! arrive much later.
//!
//! Further invariants: a move's source stays until its destination has caught up, moves never increase the number of staying
//! replicas, and a new replica gets its own zone if there are enough. In the end the master knows every region, none is too
//! large, and bytes and leaders are balanced.

use std::collections::BTreeSet;
use std::format;
use std::string::{String, ToString};
use std::vec;

use polyfs_schema::condition::{Condition, Fitness};
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::place::Place;
use polyfs_schema::pool::Replicas;
use polyfs_seeds::Sweep;

use super::super::*;
use super::domains::check_separation;
use super::world::{END, FAULTS_END, Group, STEP, World};
use super::{join, stable};
use crate::entry::{Reply, Why};
use crate::events::Topic;

pub(super) const REGION_SIZE: u64 = 1 << 20;
/// The default capacity of a node.
const CAPACITY: u64 = 1 << 30;
/// The steps that each further replica to copy adds to convergence, with several nodes copying in parallel.
const STEPS_PER_TURN: u64 = 10;
/// This many seeds cover every expected situation.
const SEEDS: u64 = 40;

/// The data of a group.
#[derive(Clone)]
pub(super) struct Content {
    region: Option<(Space, Places)>,
    epoch: Epoch,
    pub(super) bytes: u64,
    load: u32,
    pub(super) last_split: Option<Split>,
}

impl Content {
    pub(super) const fn new(region: Option<(Space, Places)>, epoch: Epoch) -> Self {
        Self {
            region,
            epoch,
            bytes: 0,
            load: 0,
            last_split: None,
        }
    }

    pub(super) fn weight(&self) -> Option<Weight> {
        self.region.map(|(_, places)| Weight {
            epoch: self.epoch,
            bytes: self.bytes,
            is_divisible: places.end - places.start > 64,
            load: self.load,
        })
    }

    /// Splits it evenly, and returns the data of each child.
    pub(super) fn cut(&mut self, births: Vec<Birth>) -> Vec<(Birth, Self)> {
        let (space, places) = self.region.expect("only regions are split");
        let pieces = u32::try_from(births.len() + 1).expect("the count has a small bound");
        let step = (places.end - places.start) / pieces;
        let starts = (1..).map(|piece| Place(places.start + piece * step));
        let (epoch, cuts) = (self.epoch, starts.zip(births).collect());
        let split = Split { epoch, cuts };
        let (kept, children) = split.pieces(places).expect("the cuts are inside");
        let piece = |places| Self {
            bytes: self.bytes / u64::from(pieces),
            load: self.load / pieces,
            ..Self::new(Some((space, places)), split.next_epoch())
        };
        let children = children
            .into_iter()
            .map(|(at, birth)| (birth.clone(), piece(at)));
        let children = children.collect();
        *self = piece(kept);
        self.last_split = Some(split);
        children
    }
}

/// The state of disks, splits and moves.
#[derive(Default)]
pub(super) struct Elastic {
    has_faults: bool,
    /// No leader is replaced without a reason.
    pub(super) is_steady: bool,
    /// Child replicas that their nodes have not created yet.
    pub(super) missing_children: BTreeSet<ReplicaId>,
    pub(super) capacities: BTreeMap<NodeId, u64>,
    pub(super) stalled: BTreeSet<NodeId>,
    /// The nodes that report their stuck replicas as blocked, each with the most data that it could hold.
    pub(super) data_limits: BTreeMap<NodeId, u64>,
    /// Nodes that the master reaches, but no leader does.
    pub(super) unreached: BTreeSet<NodeId>,
    /// Replicas without free space for their next entry.
    pub(super) stuck: BTreeSet<ReplicaId>,
    /// The verdicts of the nodes' failure detectors.
    pub(super) fitness: BTreeMap<NodeId, Fitness>,
    /// The bytes per second of the nodes that report a slow uplink.
    pub(super) uplinks: BTreeMap<NodeId, u64>,
    pub(super) versions: BTreeMap<NodeId, String>,
    /// The expected situations that have occurred.
    seen: BTreeSet<&'static str>,
    /// Moves that have begun.
    pub(super) moves: usize,
}

impl World {
    pub(super) fn set(&mut self, name: &str, value: impl ToString) {
        let (name, value) = (name.to_string(), value.to_string());
        self.state.apply(Entry::Set { name, value });
    }

    pub(super) fn content(&mut self, group: u64) -> &mut Content {
        &mut self.groups.get_mut(&GroupId(group)).expect("there").content
    }

    pub(super) fn vitals(&self, node: NodeId) -> Vitals {
        let here = self.created.values().filter(|(_, at)| *at == node);
        Vitals {
            used_bytes: here
                .map(|(group, _)| self.groups[group].content.bytes)
                .sum(),
            capacity_bytes: *self.elastic.capacities.get(&node).unwrap_or(&CAPACITY),
            version: self
                .elastic
                .versions
                .get(&node)
                .cloned()
                .unwrap_or_default(),
            log_stalled: self.elastic.stalled.contains(&node),
            ..Vitals::default()
        }
    }

    /// Regions that each usable node leads.
    pub(super) fn leads(&self) -> Vec<usize> {
        let regions = self.groups.values().skip(1);
        let leaders = regions.filter_map(|group| self.created.get(&group.leader?));
        let leads = |node| leaders.clone().filter(|(_, at)| *at == node).count();
        self.usable().into_iter().map(leads).collect()
    }

    pub(super) fn elastic_faults(&mut self) {
        if !self.elastic.has_faults {
            return;
        }
        let pick = usize::try_from(self.rng.below(self.groups.len() as u64))
            .expect("the count has a small bound");
        let group = self.groups.keys().nth(pick).expect("below the length").0;
        let node = NodeId(1 + self.rng.below(self.state.nodes.len() as u64));
        let is_data = matches!(self.content(group).region, Some((Space::Data, _)));
        match self.rng.below(400) {
            0..=19 if self.groups.len() < 24 => {
                let most = if is_data {
                    3 * REGION_SIZE
                } else {
                    REGION_SIZE / 16
                };
                self.content(group).bytes += self.rng.below(most) * group.min(1);
            }
            20 => self.content(group).load = 25_000,
            21 => self.content(group).bytes /= 4,
            22 => {
                let name = ["replicas", "master_replicas"][pick % 2];
                let value = 3 + 2 * self.rng.below(2);
                self.set(name, value);
            }
            23 => self.set("moves_per_node", 1 + pick % 4),
            24 => drop(self.elastic.stalled.insert(node)),
            25..=29 => self.elastic.stalled.clear(),
            30..=35 => self.controller = Controller::new(self.now()),
            36..=38 => {
                let full = self.vitals(node).used_bytes;
                self.elastic.capacities.insert(node, full);
            }
            39..=48 => self.elastic.capacities.clear(),
            _ => {}
        }
    }

    /// The extra delay of an output in steps. The master may fail over meanwhile.
    pub(super) fn extra_delay(&mut self) -> u64 {
        match self.elastic.has_faults && self.rng.below(10) == 0 {
            true => self.rng.below(40),
            false => 0,
        }
    }

    /// The nodes of the replicas that are not being moved away.
    pub(super) fn staying(&self, group: GroupId) -> Vec<NodeId> {
        let leaving = self.state.moves.get(&group).map(|moving| moving.from);
        let placed = self.state.groups[&group].replicas.iter();
        let placed = placed.filter(|(replica, _)| Some(**replica) != leaving);
        placed.map(|(_, placed)| placed.node).collect()
    }

    pub(super) fn zone(&self, node: NodeId) -> String {
        match self.state.nodes.get(&node) {
            Some(known) if known.zone.is_empty() => crate::domains::host_of(&known.address).into(),
            Some(known) => known.zone.clone(),
            None => node.to_string(),
        }
    }

    /// Checks an output against what the master knew when it decided.
    pub(super) fn check_decision(&mut self, output: &Output) {
        let Output::Propose(Entry::Add {
            group,
            node,
            instead_of,
            ..
        }) = output
        else {
            return;
        };
        if !self.state.has_tag(*node, self.disks(*group)) {
            self.broken = Some(format!("{group} is placed on {node}, which lacks its tag"));
        }
        let now = self.now().mono;
        let with = |liveness: &[Liveness]| -> Vec<NodeId> {
            let nodes = self.state.nodes.iter().filter(|(_, node)| !node.draining);
            let ids = nodes.map(|(id, _)| *id);
            ids.filter(|id| liveness.contains(&self.controller.liveness(now, *id)))
                .collect()
        };
        let alive = with(&[Liveness::Alive]).into_iter();
        let alive = alive.filter(|node| self.state.has_tag(*node, self.disks(*group)));
        let zones: BTreeSet<String> = alive.map(|node| self.zone(node)).collect();
        let usable = with(&[Liveness::Alive, Liveness::Silent]);
        let leaving = instead_of.map(|from| self.state.groups[group].replicas[&from].node);
        let mut others = self.staying(*group);
        others.retain(|other| usable.contains(other) && Some(*other) != leaving);
        let is_crowded = others
            .iter()
            .any(|other| self.zone(*other) == self.zone(*node));
        let mut goal = self.state.chosen().replicas.max(self.goal(*group));
        // The master still counts a machine that has just failed.
        if self.is_raised(*group, &usable.iter().copied().collect()) {
            goal = goal.max(self.separable(5));
        }
        let has_copies = (self.policies(*group).iter()).any(|it| it.replicas == Replicas::All);
        if *group != GroupId::MASTER && zones.len() >= goal && is_crowded && !has_copies {
            self.broken = Some(format!(
                "{group} is given a second replica in the zone of {node}"
            ));
        }
    }

    pub(super) fn commit(&mut self, entry: Entry) {
        let (moves, at) = (self.state.moves.clone(), self.now().wall);
        let stayed = match entry {
            Entry::Add {
                group,
                instead_of: Some(_),
                ..
            } => self.staying(group).len(),
            _ => usize::MAX,
        };
        let reply = self.state.apply_all(at, vec![entry.clone()]);
        match (entry, reply) {
            (
                Entry::Add {
                    group,
                    why,
                    instead_of,
                    ..
                },
                Reply::Placed(_),
            ) => {
                self.elastic.seen.insert(why.in_words());
                self.elastic.moves += usize::from(instead_of.is_some());
                if self.staying(group).len() > stayed {
                    self.broken = Some(format!("{group}: two moves are mixed"));
                }
            }
            (Entry::Unplace { group, replica, .. }, Reply::Done) => {
                let is_healthy = self.up(replica) && !self.suspect.contains(&replica);
                let moving = moves.get(&group).filter(|moving| moving.from == replica);
                let voters = self.voters(group);
                let is_awaited = moving.is_some_and(|moving| !voters.contains(&moving.to));
                if is_healthy && is_awaited && voters.contains(&replica) {
                    self.broken = Some(format!(
                        "{group}: {replica} went before its successor had caught up"
                    ));
                }
            }
            (Entry::CallOff { .. }, Reply::Done) => drop(self.elastic.seen.insert("called off")),
            _ => {}
        }
    }

    /// Splits like a real leader: only if the children's replicas match its members, and possibly into fewer parts.
    pub(super) fn split(&mut self, id: GroupId, epoch: Epoch, mut births: Vec<Birth>) {
        let parent = self.groups.get_mut(&id).expect("there");
        let parent_replicas = births[0].seats.iter().map(|seat| &seat.old);
        if parent.content.epoch != epoch || !parent_replicas.eq(parent.members.keys()) {
            return;
        }
        if self.state.groups[&id].epoch != epoch {
            self.broken = Some(format!(
                "{id} splits again before the master knows of the last time"
            ));
        }
        births.truncate(
            1 + usize::try_from(self.rng.below(16)).expect("the count has a small bound"),
        );
        let (members, leader) = (parent.members.clone(), parent.leader);
        for (birth, content) in parent.content.cut(births) {
            for seat in &birth.seats {
                if self.up(seat.old) && self.rng.below(6) > 0 {
                    self.created.insert(seat.new, (birth.group, seat.node));
                } else {
                    self.elastic.missing_children.insert(seat.new);
                }
            }
            let seats = birth.seats.iter();
            let child = Group {
                members: seats
                    .clone()
                    .map(|seat| (seat.new, (members[&seat.old].0, 0)))
                    .collect(),
                leader: seats
                    .clone()
                    .find(|seat| Some(seat.old) == leader)
                    .map(|seat| seat.new),
                term: 1,
                last_log: 1000,
                content,
            };
            self.groups.insert(birth.group, child);
        }
    }

    pub(super) fn create_missing_children(
        &mut self,
        node: NodeId,
        group: GroupId,
        replica: ReplicaId,
    ) {
        if !self.created.contains_key(&replica) && self.elastic.missing_children.remove(&replica) {
            self.created.insert(replica, (group, node));
            let is_led = self.groups[&group].leader.is_some();
            self.elastic.seen.insert(if is_led {
                "unborn"
            } else {
                "unborn, and needed"
            });
        }
    }

    /// Whether nothing is left to do.
    pub(super) fn at_rest(&self) -> Result<(), String> {
        self.at_goal()?;
        let (usable, settings) = (self.usable(), self.state.chosen());
        let zones: BTreeSet<String> = usable.iter().map(|node| self.zone(*node)).collect();
        for (id, Group { content, .. }) in self.groups.iter().skip(1) {
            let known = &self.state.groups[id];
            let nodes = self.staying(*id);
            let apart: BTreeSet<String> = nodes.iter().map(|node| self.zone(*node)).collect();
            let limit = match content.region {
                Some((Space::Meta, _)) => settings.region_size / 32,
                _ => settings.region_size,
            };
            let is_divisible = content.weight().is_some_and(|weight| weight.is_divisible);
            if (known.region, known.epoch) != (content.region, content.epoch) {
                return Err(format!("a split of {id} is not known"));
            } else if self.awaits_replacement(*id, &usable) {
                // It is neither split nor moved before it is repaired.
                continue;
            } else if is_divisible && content.bytes > limit
                || u64::from(content.load) > settings.split_load
            {
                return Err(format!("{id} is not split"));
            } else if nodes.len() > 2 && apart.len() < nodes.len().min(zones.len()) {
                return Err(format!("{id} is in {apart:?} of {zones:?}"));
            }
        }
        check_separation(self)?;
        match self.state.moves.is_empty() {
            true => Ok(()),
            false => Err(format!("moves: {:?}", self.state.moves)),
        }
    }

    /// Runs until nothing has changed for a while.
    pub(super) fn settle(&mut self) -> Result<(), String> {
        self.settle_within(END - FAULTS_END)
    }

    fn settle_within(&mut self, steps: u64) -> Result<(), String> {
        let mut rested = 0;
        for _ in 0..steps {
            self.step();
            if let Some(broken) = self.broken.take() {
                return Err(format!("step {}: {broken}", self.step));
            }
            rested = if self.at_rest().is_ok() {
                rested + 1
            } else {
                0
            };
            if rested == 30 {
                return Ok(());
            }
        }
        Err(format!("no convergence: {:?}", self.at_rest()))
    }

    /// By how much the emptiest usable node is below the fullest, in percent.
    pub(super) fn unevenness(&self) -> u64 {
        let vitals = self.usable().into_iter().map(|node| self.vitals(node));
        let fills: Vec<u64> = vitals
            .map(|v| (v.used_bytes << 24) / v.capacity_bytes)
            .collect();
        let (least, most) = (fills.iter().min(), fills.iter().max());
        100 - least.expect("a node") * 100 / most.expect("a node")
    }
}

fn run(seed: u64) -> Result<BTreeSet<&'static str>, String> {
    let mut world = World::new(seed);
    world.elastic.has_faults = true;
    world.set("region_size", REGION_SIZE);
    world.set(
        "dead_after",
        ["1m", "5m"][usize::from(seed.is_multiple_of(2))],
    );
    world.step = FAULTS_END - 1500;
    while world.step < FAULTS_END {
        world.step();
        if let Some(broken) = world.broken {
            return Err(format!("step {}: {broken}", world.step));
        }
    }
    world.elastic.capacities.clear();
    world.elastic.stalled.clear();
    // Every replica may be suspect by now, and is replaced at the pace that is set.
    let turns = world.created.len() / world.state.chosen().moves_per_node;
    world.settle_within(END - FAULTS_END + STEPS_PER_TURN * turns as u64)?;
    Ok(world.elastic.seen)
}

#[test]
fn regions_split_and_move_safely() {
    let whys = [Why::Repair, Why::Drain, Why::Zone, Why::Full, Why::Balance].map(Why::in_words);
    let marks = [&whys[..], &["called off", "unborn", "unborn, and needed"]].concat();
    let mut seen = BTreeSet::new();
    Sweep::new(0..SEEDS, 2).cover(
        &mut seen,
        |seed, seen| run(seed).map(|more| seen.extend(more)),
        |seen| Vec::from_iter(marks.iter().filter(|it| !seen.contains(*it))),
    );
    for mark in marks {
        // `cargo xtask sim` sums these marks and checks the totals.
        std::println!("\nmark {} {mark}", u8::from(seen.contains(mark)));
    }
}

/// Seeds 513 and 783: a child replica that was never created is removed and added again empty, and its creation is then
/// repeated. Seed 160: 85 groups of five, nearly all suspect, with one move at a time.
#[test]
fn seeds_with_rare_but_valid_histories_pass() {
    for seed in [160, 513, 783] {
        assert_eq!(run(seed).map(drop), Ok(()), "seed {seed}");
    }
}

/// A cluster without faults whose two data regions have together grown to `size` times the limit, and were split.
pub(super) fn filled(seed: u64, nodes: u64, size: u64) -> World {
    let mut world = stable(seed, nodes);
    world.elastic.is_steady = true;
    world.set("region_size", REGION_SIZE);
    (3..=4).for_each(|group| world.content(group).bytes = size * REGION_SIZE / 2);
    assert_eq!(world.settle(), Ok(()));
    world
}

#[test]
fn new_nodes_take_their_share_of_bytes_and_leaders_and_then_nothing_moves() {
    for seed in 0..6 {
        let mut world = filled(seed, 3, 3 + seed);
        (4..=6).for_each(|node| join(&mut world, node));
        assert_eq!(world.settle(), Ok(()));
        assert!(
            world.unevenness() <= 10,
            "seed {seed}: {} %",
            world.unevenness()
        );
        let leads = world.leads();
        let spread = leads
            .iter()
            .max()
            .zip(leads.iter().min())
            .map(|(most, least)| most - least);
        assert!(spread <= Some(2), "seed {seed}: {leads:?}");
        let moves = world.elastic.moves;
        world.controller = Controller::new(world.now());
        (0..100).for_each(|_| world.step());
        assert_eq!(world.elastic.moves, moves, "seed {seed}");
        let reported = |topic| {
            world
                .state
                .events
                .values()
                .any(|event| event.topic == topic)
        };
        assert!(reported(Topic::Split) && reported(Topic::Move) && reported(Topic::Leader));
    }
}

#[test]
fn a_nearly_empty_cluster_moves_nothing() {
    let mut world = stable(1, 3);
    world.elastic.is_steady = true;
    world.content(3).bytes = 30 << 20;
    world.content(4).bytes = 30 << 20;
    let leads = world.leads();
    (4..=6).for_each(|node| join(&mut world, node));
    assert_eq!(world.settle(), Ok(()));
    assert_eq!((world.elastic.moves, world.groups.len()), (0, 5));
    assert_eq!(world.leads()[..3], leads);
}

#[test]
fn leaders_leave_a_node_whose_disk_is_stalled() {
    let mut world = filled(2, 3, 8);
    assert!(world.leads()[1] > 0);
    world.elastic.stalled.insert(NodeId(2));
    (0..30).for_each(|_| world.step());
    assert_eq!(world.leads()[1], 0);
}

#[test]
fn a_leader_that_cannot_reach_one_target_is_given_the_other() {
    for unreached in [1, 3] {
        let mut world = filled(2, 3, 8);
        (0..200).for_each(|_| world.step());
        assert!(world.leads()[1] > 0);
        world.elastic.stalled.insert(NodeId(2));
        world.elastic.unreached.insert(NodeId(unreached));
        (0..60).for_each(|_| world.step());
        assert_eq!(world.leads()[1], 0, "node {unreached} is not reached");
    }
}

#[test]
fn balancing_transfers_no_leadership_to_a_full_node() {
    let (mut world, node) = (filled(2, 3, 8), NodeId(2));
    world.elastic.stalled.insert(node);
    (0..60).for_each(|_| world.step());
    world.elastic.capacities.insert(node, 0);
    world.elastic.stalled.clear();
    (0..100).for_each(|_| world.step());
    assert_eq!(world.leads()[1], 0);
    world.elastic.capacities.clear();
    (0..100).for_each(|_| world.step());
    assert!(world.leads()[1] > 0);
}

/// Each split costs elections, so many at once delay requests for seconds.
#[test]
fn regions_that_are_all_too_large_are_not_split_all_at_once() {
    let mut world = filled(5, 3, 30);
    let before = world.groups.len();
    world.set("region_size", REGION_SIZE / 8);
    let births = (0..400).map(|_| {
        let count = world.groups.len();
        world.step();
        world.groups.len() - count
    });
    let most = births.max().expect("some steps");
    assert!(most <= 40, "{most} regions were created at once");
    assert_eq!(world.settle(), Ok(()));
    assert!(
        world.groups.len() > 6 * before,
        "the scenario did not occur"
    );
}

#[test]
fn leaders_leave_a_slow_node_unless_all_are_slow() {
    let mut world = filled(2, 3, 8);
    // Until the leaders of the new regions are spread.
    (0..200).for_each(|_| world.step());
    let (before, slow) = (world.leads(), Fitness::Slow);
    // All at once: their heartbeats arrive at different times.
    for node in (1..=3).map(NodeId) {
        let condition = Condition::new(slow, Default::default(), Duration::from_millis(900));
        let now = world.now().mono;
        world.controller.record_condition(now, node, condition);
        world.elastic.fitness.insert(node, slow);
    }
    (0..100).for_each(|_| world.step());
    assert_eq!(world.leads(), before);
    world
        .elastic
        .fitness
        .extend([1, 3].map(|node| (NodeId(node), Fitness::Healthy)));
    (0..100).for_each(|_| world.step());
    let status = world
        .controller
        .typed_status(NodeId(1), &world.state, true, world.now().mono)
        .status;
    assert_eq!(status.health, health::Verdict::Degraded);
    assert!(
        matches!(&status.why[..], [why] if why.contains("900 ms on node n2")),
        "{status:?}"
    );
    for step in 0..200 {
        if step == 100 {
            world.elastic.fitness.insert(NodeId(2), Fitness::Recovering);
        }
        world.step();
        assert_eq!(world.leads()[1], 0, "balancing returns no leader to it");
    }
    world.elastic.fitness.insert(NodeId(2), Fitness::Healthy);
    (0..200).for_each(|_| world.step());
    assert!(world.leads()[1] > 0);
}

/// The leader would otherwise send the next replica's snapshot.
#[test]
fn a_suspect_leader_transfers_leadership_even_if_its_vote_is_needed() {
    let mut world = filled(2, 3, 8);
    (0..200).for_each(|_| world.step());
    assert!(world.leads()[1] > 0);
    world.down.insert(NodeId(3), u64::MAX);
    world.poison(NodeId(2));
    (0..100).for_each(|_| world.step());
    assert_eq!(world.leads()[1], 0);
}

#[test]
fn a_full_node_sheds_replicas_until_it_has_free_space() {
    let mut world = filled(3, 4, 8);
    let used = world.vitals(NodeId(2)).used_bytes;
    world.elastic.capacities = BTreeMap::from([(NodeId(2), used), (NodeId(5), 0)]);
    join(&mut world, 5);
    assert_eq!(world.settle(), Ok(()));
    let relieved = world.vitals(NodeId(2));
    assert!(relieved.free_bytes() > relieved.headroom_bytes());
    assert_eq!(world.vitals(NodeId(5)).used_bytes, 0);
}

/// Otherwise the node keeps the data of deleted files, and stays full.
#[test]
fn a_voter_without_free_space_is_moved_however_small_its_region_is() {
    let mut world = filled(3, 4, 8);
    (0..200).for_each(|_| world.step());
    let (node, mut placed) = (NodeId(2), world.created.iter());
    let here = placed.rfind(|(_, (_, at))| *at == node);
    let (replica, group) = here.map(|(id, (group, _))| (*id, *group)).expect("one");
    world.content(group.0).bytes = 0;
    world.elastic.stuck.insert(replica);
    world.elastic.stalled.insert(node);
    world.elastic.capacities.insert(node, 0);
    (0..300).for_each(|_| world.step());
    assert_eq!(world.broken, None);
    assert!(
        !world.created.contains_key(&replica),
        "the replica was not moved"
    );
    assert_eq!(world.voters(group).len(), 3);
}

/// Balanced nodes fill up together.
#[test]
fn a_voter_without_free_space_is_moved_while_a_peer_is_stalled_by_another_group() {
    let mut world = filled(3, 5, 8);
    (0..200).for_each(|_| world.step());
    let group = *world.groups.keys().last().expect("one");
    let leader = world.groups[&group].leader;
    let followers = world.voters(group).into_iter();
    let followers: Vec<_> = followers.filter(|id| Some(*id) != leader).collect();
    world.content(group.0).bytes = 0;
    world.elastic.stuck.insert(followers[0]);
    for follower in &followers {
        let (_, node) = world.created[follower];
        world.elastic.stalled.insert(node);
        world.elastic.capacities.insert(node, 0);
    }
    (0..300).for_each(|_| world.step());
    assert_eq!(world.broken, None);
    let has_replica = world.created.contains_key(&followers[0]);
    assert!(!has_replica, "the replica was not moved");
}

/// If a node dies with its mount, each new leader waits for that mount again.
#[test]
fn no_metadata_leader_is_rebalanced_soon_after_an_election() {
    let (mut world, node) = (filled(1, 3, 8), NodeId(1));
    (0..50).for_each(|_| world.step());
    for (replica, (id, at)) in &world.created {
        let group = world.groups.get_mut(id).expect("there");
        if *at == node && group.leader.replace(*replica) != Some(*replica) {
            group.term += 1;
        }
    }
    for _ in 0..SESSION_TERM.as_secs() / STEP.as_secs() {
        world.step();
    }
    let space = |id: &GroupId| world.state.groups[id].region.map(|(space, _)| space);
    let transferred: Vec<_> = world
        .controller
        .transferred
        .keys()
        .filter_map(space)
        .collect();
    assert!(
        transferred.contains(&Space::Data),
        "the scenario did not occur"
    );
    assert!(!transferred.contains(&Space::Meta), "transferred too early");
}

/// Otherwise a request can wait for an election in one region, and then for a dead mount in another.
#[test]
fn overdue_mounts_postpone_metadata_splits_for_a_limited_time() {
    let mut world = filled(1, 3, 2);
    world.content(1).bytes = REGION_SIZE / 8;
    let epoch = world.content(1).epoch;
    let mut is_split_after = |steps| {
        for _ in 0..steps {
            let (now, overdue) = (world.now(), Input::MountOverdue);
            world.controller.handle_input(now, &world.state, overdue);
            world.step();
        }
        world.content(1).epoch != epoch
    };
    assert!(!is_split_after(25));
    assert!(is_split_after(25));
}

#[test]
fn the_numbers_of_replicas_change_both_ways() {
    let mut world = filled(4, 5, 2);
    for (replicas, masters) in [(5, 3), (1, 1), (3, 5)] {
        world.set("replicas", replicas);
        world.set("master_replicas", masters);
        assert_eq!(world.settle(), Ok(()));
        assert_eq!(world.voters(GroupId(1)).len(), replicas);
        assert_eq!(world.voters(GroupId::MASTER).len(), masters);
        assert_eq!(world.health().verdict, health::Verdict::Ok, "{replicas}");
    }
}
