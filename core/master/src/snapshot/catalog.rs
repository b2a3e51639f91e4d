//! The master's replicated tables of snapshots, and what each log entry does to them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::{
    Era, GROUP_MAX, GroupError, GroupResult, Holder, NewSnapshot, SnapshotEntry, SnapshotError,
    SnapshotInfo, SnapshotTable, Trim, VolumeEra,
};
use polyfs_schema::time::Timestamp;

static EMPTY: SnapshotTable = SnapshotTable {
    era: Era(0),
    floor: Era(0),
    attempt: None,
    snapshots: BTreeMap::new(),
    revision: 0,
    urgent: 0,
    swept: 0,
    is_purged: false,
};

/// The tables of all volumes that have begun a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotCatalog(SortedMap<VolumeId, SnapshotTable>);

impl SnapshotCatalog {
    /// A volume's table, which may be empty.
    #[must_use]
    pub fn table(&self, volume: VolumeId) -> &SnapshotTable {
        self.0.get(&volume).unwrap_or(&EMPTY)
    }

    /// All tables.
    pub fn iter(&self) -> impl Iterator<Item = (VolumeId, &SnapshotTable)> {
        self.0.iter().map(|(volume, table)| (*volume, table))
    }

    /// The snapshots of all volumes.
    pub fn snapshots(&self) -> impl Iterator<Item = &SnapshotInfo> {
        self.0.values().flat_map(|table| table.snapshots.values())
    }

    /// One snapshot.
    #[must_use]
    pub fn get(&self, id: VolumeEra) -> Option<&SnapshotInfo> {
        self.table(id.volume).snapshots.get(&id.era)
    }

    /// The result of a request for a group, if it has succeeded already or cannot succeed.
    #[must_use]
    pub fn outcome(&self, all: &[NewSnapshot]) -> Option<GroupResult> {
        let is_ordered = all.is_sorted_by(|a, b| a.volume < b.volume);
        if !is_ordered || !(1..=GROUP_MAX).contains(&all.len()) {
            return Some(Err(GroupError::of(all, SnapshotError::TooMany)));
        }
        let outcomes = Vec::from_iter(all.iter().map(|it| self.table(it.volume).outcome(it)));
        let is_whole = outcomes.iter().all(|it| matches!(it, Some(Ok(_))));
        let mut taken = Vec::new();
        for (new, outcome) in all.iter().zip(outcomes) {
            let error = match outcome {
                None => continue,
                Some(Ok(snapshot)) if is_whole => {
                    taken.push(snapshot);
                    continue;
                }
                // The others can no longer be of its instant.
                Some(Ok(snapshot)) => SnapshotError::Exists(snapshot.name),
                Some(Err(error)) => error,
            };
            return Some(Err(GroupError::of(core::slice::from_ref(new), error)));
        }
        is_whole.then_some(Ok(taken))
    }

    /// Replaces a volume's table, outside the log: for restoring and recovery.
    pub fn insert(&mut self, volume: VolumeId, table: SnapshotTable) {
        self.0.insert(volume, table);
    }

    /// Applies an entry. A repeated or outdated one changes nothing.
    ///
    /// # Errors
    /// If it removes a mounted snapshot, or pins a missing one.
    pub fn apply(&mut self, entry: SnapshotEntry, now: Timestamp) -> Result<(), SnapshotError> {
        match entry {
            SnapshotEntry::Begin { id, attempt } => {
                if self.table(id.volume).era == id.era {
                    let table = self.0.entry(id.volume).or_default();
                    table.abort();
                    (table.era, table.attempt) = (id.era.next(), Some(attempt));
                }
            }
            SnapshotEntry::Commit { new, attempt } => {
                if let Some(table) = self.attempting(new.volume, attempt) {
                    table.commit(new, now);
                }
            }
            SnapshotEntry::CommitGroup { all, attempt } => {
                let is_whole = all.iter().all(|new| {
                    let table = self.table(new.volume);
                    table.attempt == Some(attempt) && table.outcome(new).is_none()
                });
                for new in all {
                    match self.attempting(new.volume, attempt) {
                        Some(table) if is_whole => table.commit(new, now),
                        Some(table) => table.abort(),
                        None => {}
                    }
                }
            }
            SnapshotEntry::Abort { volume, attempt } => {
                if let Some(table) = self.attempting(volume, attempt) {
                    table.abort();
                }
            }
            SnapshotEntry::Remove(id) => {
                if let Some(table) = self.0.get_mut(&id.volume) {
                    table.remove(id.era)?;
                }
            }
            SnapshotEntry::Trim(trim) => {
                self.trim(&trim);
            }
            SnapshotEntry::Pin(id, holder) => self.pin(id, holder)?,
            SnapshotEntry::Swept { volume, revision } => {
                if let Some(table) = self.0.get_mut(&volume) {
                    table.swept = table.swept.max(revision);
                }
            }
        }
        Ok(())
    }

