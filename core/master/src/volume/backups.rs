//! The master's table of the last backup of each volume on each target.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::Era;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::VolumeRecord;
use polyfs_schema::volume::backup::{
    BackupEntry, BackupInfo, BackupKey, BackupRecord, TEXT_BYTES_MAX,
};

use crate::entry::Reply;

/// The list of all series must fit in one frame.
const SERIES_MAX: usize = 1024;

/// The replicated records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BackupTable(SortedMap<BackupKey, BackupRecord>);

impl BackupTable {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&BackupKey, &BackupRecord)> {
        self.0.iter()
    }

    pub(crate) fn insert(&mut self, key: BackupKey, record: BackupRecord) {
        self.0.insert(key, record);
    }

    /// Applies an entry about a volume that exists.
    pub(crate) fn apply(&mut self, BackupEntry { key, attempt }: BackupEntry) -> Reply {
        let Some(mut new) = attempt else {
            self.0.remove(&key);
            return Reply::Done;
        };
        let last = new.last.iter().flat_map(|it| [&it.id, &it.snapshot_prefix]);
        let texts = last.chain([&key.target, &new.host]).chain(&new.error);
        let longest = texts.map(|it| it.len()).max();
        let is_full = self.0.len() >= SERIES_MAX && !self.0.contains_key(&key);
        if longest > Some(TEXT_BYTES_MAX) || is_full {
            return Reply::TooLarge;
        }
        let stored = self.0.entry(key).or_default();
        let era = |record: &BackupRecord| record.last.as_ref().map(|it| it.era);
        // A delayed duplicate must neither make the backup look older nor hide a later failure.
        if new.last.is_some() && era(&new) <= era(stored) {
            return Reply::Done;
        }
        new.last = new.last.or(stored.last.take());
        new.interval = new.interval.or(stored.interval);
        *stored = new;
        Reply::Done
    }

    pub(crate) fn forget_volume(&mut self, volume: VolumeId) {
        self.0.retain(|key, _| key.volume != volume);
    }

    /// Gives a volume's series to the volume that takes its name, whose eras start again.
    pub(crate) fn transfer(&mut self, from: VolumeId, to: VolumeId) {
        for (mut key, mut record) in core::mem::take(&mut self.0) {
            if key.volume == from {
                key.volume = to;
                if let Some(last) = &mut record.last {
                    last.era = Era(0);
                }
            }
            self.0.insert(key, record);
        }
    }

    /// The series of the volumes that are not removed.
    pub(crate) fn list(
        &self,
        volumes: &SortedMap<VolumeId, VolumeRecord>,
        now: Timestamp,
    ) -> Vec<BackupInfo> {
        // A backup from the future must not look fresh until then.
        let age = |created: Timestamp| match now.seconds.saturating_sub(created.seconds) {
            age if created.is_far_after(now) => age,
            age => age.max(0),
        };
        let describe = |(key, record): (&BackupKey, &BackupRecord)| {
            let volume = volumes.get(&key.volume).filter(|it| it.phase.is_live())?;
            let last = record.last.as_ref();
            Some(BackupInfo {
                key: key.clone(),
                volume: volume.name.clone(),
                record: record.clone(),
                age_seconds: last.map(|it| age(it.created).unsigned_abs()),
            })
        };
        self.0.iter().filter_map(describe).collect()
    }
}
