//! The usage that region leaders have reported to one master. It is not replicated: each new master collects it again.

use alloc::collections::BTreeMap;
use core::time::Duration;

use polyfs_collections::{CompactCollect as _, SortedMap};
use polyfs_schema::ids::{Epoch, GroupId, VolumeId};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{QuotaTable, QuotaUpdate, RegionUsage, Usage, UsageReport};

use super::catalog::Catalog;

/// After this long without a report from some region, totals are used without it.
const REPORT_WAIT: Duration = Duration::from_secs(4);

/// The newest report of each metadata region.
#[derive(Debug, Default)]
pub struct UsageLedger {
    /// The metadata regions in the master's map.
    epochs: BTreeMap<GroupId, Epoch>,
    reports: SortedMap<GroupId, RegionUsage>,
    incomplete_since: Option<Instant>,
}

impl UsageLedger {
    /// Sets the current metadata regions.
    pub fn set_regions(&mut self, epochs: BTreeMap<GroupId, Epoch>) {
        self.epochs = epochs;
    }

    /// Whether every region has reported, or the wait for the rest is over.
    pub fn is_settled(&mut self, now: Instant) -> bool {
        if self.current().count() == self.epochs.len() {
            self.incomplete_since = None;
            return true;
        }
        now.since(*self.incomplete_since.get_or_insert(now)) >= REPORT_WAIT
    }

    /// A volume's usage in all regions.
    #[must_use]
    pub fn total(&self, volume: VolumeId) -> Usage {
        self.sum(volume, &BTreeMap::new())
    }

    /// Records a node's report and returns the response.
    pub fn report(
        &mut self,
        now: Instant,
        report: UsageReport,
        catalog: &Catalog,
        last_volume: VolumeId,
    ) -> QuotaUpdate {
        let UsageReport { led, changed } = report;
        for (group, usage) in changed {
            if self.is_behind(group, usage.index) {
                self.reports.insert(group, usage);
            }
        }
        let table = self.is_settled(now).then(|| {
            let limited = super::listing::matching(catalog, None)
                .into_iter()
                .filter(|(_, record)| record.quota.is_limited());
            let limited = limited.map(|(id, record)| (id, (record.quota, self.sum(id, &led))));
            QuotaTable {
                last_volume,
                limited: limited.compact_collect(),
            }
        });
        let missing = led
            .iter()
            .filter(|(group, index)| self.is_behind(**group, **index));
        QuotaUpdate {
            missing: missing.map(|(group, _)| *group).compact_collect(),
            table,
        }
    }

    fn is_behind(&self, group: GroupId, index: u64) -> bool {
        self.reports
            .get(&group)
            .is_none_or(|known| known.index < index)
    }

    /// A report from before a split overlaps those of the children, so only the map's epochs count.
    fn current(&self) -> impl Iterator<Item = (&GroupId, &RegionUsage)> {
        self.reports
            .iter()
            .filter(|(group, usage)| self.epochs.get(group) == Some(&usage.epoch))
    }

    fn sum(&self, volume: VolumeId, except: &BTreeMap<GroupId, u64>) -> Usage {
        self.current()
            .filter(|(group, _)| !except.contains_key(group))
            .filter_map(|(_, usage)| usage.volumes.get(&volume).copied())
            .fold(Usage::default(), Usage::plus)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId::DEFAULT;

    /// Returns the total, and whether the response has a table.
    fn report(
        ledger: &mut UsageLedger,
        group: u64,
        epoch: u64,
        index: u64,
        files: u64,
    ) -> (u64, bool) {
        let volumes = [(VOLUME, Usage { bytes: 0, files })].into();
        let report = UsageReport {
            led: [(GroupId(group), index)].into(),
            changed: [(
                GroupId(group),
                RegionUsage {
                    epoch: Epoch(epoch),
                    index,
                    volumes,
                },
            )]
            .into(),
        };
        let update = ledger.report(Instant(0), report, &Catalog::default(), VOLUME);
        (ledger.total(VOLUME).files, update.table.is_some())
    }

    #[test]
    fn splits_and_deposed_leaders_count_nothing_twice() {
        let mut ledger = UsageLedger::default();
        ledger.set_regions([(GroupId(1), Epoch(1))].into());
        assert_eq!(report(&mut ledger, 1, 1, 9, 10), (10, true));
        assert_eq!(report(&mut ledger, 1, 1, 8, 99), (10, true));
        assert_eq!(report(&mut ledger, 5, 2, 1, 4), (10, true));
        ledger.set_regions([(GroupId(1), Epoch(2)), (GroupId(5), Epoch(2))].into());
        assert_eq!(report(&mut ledger, 5, 2, 1, 4), (4, false));
        assert!(ledger.is_settled(Instant(0) + REPORT_WAIT));
        assert_eq!(report(&mut ledger, 1, 2, 10, 6), (10, true));
    }
}
