//! The measurements that region leaders have reported to one master. Each new master collects them again.

use alloc::vec::Vec;
use core::ops::RangeInclusive;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{Epoch, GroupId, VolumeId};
use polyfs_schema::snapshot::Era;
use polyfs_schema::volume::space::{Owner, RegionSpace, SpaceReport};

use crate::state::MasterState;

/// The newest report of each region, and their running sums.
#[derive(Debug, Default)]
pub struct SpaceLedger {
    id: Option<u64>,
    map_version: Option<u64>,
    /// The regions in the master's map.
    epochs: SortedMap<GroupId, Epoch>,
    reports: SortedMap<GroupId, RegionSpace>,
    /// A report from before a split overlaps those of the children, so only the map's epochs count.
    sums: SortedMap<Owner, u64>,
    counted_regions: u64,
}

impl SpaceLedger {
    /// Adopts the current region map. Call it before reading any figure.
    pub fn follow(&mut self, state: &MasterState) {
        if self.map_version >= Some(state.header.map_version) {
            return;
        }
        self.map_version = Some(state.header.map_version);
        let known = self.epochs.keys().copied();
        for dropped in Vec::from_iter(known.filter(|id| !state.groups.contains_key(id))) {
            self.count(dropped, u64::wrapping_sub);
            self.epochs.remove(&dropped);
            self.reports.remove(&dropped);
        }
        for (id, group) in state.groups.iter().filter(|(_, it)| it.region.is_some()) {
            if self.epochs.get(id) != Some(&group.epoch) {
                self.count(*id, u64::wrapping_sub);
                self.epochs.insert(*id, group.epoch);
                self.count(*id, u64::wrapping_add);
            }
        }
    }

    /// Removes the reports of dropped pools, once the reports outnumber the groups.
    pub fn prune(&mut self, state: &MasterState) {
        if self.reports.len() > state.groups.len() {
            self.follow(state);
            // A later epoch may belong to the child of a split that the map does not have yet.
            self.reports
                .retain(|id, it| it.epoch > Epoch(1) || !state.is_unmapped(*id));
        }
    }

    #[cfg(test)]
    pub(super) fn reported(&self) -> Vec<u64> {
        self.reports.keys().map(|id| id.0).collect()
    }

    /// Records a node's report. Returns the ledger's ID, which is the first `random` that it was given.
    pub fn report(&mut self, report: SpaceReport, random: u64) -> u64 {
        for (group, new) in report {
            let known = self.reports.get(&group);
            if known.is_none_or(|old| (old.epoch, old.index) < (new.epoch, new.index)) {
                self.count(group, u64::wrapping_sub);
                self.reports.insert(group, new);
                self.count(group, u64::wrapping_add);
            }
        }
        *self.id.get_or_insert(random)
    }

    /// Adds a region's report to the sums or subtracts it, if it has the map's epoch.
    fn count(&mut self, group: GroupId, operation: fn(u64, u64) -> u64) {
        let is_current = |it: &&RegionSpace| self.epochs.get(&group) == Some(&it.epoch);
        let Some(report) = self.reports.get(&group).filter(is_current) else {
            return;
        };
        self.counted_regions = operation(self.counted_regions, 1);
        for (owner, bytes) in &report.rows {
            let sum = self.sums.entry(*owner).or_default();
            *sum = operation(*sum, *bytes);
            if *sum == 0 {
                self.sums.remove(owner);
            }
        }
    }

    pub(super) const fn unmeasured_regions(&self) -> u64 {
        self.epochs.len() as u64 - self.counted_regions
    }

    pub(super) const fn sums(&self) -> &SortedMap<Owner, u64> {
        &self.sums
    }

    /// The bytes of a volume's old data, by the eras that read it.
    pub(super) fn old_data(&self, volume: VolumeId) -> Vec<(RangeInclusive<Era>, u64)> {
        let [from, to] = [Era(0), Era(u64::MAX)].map(|era| Owner::Snapshots {
            volume,
            first: era,
            last: era,
        });
        let rows = self.sums.range(from..=to);
        let spans = rows.filter_map(|(owner, bytes)| match *owner {
            Owner::Snapshots { first, last, .. } => Some((first..=last, *bytes)),
            Owner::Files(_) | Owner::Overhead => None,
        });
        spans.collect()
    }
}
