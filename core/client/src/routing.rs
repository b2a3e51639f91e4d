//! The mount's copy of the region map: which region holds a place, and which node leads it.
//!
//! The master supplies it, and refusals from replicas correct it.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::codec;
use polyfs_schema::ids::{Epoch, GroupId, NodeId};
use polyfs_schema::limits::{CLOCK_DRIFT_PPM, LEASE_TERM};
use polyfs_schema::master_rpc::{RegionLine, ReplicaPlace};
use polyfs_schema::place::{Bucket, Ino, Place, Places};
use polyfs_schema::request::{LogPosition, Space};
use polyfs_schema::split::{Seat, Split};
use polyfs_schema::time::Instant;

use super::rng::Rng;
use crate::port::MessageId;

/// A region with fewer whole buckets scatters its subdirectories. They would share buckets, which a split must then
/// divide.
const SPARE_BUCKETS_MIN: usize = 1024;

/// Where and when the message that produced a response was sent.
#[derive(Clone, Debug)]
pub(super) struct Route {
    pub(super) node: NodeId,
    pub(super) group: GroupId,
    /// The message that was answered: later ones have higher numbers.
    pub(super) message: MessageId,
    pub(super) epoch: Epoch,
    pub(super) sent: Instant,
    pub(super) places: Places,
    pub(super) payload: Bytes,
}

impl Route {
    /// For a successful data operation: its log position, and whether the leader asks the mount to pace its copies.
    pub(super) fn write_receipt(&self) -> Option<(LogPosition, bool)> {
        let (position, len) = codec::decode_prefix(&self.payload)?;
        Some((position, len < self.payload.len()))
    }
}

/// See [`RegionMap::needs_whole_map`].
const ADDED_IN_POOLS_MIN: usize = 64;

/// The mount's region map.
#[derive(Debug, Default)]
pub(super) struct RegionMap {
    lines: SortedMap<GroupId, RegionLine>,
    index: SortedMap<(Space, u32), GroupId>,
    /// The nodes that have responded as leaders since the last map arrived.
    served: SortedMap<GroupId, NodeId>,
    /// The regions of pools that [`Self::update`] has added since the last whole map.
    added_in_pools: usize,
    /// The metadata regions whose last response reported that their budget for inline files is used up.
    inline_full: SortedSet<GroupId>,
}

impl RegionMap {
    /// Records what a successful metadata response reports about its region's budget for inline files.
    pub(super) fn note_inline_budget(&mut self, route: &Route) {
        match polyfs_schema::early::EarlyReply::rest_of(&route.payload).is_empty() {
            true => self.inline_full.remove(&route.group),
            false => self.inline_full.insert(route.group),
        };
    }

    pub(super) fn is_inline_full(&self, ino: Ino) -> bool {
        self.meta_group(ino)
            .is_some_and(|group| self.inline_full.contains(&group))
    }

    /// Installs the master's map, keeping local knowledge that is newer: later epochs, confirmed leaders and new regions.
    pub(super) fn replace(&mut self, lines: Vec<RegionLine>) {
        let lines = lines
            .into_iter()
            .map(|line| (line.group, self.with_local_knowledge(line)));
        let mut fresh: SortedMap<_, _> = lines.collect();
        let succeeds = |line: &RegionLine, old: &RegionLine| {
            line.space == old.space
                && line.epoch >= old.epoch
                && line.places.overlap(old.places).is_some()
        };
        let is_dropped = |old: &RegionLine| {
            let pool = old.places.pool();
            pool.is_some() && fresh.values().all(|line| line.places.pool() != pool)
        };
        self.added_in_pools = 0;
        self.lines.retain(|group, old| {
            !fresh.contains_key(group)
                && !is_dropped(old)
                && !fresh.values().any(|line| succeeds(line, old))
        });
        self.lines.append(&mut fresh);
        self.served.clear();
        self.reindex();
    }

