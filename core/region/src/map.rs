//! The region map: which region holds a place, and where its replicas are (P5).
//!
//! It learns lines from the master, and newer ones from the responses of the regions, so a client can repair its map
//! without the master. It sends no requests. Between a split and the first line of the new region the map has a gap, but
//! never two regions for one place.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::place::{PLACES, Place, Places};
use polyfs_schema::planted;
use polyfs_schema::request::Space;

/// What a client or node knows of the regions.
#[derive(Clone, Debug, Default)]
pub struct RegionMap {
    /// By space and first place.
    lines: SortedMap<(Space, u32), RegionLine>,
}

impl RegionMap {
    /// An empty map.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            lines: SortedMap::new(),
        }
    }

    /// The region that holds `place`, as far as is known.
    #[must_use]
    pub fn lookup(&self, space: Space, place: Place) -> Option<&RegionLine> {
        let (_, line) = self.lines.range(..=(space, place.0)).next_back()?;
        (line.space == space && line.places.contains(place)).then_some(line)
    }

    /// A region by its group.
    #[must_use]
    pub fn group(&self, group: GroupId) -> Option<&RegionLine> {
        self.lines.values().find(|line| line.group == group)
    }

    /// All lines, ordered by space and place.
    pub fn lines(&self) -> impl Iterator<Item = &RegionLine> {
        self.lines.values()
    }

    /// Adds a line, and returns whether the map changed. The line is ignored if a region with a higher epoch is known for
    /// one of its places, and replaces the overlapping lines of lower epochs. All pieces of a split have a higher epoch
    /// than their parent, so the higher epoch is always the newer claim.
    pub fn learn(&mut self, line: RegionLine) -> bool {
        let all = match line.space {
            Space::Meta => Places::ALL,
            Space::Data => Places::DATA,
        };
        if line.places.start >= line.places.end || !all.covers(line.places) {
            return false;
        }
        let rivals: Vec<(Space, u32)> = self
            .lines
            .iter()
            .filter(|(_, known)| {
                known.group == line.group
                    || (known.space == line.space && known.places.overlap(line.places).is_some())
            })
            .map(|(key, _)| *key)
            .collect();
        let is_newer = |key: &(Space, u32)| {
            let known = &self.lines[key];
            known.epoch > line.epoch || (known.epoch == line.epoch && known.group != line.group)
        };
        let is_old = rivals.iter().any(is_newer) && !planted!("map_epoch_unchecked");
        let is_known = rivals.iter().any(|key| self.lines[key] == line);
        if is_old || is_known {
            return false;
        }
        for key in rivals {
            self.lines.remove(&key);
        }
        self.lines.insert((line.space, line.places.start), line);
        true
    }

    /// Records a region's reported leader, or that it has none.
    pub fn set_leader(&mut self, group: GroupId, leader: Option<NodeId>) {
        for line in self.lines.values_mut().filter(|line| line.group == group) {
            line.leader = leader;
        }
    }

    /// Whether every place outside the pools has a region. If not, the caller asks the master.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        [Space::Meta, Space::Data].into_iter().all(|space| {
            let lines = self.lines.values().filter(|line| line.space == space);
            let covered: u64 = lines
                .filter(|line| line.places.pool().is_none())
                .map(|line| u64::from(line.places.end - line.places.start))
                .sum();
            covered == u64::from(PLACES)
        })
    }

    /// Checks that no regions overlap.
    ///
    /// # Panics
    /// If two regions hold the same place.
    pub fn check_invariants(&self) {
        let mut last: Option<&RegionLine> = None;
        for line in self.lines.values() {
            let is_apart = last.is_none_or(|last| {
                last.space != line.space || last.places.end <= line.places.start
            });
            assert!(is_apart, "one place has one region");
            last = Some(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::SplitMix64;
    use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

    use super::*;
    use polyfs_schema::ids::Epoch;

    fn line(group: u64, start: u32, end: u32, epoch: u64) -> RegionLine {
        RegionLine {
            group: GroupId(group),
            space: Space::Meta,
            places: Places { start, end },
            epoch: Epoch(epoch),
            replicas: Vec::new(),
            leader: None,
        }
    }

    fn shuffled(count: usize, rng: &mut SplitMix64) -> Vec<usize> {
        let mut order: Vec<usize> = (0..count).collect();
        order.sort_by_cached_key(|_| rng.next_u64());
        order
    }

    #[test]
    fn a_split_is_learned_half_by_half_and_old_lines_change_nothing() {
        let mut map = RegionMap::new();
        assert!(map.learn(line(1, 0, PLACES, 1)));
        assert!(map.learn(RegionLine {
            space: Space::Data,
            ..line(2, 0, PLACES, 1)
        }));
        assert!(map.is_complete());
        assert!(map.learn(line(1, 0, 500, 2)));
        assert!(!map.is_complete(), "the other half is not known yet");
        assert_eq!(map.lookup(Space::Meta, Place(500)), None);
        assert!(!map.learn(line(1, 0, PLACES, 1)), "an old line");
        assert!(map.learn(line(3, 500, PLACES, 2)));
        assert!(map.is_complete());
        let group = |place| map.lookup(Space::Meta, Place(place)).map(|line| line.group);
        assert_eq!(
            (group(499), group(500)),
            (Some(GroupId(1)), Some(GroupId(3)))
        );
    }

    #[test]
    fn lines_in_any_order_end_at_the_same_map() {
        // The history of a region: 1 splits at 600, then 1 at 300, then 3 at 800.
        let lines = [
            line(1, 0, PLACES, 1),
            line(1, 0, 600, 2),
            line(3, 600, PLACES, 2),
            line(1, 0, 300, 3),
            line(4, 300, 600, 3),
            line(3, 600, 800, 3),
            line(5, 800, PLACES, 3),
        ];
        for seed in 0..2000 {
            let mut map = RegionMap::new();
            let mut rng = SplitMix64::seed_from_u64(seed);
            for index in shuffled(lines.len(), &mut rng) {
                map.learn(lines[index].clone());
                map.check_invariants();
            }
            for index in shuffled(lines.len(), &mut rng) {
                map.learn(lines[index].clone());
            }
            let groups: Vec<u64> = map.lines().map(|line| line.group.0).collect();
            assert_eq!(groups, [1, 4, 3, 5], "seed {seed}");
        }
    }
}
