//! Splits regions while the workload runs (P5).
//!
//! This module chooses the boundaries, creates the child replicas on each node, and delays the master's knowledge.
//! Boundaries are placed near existing keys, because uniformly random ones would rarely separate related records.

use std::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_region::mem::MemKv;
use polyfs_schema::command::{CommandBody, Descriptor};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::master_rpc::{RegionLine, ReplicaPlace};
use polyfs_schema::place::{Ino, Place, Places, Salt};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{MetaOp, Space};
use polyfs_schema::split::{Birth, Seat, Split};
use rand::RngExt as _;

use super::consensus::{Cut, Group, replica_id};
use super::events::Event;
use super::replay::What;
use super::world::World;

/// The most milliseconds until the master learns of a split. It takes much longer when machines fail.
const HEARD_MILLIS: u64 = 100;
const HEARD_MILLIS_ROUGH: u64 = 1000;
/// The most milliseconds until a lagging replica applies a split, unless later entries make it catch up.
const LAG_MILLIS: u64 = 1500;
/// Splitting stops at this many regions, because each costs simulation time.
const REGIONS_MAX: usize = 24;
/// The ids of new regions begin here.
const FIRST_BORN: u64 = 100;

/// A world's record of its splits.
pub(super) struct Splits {
    drawn: u64,
    /// The map entries that each split has changed, in order, and the number of splits that the master knows.
    lines: Vec<Vec<RegionLine>>,
    heard: usize,
    /// The salts of all directories that any call has tried to create.
    salts: SortedMap<Ino, Salt>,
    /// The boundaries inside a bucket, each with its step in the history.
    cuts: Vec<(u64, Place)>,
}

impl Splits {
    pub(super) fn new(root: Ino, salt: Salt) -> Self {
        Self {
            drawn: 0,
            lines: Vec::new(),
            heard: 0,
            cuts: Vec::new(),
            salts: SortedMap::from([(root, salt)]),
        }
    }

    pub(super) fn note_salt(&mut self, body: &CommandBody) {
        if let CommandBody::Meta(MetaOp::Make { home, .. }) = body {
            self.salts.extend(*home);
        }
    }
}

impl World {
    /// Splits a region that has a leader, at one or more boundaries.
    pub(super) fn next_split(&mut self) {
        let Some(every) = self.config.split_every.filter(|_| self.faults_left) else {
            return;
        };
        if !self.course.is_again() && self.groups.len() < REGIONS_MAX {
            let pause = every.mul_f64(self.random.random_range(0.5..1.5));
            self.schedule.after(pause, Event::NextSplit);
        }
        self.step(What::Split);
        let space = if self.random.random_ratio(1, 5) {
            Space::Data
        } else {
            Space::Meta
        };
        let keys = self.keys(space);
        if keys.is_empty() {
            return;
        }
        let (id, leader, _) = keys[self.random.random_range(0..keys.len())];
        // The real master leaves a lease term between a region's splits, so that waits for a silent mount do not add up.
        let leading = self.groups[&id].replicas[&leader].leader.as_ref();
        if let Some((snapshots, leading)) = self.snapshots.as_ref().zip(leading)
            && snapshots.awaits_only_unmounted(leading)
        {
            return;
        }
        let keys: Vec<Place> = keys
            .iter()
            .filter(|key| key.0 == id)
            .map(|key| key.2)
            .collect();
        let Descriptor { places, epoch, .. } = self.groups[&id].replicas[&leader].descriptor();
        let cuts = self.draw_cuts(places, &keys).into_iter();
        let cuts = cuts.map(|at| (at, self.draw_birth(id))).collect::<Vec<_>>();
        if cuts.is_empty() {
            return;
        }
        let group = self.groups.get_mut(&id).expect("a known group");
        group.split(Split { epoch, cuts });
        for node in group.replicas.keys().copied().collect::<Vec<_>>() {
            let delay = match node != leader && self.random.random_ratio(1, 6) {
                true => Duration::from_millis(self.random.random_range(0..LAG_MILLIS)),
                false => self.delay(),
            };
            self.schedule.after(delay, Event::Apply { group: id, node });
        }
    }

    /// The place of each key in the regions that have a leader.
    fn keys(&self, space: Space) -> Vec<(GroupId, NodeId, Place)> {
        let mut keys = Vec::new();
        for (id, group) in self
            .groups
            .iter()
            .filter(|(id, _)| self.space(**id) == space)
        {
            if let Some(leader) = group.leader.filter(|node| self.reachable(*node)) {
                let pairs = group.replicas[&leader].state.pairs();
                let places = pairs.keys().filter_map(|key| key::place_of(key));
                keys.extend(places.map(|place| (*id, leader, place)));
            }
        }
        keys
    }

    /// Chooses boundaries just before a key, just after it, at the start of its bucket, or anywhere in that bucket.
    fn draw_cuts(&mut self, places: Places, keys: &[Place]) -> SortedSet<Place> {
        let mut cuts = SortedSet::new();
        for _ in 0..[1, 1, 2, 3][self.random.random_range(0..4)] {
            let key = keys[self.random.random_range(0..keys.len())];
            cuts.insert(match self.random.random_range(0..4) {
                0 => key,
                1 => Place(key.0 + 1),
                2 => Place::new(key.bucket(), 0),
                _ => Place::new(key.bucket(), self.random.random()),
            });
        }
        cuts.retain(|at| places.start < at.0 && at.0 < places.end);
        cuts
    }