    /// Installs the regions that have changed at the master. A split changes all the regions that it involves.
    pub(super) fn update(&mut self, lines: Vec<RegionLine>) {
        let mut has_new_bounds = false;
        for line in lines {
            let line = self.with_local_knowledge(line);
            let (group, bounds) = (line.group, (line.epoch, line.places));
            self.served.remove(&group);
            let old = self.lines.insert(group, line);
            self.added_in_pools += usize::from(old.is_none() && bounds.1.pool().is_some());
            has_new_bounds |= old.is_none_or(|old| (old.epoch, old.places) != bounds);
        }
        if has_new_bounds {
            self.reindex();
        }
    }

    /// Whether most lines may be those of dropped pools, which only a whole map reveals.
    pub(super) fn needs_whole_map(&self) -> bool {
        self.added_in_pools > ADDED_IN_POOLS_MIN.max(self.lines.len() / 2)
    }

    fn with_local_knowledge(&self, mut line: RegionLine) -> RegionLine {
        if let Some(old) = self.lines.get(&line.group) {
            if old.epoch > line.epoch {
                line.epoch = old.epoch;
                line.places = old.places;
            }
            // A client can learn of an election before the master does.
            let proven = self.served.get(&line.group).copied();
            line.leader = proven.or(line.leader).or(old.leader);
        }
        line
    }

    fn reindex(&mut self) {
        let mut lines: Vec<&RegionLine> = self.lines.values().collect();
        lines.compact_sort_by_key(|line| line.epoch);
        self.index = lines
            .into_iter()
            .map(|line| ((line.space, line.places.start), line.group))
            .collect();
    }

