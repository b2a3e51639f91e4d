//! The ranges of a surviving chunk whose writes its replica had missed (P15).
//!
//! The chunk keeps its name and its pages. Only a recovery at level 8 creates the record, which takes the key that a
//! placeholder has for its rewritten ranges.

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_collections::CompactSort as _;
use polyfs_schema::codec;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::Era;

use super::{CHUNK_END, RANGES_MAX, is_placeholder, key_of};
use crate::snapshot::era;

const RECORD_NAME: &str = "missed ranges";
const RECORD_VERSION: u8 = 1;

/// A start and an end, the first era in which that range is lost, and the era in which it was written again.
type Entry = (u32, u32, Era, Option<Era>);

/// The record of one chunk, sorted by start.
pub(crate) struct MissedRanges(Vec<Entry>);

impl MissedRanges {
    /// `None` for a chunk that has missed nothing, and for a placeholder.
    pub(crate) fn of(state: &dyn KvRead, chunk: &ChunkName) -> Result<Option<Self>, KvError> {
        if is_placeholder(chunk) {
            return Ok(None);
        }
        let decode = |value: Vec<u8>| codec::decode_versioned(RECORD_NAME, RECORD_VERSION, &value);
        let entries = state.get(&key_of(chunk))?.map(decode).transpose()?;
        Ok(entries.map(Self))
    }

    /// The record of a chunk that is lost in all snapshots before `era`.
    pub(crate) fn whole_before(era: Era) -> Self {
        Self(Vec::from([(0, CHUNK_END, Era(0), Some(era))]))
    }

    /// The lost parts of a range, at a snapshot or else at present.
    pub(crate) fn within(&self, snapshot: Option<Era>, range: Range<u32>) -> Vec<Range<u32>> {
        let is_lost = |(_, _, since, until): &&Entry| match snapshot {
            Some(era) => *since <= era && until.is_none_or(|it| era < it),
            None => until.is_none(),
        };
        let lost = self.0.iter().filter(is_lost);
        let clipped = lost.map(|it| it.0.max(range.start)..it.1.min(range.end));
        clipped.filter(|it| !it.is_empty()).collect()
    }

    /// The record after a write of these ranges (offset, length). `None` if it would be too large.
    pub(crate) fn after_write(mut self, era: Era, parts: &[(u32, u32)]) -> Option<Self> {
        for &(offset, len) in parts {
            for entry @ (start, end, since, until) in core::mem::take(&mut self.0) {
                let (from, to) = (start.max(offset), end.min(offset + len));
                if until.is_some() || from >= to {
                    self.0.push(entry);
                    continue;
                }
                self.0.push((start, from, since, None));
                // Snapshots from before this write still lack the bytes.
                self.0
                    .extend((since < era).then_some((from, to, since, Some(era))));
                self.0.push((to, end, since, None));
            }
        }
        self.0.retain(|it| it.0 < it.1);
        self.0.compact_sort_by_key(|it| it.0);
        self.0.dedup_by(|next, previous| {
            let continues = (previous.1, previous.2, previous.3) == (next.0, next.2, next.3);
            if continues {
                previous.1 = next.1;
            }
            continues
        });
        (self.0.len() <= RANGES_MAX).then_some(self)
    }

    /// Writes the record. A chunk that lacks nothing any more has none.
    pub(crate) fn store(&self, state: &mut dyn Kv, chunk: &ChunkName) -> Result<(), KvError> {
        if self.0.is_empty() {
            return state.delete(&key_of(chunk));
        }
        let value = codec::encode_versioned(RECORD_VERSION, &self.0);
        state.put(&key_of(chunk), &value)
    }

    /// Marks ranges as lost. Snapshots before `era` keep them, and so do those before the region's era: the replica has all
    /// of their writes.
    pub(crate) fn add(
        state: &mut dyn Kv,
        chunk: &ChunkName,
        ranges: &[Range<u32>],
        era: Era,
    ) -> Result<(), KvError> {
        let mut record = Self::of(state, chunk)?.unwrap_or(Self(Vec::new()));
        let since = era.max(era::of(state, chunk.volume())?.era);
        for range in ranges {
            let known = record.within(None, range.clone());
            let known: Vec<_> = known.iter().map(|it| (it.start, it.end, since)).collect();
            for new in super::gaps(known.iter(), range.clone()) {
                record.0.push((new.start, new.end, since, None));
            }
            record.0.compact_sort_by_key(|it| it.0);
        }
        record.store(state, chunk)
    }
}