    fn draw_birth(&mut self, parent: GroupId) -> Birth {
        let group = GroupId(FIRST_BORN + self.splits.drawn);
        self.splits.drawn += 1;
        let seat = |node| Seat {
            old: replica_id(parent, node),
            new: replica_id(group, node),
            node,
        };
        Birth {
            group,
            seats: self.nodes().map(seat).collect(),
        }
    }

    /// Creates the child replicas of the splits that a node's replica has applied.
    pub(super) fn give_births(&mut self, parent: GroupId, node: NodeId) {
        let group = self.groups.get_mut(&parent).expect("a known group");
        for cut in std::mem::take(&mut group.cuts) {
            if cut.is_first {
                self.note_split(parent, node, &cut);
            }
            for (newborn, state) in cut.born {
                self.give_birth(parent, newborn.birth.group, node, state);
            }
        }
    }

    /// Creates a child replica. Once a quorum exists, the parent's leader leads the child if it can; otherwise there is
    /// an election.
    fn give_birth(&mut self, parent: GroupId, id: GroupId, node: NodeId, state: MemKv) {
        let (now, heir) = (self.now().mono, self.groups[&parent].leader);
        let heir = heir.filter(|node| self.reachable(*node));
        let group = self.groups.entry(id).or_insert_with(|| {
            let mut group = Group::new(id, std::iter::empty());
            group.confirmed = now;
            group
        });
        group.add(id, node, state);
        let can_vote = group.replicas.len() as u64 * 2 > self.config.nodes;
        let heir = heir.filter(|node| can_vote && group.replicas.contains_key(node));
        if group.term > 0 {
            self.mark("born late");
            let delay = self.delay();
            self.schedule.after(delay, Event::Apply { group: id, node });
        } else if let Some(heir) = heir {
            self.make_leader(id, heir);
        }
    }

    /// Records a split when its first replica applies it.
    fn note_split(&mut self, parent: GroupId, node: NodeId, cut: &Cut) {
        let replica = &self.groups[&parent].replicas[&node];
        let Some((first, _)) = cut.born.first() else {
            if replica.epoch() == cut.split.epoch {
                self.mark("split put off by an intent");
            }
            return;
        };
        let Descriptor { space, places, .. } = replica.descriptor();
        let kept = Places {
            end: first.places.start,
            ..places
        };
        let born = cut
            .born
            .iter()
            .map(|(born, _)| (born.birth.group, born.places));
        let line = |(group, places)| {
            let seat = |node| ReplicaPlace {
                replica: replica_id(group, node),
                node,
            };
            let (epoch, replicas) = (cut.split.next_epoch(), self.nodes().map(seat).collect());
            RegionLine {
                group,
                space,
                places,
                epoch,
                replicas,
                leader: None,
            }
        };
        let lines = born.chain([(parent, kept)]).map(line).collect();
        self.splits.lines.push(lines);
        let within = self
            .config
            .fault_every
            .map_or(HEARD_MILLIS, |_| HEARD_MILLIS_ROUGH);
        let delay = Duration::from_millis(self.random.random_range(0..within));
        let count = self.splits.lines.len();
        self.schedule.after(delay, Event::LearnSplits { count });
        self.mark(match space {
            Space::Meta => "meta region split",
            Space::Data => "data region split",
        });
        if cut.born.len() > 1 {
            self.mark("several cuts at once");
        }
        for (born, state) in cut.born.iter().filter(|_| space == Space::Meta) {
            self.note_cut(Place(born.places.start), state);
        }
    }

    /// Records in the history which directories are split at `at`, where a region with this state begins.
    fn note_cut(&mut self, at: Place, state: &MemKv) {
        let (from, to) = key::all_of(Kind::Intent);
        if state.pairs().range(from..to).next().is_some() {
            self.mark("split amid a transaction");
        }
        if at.cuts_bucket() {
            self.splits.cuts.push((self.history.step(), at));
        }
        let salts = self.splits.salts.clone().into_iter();
        for (dir, salt) in salts.filter(|(dir, _)| at.cuts_bucket() && dir.bucket() == at.bucket())
        {
            self.history.cut(dir, salt, at);
            self.mark("directory cut");
        }
    }

    /// Records the cuts of directories whose salt only a reply shows, such as those that were deferred or placed by apply.
    pub(super) fn record_cuts(&mut self) {
        for (step, at) in std::mem::take(&mut self.splits.cuts) {
            self.history.cut_after(step, at);
        }
    }

    pub(super) fn learn_splits(&mut self, count: usize) {
        while self.splits.heard < count {
            for line in &self.splits.lines[self.splits.heard] {
                self.lines.retain(|known| known.group != line.group);
                self.lines.push(line.clone());
            }
            self.splits.heard += 1;
            self.master.map += 1;
        }
    }
}