    /// The node believed to lead a region.
    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.lines.get(&group)?.leader
    }

    /// The region believed to hold a place.
    pub(super) fn find(&self, space: Space, place: Place) -> Option<&RegionLine> {
        let (_, group) = self
            .index
            .range((space, 0)..=(space, place.0))
            .next_back()?;
        self.lines
            .get(group)
            .filter(|line| line.places.contains(place))
    }

    /// Applies a replica's report of its epoch and range.
    pub(super) fn update_epoch(&mut self, group: GroupId, epoch: Epoch, places: Places) {
        if let Some(line) = self.lines.get_mut(&group)
            && epoch >= line.epoch
        {
            line.epoch = epoch;
            line.places = places;
            self.reindex();
        }
    }

    /// Applies a split reported by the leader at `node`, which initially leads the new regions too.
    pub(super) fn apply_split(&mut self, group: GroupId, node: NodeId, split: &Split) {
        let line = self.lines.get_mut(&group);
        let Some(line) = line.filter(|line| line.epoch == split.epoch) else {
            return;
        };
        let Some((kept, born)) = split.pieces(line.places) else {
            return;
        };
        let (space, epoch) = (line.space, split.next_epoch());
        (line.epoch, line.places) = (epoch, kept);
        let seated = |seat: &Seat| ReplicaPlace {
            replica: seat.new,
            node: seat.node,
        };
        for (places, birth) in born {
            self.lines.entry(birth.group).or_insert_with(|| RegionLine {
                group: birth.group,
                space,
                places,
                epoch,
                replicas: birth.seats.iter().map(seated).collect(),
                leader: Some(node),
            });
        }
        self.reindex();
    }

    /// All meta regions.
    pub(super) fn meta_lines(&self) -> impl Iterator<Item = &RegionLine> {
        self.lines.values().filter(|line| line.space == Space::Meta)
    }

    /// Whether a region is known, at this epoch or a later one.
    pub(super) fn knows(&self, group: GroupId, epoch: Epoch) -> bool {
        self.lines
            .get(&group)
            .is_some_and(|line| line.epoch >= epoch)
    }

    /// The cells of a place's bucket that share its region; regions only shrink, so in truth they may be fewer, never more.
    pub(super) fn part_at(&self, place: Place) -> Places {
        let bucket = place.bucket().places();
        let line = self.find(Space::Meta, place);
        line.and_then(|line| line.places.overlap(bucket))
            .unwrap_or(bucket)
    }

    /// These cells of a bucket, region by region.
    pub(super) fn parts(&self, mut cells: Places) -> Vec<Places> {
        let mut parts = Vec::new();
        while cells.start < cells.end {
            let end = self.part_at(Place(cells.start)).end.min(cells.end);
            parts.push(Places { end, ..cells });
            cells.start = end;
        }
        parts
    }

    /// Whether a directory may have entries in several regions. Always true once a region with only part of its bucket
    /// has served it.
    pub(super) fn spans_regions(&self, dir: Ino) -> bool {
        let home = self.find(Space::Meta, dir.place());
        !home.is_some_and(|home| home.places.covers(dir.bucket().places()))
    }

    /// Applies a replica's leader hint.
    pub(super) fn update_leader(&mut self, group: GroupId, leader: Option<NodeId>) {
        self.served.remove(&group);
        if let Some(line) = self.lines.get_mut(&group) {
            line.leader = leader;
        }
    }

    /// A node has answered as a region's leader.
    pub(super) fn served_by(&mut self, group: GroupId, node: NodeId) {
        if let Some(line) = self.lines.get_mut(&group) {
            line.leader = Some(node);
            self.served.insert(group, node);
        }
    }

    /// Routes around an unreachable node that has lost one leadership, and probably all. This saves a timeout per region.
    pub(super) fn avoid_node(&mut self, node: NodeId) {
        self.served.retain(|_, by| *by != node);
        for line in self
            .lines
            .values_mut()
            .filter(|line| line.leader == Some(node))
        {
            line.leader = Self::node_for(line, Some(node));
        }
    }

    /// Where a region's replicas are.
    pub(super) fn replicas(&self, group: GroupId) -> impl Iterator<Item = NodeId> {
        let line = self.lines.get(&group).into_iter();
        line.flat_map(|line| line.replicas.iter().map(|replica| replica.node))
    }

    /// The region believed to hold an inode.
    pub(super) fn meta_group(&self, ino: Ino) -> Option<GroupId> {
        self.group_at(ino.place())
    }

    /// The meta region believed to hold a place.
    pub(super) fn group_at(&self, place: Place) -> Option<GroupId> {
        self.find(Space::Meta, place).map(|line| line.group)
    }

    /// A place that a region holds.
    pub(super) fn first_place(&self, group: GroupId) -> Option<Place> {
        let line = self.lines.get(&group)?;
        Some(Place(line.places.start))
    }

    /// The node to try: the leader or, if that just failed, the next replica.
    pub(super) fn node_for(line: &RegionLine, failed: Option<NodeId>) -> Option<NodeId> {
        if line.leader.is_some() && line.leader != failed {
            return line.leader;
        }
        let nodes: Vec<NodeId> = line.replicas.iter().map(|replica| replica.node).collect();
        let after = failed
            .and_then(|node| nodes.iter().position(|other| *other == node))
            .map_or(0, |position| (position + 1) % nodes.len());
        nodes.get(after).copied()
    }

    /// As [`Self::node_for`], but each failure of the leader leads to another replica, counted by `detours`. The one after
    /// the leader may be down too, or go on naming it.
    pub(super) fn next_node(
        line: &RegionLine,
        failed: Option<NodeId>,
        detours: &mut usize,
    ) -> Option<NodeId> {
        let next = Self::node_for(line, failed)?;
        if failed.is_none() || failed != line.leader {
            return Some(next);
        }
        let nodes = || line.replicas.iter().map(|replica| replica.node);
        let ring = nodes().skip_while(|node| *node != next).chain(nodes());
        let ring = ring.take(line.replicas.len());
        let others = Vec::from_iter(ring.filter(|node| Some(*node) != failed));
        let turn = core::mem::replace(detours, *detours + 1);
        Some(*others.get(turn % others.len().max(1)).unwrap_or(&next))
    }

    /// Whether the region of this place is wide enough to keep its own subdirectories.
    pub(super) fn has_spare_buckets(&self, place: Place) -> bool {
        self.find(Space::Meta, place)
            .is_some_and(|line| line.places.whole_buckets().len() >= SPARE_BUCKETS_MIN)
    }

    /// Buckets for new directories: whole ones of one randomly chosen metadata region.
    pub(super) fn draw_buckets(&self, rng: &mut Rng, count: usize) -> Vec<Bucket> {
        let regions: Vec<_> = self
            .lines
            .values()
            .filter(|line| line.space == Space::Meta && !line.places.whole_buckets().is_empty())
            .collect();
        let Some(bound) = u64::try_from(regions.len()).ok().filter(|len| *len > 0) else {
            return Vec::new();
        };
        let chosen = usize::try_from(rng.below(bound)).expect("below a usize");
        let buckets = regions[chosen].places.whole_buckets();
        let span = u64::from(buckets.end - buckets.start);
        (0..count)
            .map(|_| {
                let offset = u32::try_from(rng.below(span)).expect("below a u32");
                Bucket(buckets.start + offset)
            })
            .collect()
    }

    /// Whether these attributes cover only part of their directory.
    pub(super) fn is_partial(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::Directory && attr.nlink > 0 && self.spans_regions(attr.ino)
    }

    pub(super) fn export(&self) -> Vec<RegionLine> {
        self.lines.values().cloned().collect()
    }
}

