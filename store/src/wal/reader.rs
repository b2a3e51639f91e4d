//! Loading entries that are no longer cached.
//!
//! Each record's CRC, group, index and term are checked against the index. Many threads may read at once, and nothing
//! is cached here.

use std::sync::Arc;

use polyfs_collections::CompactSort as _;

use super::error::{LogError, Poison};
use super::index::{Found, Located};
use super::record::{self, LogEntry, Record};
use super::segment::{Files, Window};
use crate::disk::Dir;

/// How much is read at once, so that neighbouring entries cost one read.
const AHEAD_BYTES: usize = 128 << 10;

/// Reads entries back from the segments. Every method may block on the disk.
pub struct LogReader<D: Dir> {
    pub(crate) files: Arc<Files<D::Disk>>,
    pub(crate) poison: Poison,
}

impl<D: Dir> Clone for LogReader<D> {
    fn clone(&self) -> Self {
        Self {
            files: Arc::clone(&self.files),
            poison: self.poison.clone(),
        }
    }
}

impl<D: Dir> LogReader<D> {
    /// Loads the stored ones among `found`, keeping their order.
    ///
    /// # Errors
    /// `Damaged` if the bytes are not the entry. That is corruption if [`super::LogIndex::is_current`] still returns
    /// true; otherwise the entry was purged meanwhile. Also `Disk` and `Poisoned`.
    pub fn load(&self, found: Vec<Found>) -> Result<Vec<LogEntry>, LogError> {
        self.poison.check()?;
        let mut window = None;
        let mut entries = Vec::with_capacity(found.len());
        // In file order: the entries of many groups are interleaved, and each would cost a read while the log waits.
        let mut found = Vec::from_iter(found.into_iter().enumerate());
        found.compact_sort_by_key(|(_, one)| match one {
            Found::Cached(_) => None,
            Found::Stored(located) => Some((located.at.segment.0, located.at.offset)),
        });
        for (position, one) in found {
            let entry = match one {
                Found::Cached(entry) => entry,
                Found::Stored(located) => {
                    let window =
                        window.get_or_insert_with(|| Window::new(&self.files, AHEAD_BYTES));
                    load_one(window, &located)?
                }
            };
            entries.push((position, entry));
        }
        entries.compact_sort_by_key(|(position, _)| *position);
        Ok(entries.into_iter().map(|(_, entry)| entry).collect())
    }
}

fn load_one<K: crate::disk::Disk>(
    window: &mut Window<'_, K>,
    want: &Located,
) -> Result<LogEntry, LogError> {
    let (segment, offset) = (want.at.segment, u64::from(want.at.offset));
    let damaged = |what| LogError::Damaged {
        segment: segment.0,
        offset,
        what,
    };
    let bytes = usize::try_from(want.at.bytes).expect("usize has at least 32 bits");
    let bytes = window
        .get(segment, offset, bytes)?
        .ok_or(damaged("a record beyond the segment"))?;
    match record::decode(bytes) {
        Ok((Record::Entry { group, entry }, used))
            if used == bytes.len()
                && (group, entry.index, entry.term) == (want.group, want.index, want.term) =>
        {
            Ok(entry)
        }
        Ok(_) => Err(damaged("the record differs from the one written there")),
        Err(_) => Err(damaged("a record fails its checksum")),
    }
}
