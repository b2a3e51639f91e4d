//! A node's view of the quotas: the master's last table, plus the live usage of the regions that the node leads.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_net::notify::Notify;
use polyfs_raft::inodes::Inodes;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::volume::{Allowance, QuotaSource, QuotaTable, RegionUsage, Usage};

/// A region in a report.
#[derive(Debug)]
pub(crate) struct LedRegion {
    pub(crate) counter: Arc<Inodes>,
    /// Stands in for the counter while that recounts after a split.
    pub(crate) reported: RegionUsage,
}

/// Shared by all region leaders of a node.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    view: Mutex<(QuotaTable, Vec<LedRegion>)>,
    /// Rung when a leader meets a volume that is newer than the table.
    pub(crate) outdated: Notify,
}

impl Quotas {
    pub(crate) fn update(&self, table: QuotaTable, led: Vec<LedRegion>) {
        *self.view.lock() = (table, led);
    }
}

impl QuotaSource for Quotas {
    fn allowance(&self, volume: VolumeId) -> Allowance {
        let (table, led) = &*self.view.lock();
        let usage = |region: &LedRegion| {
            let live = region.counter.read(|tally| tally.of(volume));
            live.or_else(|| region.reported.volumes.get(&volume).copied())
        };
        let local = || {
            led.iter()
                .filter_map(usage)
                .fold(Usage::default(), Usage::plus)
        };
        let allowance = table.allowance(volume, local);
        if allowance == Allowance::Unknown {
            self.outdated.notify();
        }
        allowance
    }
}