    /// Returns whether it removed the snapshots. It removes none after another removal, or if one has gained a holder.
    pub(crate) fn trim(&mut self, trim: &Trim) -> bool {
        let Some(table) = self.0.get_mut(&trim.volume) else {
            return false;
        };
        let is_unheld = |era| {
            table
                .snapshots
                .get(era)
                .is_some_and(|it| it.holders.is_empty())
        };
        let is_valid = table.revision == trim.revision && trim.eras.iter().all(is_unheld);
        if is_valid {
            table.snapshots.retain(|era, _| !trim.eras.contains(era));
            table.request_sweep(true);
        }
        is_valid
    }

    fn attempting(&mut self, volume: VolumeId, attempt: u64) -> Option<&mut SnapshotTable> {
        self.0
            .get_mut(&volume)
            .filter(|it| it.attempt == Some(attempt))
    }

    /// A writable session was opened. It missed the hold of a running attempt, which therefore aborts.
    pub fn session_opened(&mut self, volume: VolumeId) {
        if let Some(table) = self.0.get_mut(&volume) {
            table.abort();
        }
    }

    /// Adds a holder.
    ///
    /// # Errors
    /// If there is no such snapshot.
    pub fn pin(&mut self, id: VolumeEra, holder: Holder) -> Result<(), SnapshotError> {
        let found = self
            .0
            .get_mut(&id.volume)
            .and_then(|it| it.snapshots.get_mut(&id.era));
        let missing = || SnapshotError::NotFound(format!("with ID {}", id.era.0));
        found.ok_or_else(missing)?.holders.insert(holder);
        Ok(())
    }

    /// Makes these the only snapshots with this holder.
    pub fn set_pins(&mut self, holder: Holder, pins: &BTreeSet<VolumeEra>) {
        for snapshot in self.0.values_mut().flat_map(|it| it.snapshots.values_mut()) {
            match pins.contains(&snapshot.id) {
                true => snapshot.holders.insert(holder),
                false => snapshot.holders.remove(&holder),
            };
        }
    }

    /// Removes the temporary snapshots whose only holders are purged clones, so that their space returns at once.
    pub(crate) fn follow_clones(&mut self, exists: impl Fn(VolumeId) -> bool) {
        let is_gone = |holder: &Holder| matches!(holder, Holder::Volume(id) if !exists(*id));
        for table in self.0.values_mut() {
            let before = table.snapshots.len();
            table.snapshots.retain(|_, it| {
                !it.is_temporary || it.holders.is_empty() || !it.holders.iter().all(is_gone)
            });
            if table.snapshots.len() < before {
                table.request_sweep(true);
            }
        }
    }

    /// The snapshots that have this holder.
    #[must_use]
    pub fn pinned_by(&self, holder: Holder) -> Vec<VolumeEra> {
        self.snapshots()
            .filter(|it| it.holders.contains(&holder))
            .map(|it| it.id)
            .collect()
    }

    /// Drops every holder for which `keep` is false.
    pub fn release(&mut self, keep: impl Fn(Holder) -> bool) {
        for snapshot in self.0.values_mut().flat_map(|it| it.snapshots.values_mut()) {
            snapshot.holders.retain(|holder| keep(*holder));
        }
    }

    /// Removes the unheld snapshots of purged volumes, and their tables once nothing is left.
    pub(crate) fn follow_purges(&mut self, is_purged: impl Fn(VolumeId) -> bool) {
        for (_, table) in self.0.iter_mut().filter(|(volume, _)| is_purged(**volume)) {
            let before = table.snapshots.len();
            table.snapshots.retain(|_, it| !it.holders.is_empty());
            // The first sweep also raises the era in every region, so that the purge spares held snapshots.
            if !table.is_purged || table.snapshots.len() < before {
                (table.is_purged, table.attempt) = (true, None);
                table.request_sweep(true);
            }
        }
        self.0
            .retain(|_, it| !(it.is_purged && it.snapshots.is_empty() && it.is_swept()));
    }
}
