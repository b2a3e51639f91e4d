//! Reclaims the space of removed snapshots: when to sweep, and the sequence of region operations.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::{MetaReply, Space};
use polyfs_schema::snapshot::{SnapshotEntry, SnapshotList, VolumeEra};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{VolumeAction, VolumeOp};

use super::catalog::SnapshotCatalog;

/// A temporary snapshot is removed after this long without a holder.
const TEMPORARY_LIFE: Duration = Duration::from_secs(20);
/// A sweep visits every region, so the temporary snapshots of this period share one.
const SWEEP_DELAY: Duration = Duration::from_secs(20);
/// The same for each region, if that is longer. Such sweeps then run for about a tenth of the time.
const SWEEP_DELAY_PER_REGION: Duration = Duration::from_millis(250);
/// Bounds the size of a sweep's log entries.
const VOLUMES_PER_SWEEP: usize = 32;

/// One pass over the regions of some volumes. It advances by place, so a split hides nothing. A new master starts over.
#[derive(Debug)]
pub struct OldSweep {
    lists: Vec<(VolumeEra, SnapshotList)>,
    at: Option<(Space, Place)>,
    /// The position within the region.
    cursor: Vec<u8>,
    pools: Vec<Self>,
}

impl OldSweep {
    /// Sweeps with the current lists of these volumes.
    pub fn new(catalog: &SnapshotCatalog, volumes: impl IntoIterator<Item = VolumeId>) -> Self {
        let list = |volume| {
            let table = catalog.table(volume);
            (
                VolumeEra {
                    volume,
                    era: table.floor,
                },
                table.list(),
            )
        };
        Self {
            lists: volumes.into_iter().map(list).collect(),
            at: Some((Space::Meta, Place(0))),
            cursor: Vec::new(),
            pools: Vec::new(),
        }
    }

    /// The operation to send until it succeeds; `None` at the end.
    #[must_use]
    pub fn operation(&self) -> Option<(Space, VolumeOp)> {
        let (space, place) = self.at?;
        let lists = if self.cursor.is_empty() {
            self.lists.clone()
        } else {
            Vec::new()
        };
        let action = VolumeAction::SweepOld(lists, self.cursor.clone());
        Some((space, VolumeOp { place, action }))
    }

    /// The operation succeeded in a region that held `held`.
    pub fn advance(&mut self, reply: &MetaReply, held: Places) {
        if let MetaReply::Bytes(next) = reply {
            self.cursor = next.to_vec();
            return;
        }
        self.cursor.clear();
        let own = self.pool().and_then(VolumeId::pool);
        self.at = match self.at {
            Some((space, _)) if held.end < own.unwrap_or(Places::ALL).end => {
                Some((space, Place(held.end)))
            }
            Some((Space::Meta, _)) => {
                self.detach_pools();
                (!self.lists.is_empty()).then_some((Space::Data, Place(0)))
            }
            Some((Space::Data, _)) | None => None,
        };
    }

    fn detach_pools(&mut self) {
        for list in core::mem::take(&mut self.lists) {
            match list.0.volume.pool() {
                Some(places) => self.pools.push(Self {
                    lists: Vec::from([list]),
                    at: Some((Space::Data, Place(places.start))),
                    cursor: Vec::new(),
                    pools: Vec::new(),
                }),
                None => self.lists.push(list),
            }
        }
    }

    /// After the metadata regions, each volume with a pool continues in a sweep of its own, with its own entry.
    pub fn take_pools(&mut self) -> Vec<Self> {
        core::mem::take(&mut self.pools)
    }

    /// The volume to whose pool the next operation goes.
    #[must_use]
    pub fn pool(&self) -> Option<VolumeId> {
        self.at?.1.pool()
    }

    /// The entries to propose at the end.
    #[must_use]
    pub fn entries(&self) -> Vec<SnapshotEntry> {
        self.lists
            .iter()
            .map(|(id, list)| SnapshotEntry::Swept {
                volume: id.volume,
                revision: list.revision,
            })
            .collect()
    }
}

/// One master's timers for temporary snapshots and sweeps.
#[derive(Debug, Default)]
pub struct Cleanup {
    unheld_since: SortedMap<VolumeEra, Instant>,
    unswept_since: SortedMap<VolumeId, Instant>,
    regions: u32,
}

impl Cleanup {
    /// Sets the number of regions that a sweep visits.
    pub fn set_regions(&mut self, regions: usize) {
        self.regions = u32::try_from(regions).unwrap_or(u32::MAX);
    }

    /// The removals of abandoned temporary snapshots. Call it about once a second.
    pub fn expired(&mut self, now: Instant, catalog: &SnapshotCatalog) -> Vec<SnapshotEntry> {
        let unheld = catalog
            .snapshots()
            .filter(|it| it.is_temporary && it.holders.is_empty());
        track(&mut self.unheld_since, now, unheld.map(|it| it.id));
        let expired = self
            .unheld_since
            .iter()
            .filter(|(_, since)| now.since(**since) >= TEMPORARY_LIFE);
        expired.map(|(id, _)| SnapshotEntry::Remove(*id)).collect()
    }

    /// The next sweep, if one is due. Call it about once a second while none runs.
    pub fn next_sweep(&mut self, now: Instant, catalog: &SnapshotCatalog) -> Option<OldSweep> {
        self.next_sweep_without(now, catalog, &[])
    }

    /// As [`Self::next_sweep`], without the volumes whose pools are still being swept.
    pub fn next_sweep_without(
        &mut self,
        now: Instant,
        catalog: &SnapshotCatalog,
        busy: &[VolumeId],
    ) -> Option<OldSweep> {
        let unswept = catalog
            .iter()
            .filter(|(id, table)| !table.is_swept() && !busy.contains(id));
        track(
            &mut self.unswept_since,
            now,
            unswept.map(|(volume, _)| volume),
        );
        let mut waiting: Vec<_> = self
            .unswept_since
            .iter()
            .map(|(volume, since)| (*since, *volume))
            .collect();
        let delay = SWEEP_DELAY.max(SWEEP_DELAY_PER_REGION * self.regions);
        let is_due = |(since, volume): &(Instant, VolumeId)| {
            let table = catalog.table(*volume);
            table.urgent > table.swept || now.since(*since) >= delay
        };
        if !waiting.iter().any(is_due) {
            return None;
        }
        waiting.compact_sort();
        waiting.truncate(VOLUMES_PER_SWEEP);
        for (_, volume) in &waiting {
            self.unswept_since.remove(volume);
        }
        Some(OldSweep::new(
            catalog,
            waiting.into_iter().map(|(_, volume)| volume),
        ))
    }
}

/// Keeps exactly `keys`, each with the time at which it first appeared.
fn track<K: Ord + Copy>(
    since: &mut SortedMap<K, Instant>,
    now: Instant,
    keys: impl Iterator<Item = K>,
) {
    *since = keys
        .map(|key| (key, since.get(&key).copied().unwrap_or(now)))
        .collect();
}
