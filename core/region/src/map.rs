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
        let is_old = rivals.iter().any(is_newer);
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
mod tests;
