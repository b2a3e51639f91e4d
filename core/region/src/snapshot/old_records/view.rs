//! A metadata region's state at a snapshot.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::kv::{KvError, KvRead, Pair};
use polyfs_schema::records::key;
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::VolumeEra;

use super::version::{self, Version};

/// The most records that a scan reads at a time.
const PAGE_MAX: usize = 512;

/// Shows one volume's records as they were at a snapshot, and other volumes' as they are. It has no intents, locks or
/// leases. It is stable once the region's era is later than the snapshot's.
#[derive(Clone, Copy)]
pub struct SnapshotView<'a> {
    state: &'a dyn KvRead,
    id: VolumeEra,
}

impl<'a> SnapshotView<'a> {
    /// The view of `state` at a snapshot.
    #[must_use]
    pub const fn new(state: &'a dyn KvRead, id: VolumeEra) -> Self {
        Self { state, id }
    }

    /// Merges one page of live records of one kind with one of versions. Also returns the key to continue from.
    fn page(&self, from: &[u8], to: &[u8], size: usize) -> Result<(Vec<Pair>, Vec<u8>), KvError> {
        let successor = |key: &[u8]| [key, &[0]].concat();
        let live = self.state.scan(from, to, size)?;
        let mut end = live
            .get(size - 1)
            .map_or_else(|| to.to_vec(), |(key, _)| successor(key));
        let versions = self
            .state
            .scan(&version::bound(from), &version::bound(&end), size)?;
        let mut merged: SortedMap<_, _> = live
            .into_iter()
            .map(|(key, value)| (key, Some(value)))
            .collect();
        for pair in versions.iter().rev() {
            let Version { live, era, record } = Version::decode(pair)?;
            if era > self.id.era && record.volume == self.id.volume {
                merged.insert(live, record.value.map(Vec::from));
            }
        }
        if let Some(last) = versions.get(size - 1) {
            // The page may end within this record's versions.
            let key = Version::decode(last)?.live;
            end = successor(&key);
            let value = self.get(&key)?;
            merged.insert(key, value);
        }
        let complete = merged.into_iter().take_while(|(key, _)| *key < end);
        Ok((
            complete
                .filter_map(|(key, value)| Some((key, value?)))
                .collect(),
            end,
        ))
    }
}

impl KvRead for SnapshotView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        if version::is_versioned(key) {
            if let Some(pair) = version::after(self.state, key, self.id.era, 1)?.first() {
                let record = Version::decode(pair)?.record;
                if record.volume == self.id.volume {
                    return Ok(record.value.map(Vec::from));
                }
            }
        } else if key::place_of(key).is_some() {
            return Ok(None);
        }
        self.state.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        let mut found = Vec::new();
        for kind in version::KINDS {
            let (start, end) = ([*kind as u8], [*kind as u8 + 1]);
            let (mut from, to) = (from.max(&start).to_vec(), to.min(&end));
            let mut size = limit.clamp(2, PAGE_MAX);
            while &from[..] < to && found.len() < limit {
                let (page, next) = self.page(&from, to, size)?;
                found.extend(page);
                (from, size) = (next, PAGE_MAX.min(size * 2));
            }
        }
        found.truncate(limit);
        Ok(found)
    }

    fn read_chunk(&self, _: &ChunkName, _: u32, _: u32) -> Result<Option<Bytes>, KvError> {
        Ok(None)
    }
}
