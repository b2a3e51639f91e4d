//! Reconciles the master's catalog of snapshots, which may be stale or lost, with the eras that the regions have reached.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;

use polyfs_master::snapshot::SnapshotCatalog;
use polyfs_region::snapshot::era;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::snapshot::{
    Era, RECOVERED_PREFIX, RegionEra, SNAPSHOTS_MAX, SnapshotInfo, VolumeEra,
};
use polyfs_schema::time::Timestamp;

/// What the regions know of each volume's snapshots.
#[derive(Debug, Default)]
pub(super) struct Eras {
    /// The highest era and the newest list in any region.
    known: BTreeMap<VolumeId, RegionEra>,
    /// The snapshots that clones borrow from.
    borrowed: BTreeSet<VolumeEra>,
}

impl Eras {
    pub(super) fn add(&mut self, region: &dyn KvRead) -> Result<(), KvError> {
        for (volume, found) in era::list(region, usize::MAX)? {
            let known = self.known.entry(volume).or_default();
            known.era = known.era.max(found.era).max(found.list.until);
            if found.list.revision > known.list.revision {
                known.list = found.list;
            }
        }
        Ok(())
    }

    /// A clone's bases may be all that is left of a snapshot: regions enter its era only when they are used.
    pub(super) fn add_borrowed(&mut self, snapshot: VolumeEra) {
        let known = self.known.entry(snapshot.volume).or_default();
        known.era = known.era.max(snapshot.era.next());
        self.borrowed.insert(snapshot);
    }

    /// For each volume, an era after all its snapshots, and the regions' newest list.
    pub(super) fn newest(&self, catalog: &SnapshotCatalog) -> BTreeMap<VolumeId, RegionEra> {
        let mut all = self.known.clone();
        for (volume, table) in catalog.iter() {
            let known = all.entry(volume).or_default();
            known.era = known.era.max(table.era_for_new_session());
        }
        all
    }

    /// Moves each table past the regions, drops the snapshots that they have swept, and names those that only they know.
    pub(super) fn reconcile(self, catalog: &mut SnapshotCatalog, created: Timestamp) {
        for (volume, known) in self.known {
            let mut table = catalog.table(volume).clone();
            table.snapshots.retain(|era, _| !known.is_removed(*era));
            let first_unknown = table.era_for_new_session();
            let newest = known.newest_before(known.era);
            let possible = core::iter::successors(newest, |era: &Era| known.newest_before(*era));
            let unknown = possible.take_while(|era| *era >= first_unknown);
            let borrowed = self.borrowed.iter().filter(|it| it.volume == volume);
            let borrowed = borrowed.map(|it| it.era);
            for era in unknown.take(SNAPSHOTS_MAX).chain(borrowed) {
                if known.is_removed(era) || table.snapshots.contains_key(&era) {
                    continue;
                }
                let (id, name) = (
                    VolumeEra { volume, era },
                    format!("{RECOVERED_PREFIX}{}", era.0),
                );
                table.snapshots.insert(
                    era,
                    SnapshotInfo {
                        id,
                        name,
                        created,
                        nonce: 0,
                        is_temporary: false,
                        holders: BTreeSet::new(),
                    },
                );
            }
            // All sessions have ended, so no mount is in an earlier era.
            table.era = table.era.max(known.era);
            (table.floor, table.attempt) = (table.era, None);
            table.revision = table.revision.max(known.list.revision);
            table.request_sweep(true);
            catalog.insert(volume, table);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use polyfs_region::mem::MemKv;
    use polyfs_schema::snapshot::SnapshotList;

    #[test]
    fn a_lost_catalog_is_rebuilt_from_the_regions() {
        let volume = VolumeId::DEFAULT;
        let (mut swept, mut ahead, mut eras) =
            (MemKv::default(), MemKv::default(), Eras::default());
        era::learn(
            &mut swept,
            volume,
            &SnapshotList {
                revision: 7,
                until: Era(4),
                kept: [Era(1)].into(),
            },
        )
        .unwrap();
        era::raise(
            &mut ahead,
            VolumeEra {
                volume,
                era: Era(6),
            },
        )
        .unwrap();
        eras.add(&swept).unwrap();
        eras.add(&ahead).unwrap();
        let mut catalog = SnapshotCatalog::default();
        eras.reconcile(&mut catalog, Timestamp::default());
        let names: Vec<_> = catalog.snapshots().map(|it| it.name.as_str()).collect();
        assert_eq!(names, ["recovered-1", "recovered-4", "recovered-5"]);
        assert_eq!(
            (catalog.table(volume).era, catalog.table(volume).revision),
            (Era(6), 8)
        );
    }
}