/// When a lease expires, given the time at which its request was sent.
pub(super) fn term_end(sent: Instant) -> Instant {
    sent + (LEASE_TERM - LEASE_TERM * CLOCK_DRIFT_PPM / 1_000_000)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn a_narrow_region_scatters_its_subdirectories() {
        for (buckets, keeps) in [(1023, false), (1024, true)] {
            let end = Bucket(buckets).places().start;
            let mut map = RegionMap::default();
            map.replace(vec![RegionLine {
                group: GroupId(1),
                space: Space::Meta,
                places: Places { start: 0, end },
                epoch: Epoch(1),
                replicas: Vec::new(),
                leader: None,
            }]);
            assert_eq!(map.has_spare_buckets(Place(0)), keeps);
        }
    }

    #[test]
    fn a_request_reaches_every_replica_while_the_map_names_a_dead_leader() {
        for (replicas, leader) in [(1, 1), (3, 2), (5, 5), (5, 9)] {
            let place = |id| ReplicaPlace {
                replica: polyfs_schema::ids::ReplicaId(id),
                node: NodeId(id),
            };
            let line = RegionLine {
                group: GroupId(1),
                space: Space::Meta,
                places: Places::ALL,
                epoch: Epoch(1),
                replicas: (1..=replicas).map(place).collect(),
                leader: Some(NodeId(leader)),
            };
            let (mut tried, mut detours) = (Vec::new(), 0);
            for _ in 0..2 * replicas {
                let next = RegionMap::next_node(&line, tried.last().copied(), &mut detours);
                tried.push(next.unwrap());
            }
            assert_eq!(tried[0], NodeId(leader));
            let is_tried = |id| tried.contains(&NodeId(id));
            assert!((1..=replicas).all(is_tried), "{tried:?}");
        }
    }

    #[test]
    fn the_lines_of_dropped_pools_do_not_accumulate() {
        let (mut map, mut volume) = (RegionMap::default(), polyfs_schema::ids::VolumeId::DEFAULT);
        for group in 0..1000 {
            volume = volume.next(true).unwrap();
            let places = volume.pool().unwrap();
            let line = RegionLine {
                group: GroupId(group),
                space: Space::Data,
                places,
                epoch: Epoch(1),
                replicas: Vec::new(),
                leader: None,
            };
            assert_eq!(map.find(Space::Data, Place(places.start)), None);
            map.update(vec![line.clone()]);
            if map.needs_whole_map() {
                map.replace(vec![line.clone()]);
            }
            assert_eq!(map.find(Space::Data, Place(places.end - 1)), Some(&line));
            assert!(map.lines.len() <= ADDED_IN_POOLS_MIN + 1);
        }
    }

    #[test]
    fn a_confirmed_leader_outlasts_exactly_one_map_from_the_master() {
        let (group, space) = (GroupId(1), Space::Meta);
        let line = RegionLine {
            group,
            space,
            places: Places::ALL,
            epoch: Epoch(1),
            replicas: Vec::new(),
            leader: Some(NodeId(1)),
        };
        let mut map = RegionMap::default();
        map.replace(vec![line.clone()]);
        map.served_by(group, NodeId(2));
        for leader in [2, 1] {
            map.replace(vec![line.clone()]);
            assert_eq!(map.lines[&group].leader, Some(NodeId(leader)));
        }
    }
}
