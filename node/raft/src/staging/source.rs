//! Reads the patches that a leader sends, from a view of its state.

use bytes::Bytes;
use polyfs_replication::catch_up::{difference, equal_pages};
use polyfs_schema::catch_up::{ChunkPatch, Fingerprint, KeyListing, StatePatch, Table};
use polyfs_schema::limits::{FRAME_HEADER_BYTES_MAX, PAGE_BYTES};
use polyfs_schema::old_pages::PageMask;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::overlay::{Overlay, hash_pages, read_pages};
use crate::holding::Holding;

/// A patch of records is complete at this size, since it travels in a frame's header. One record is far smaller.
const RECORD_BYTES: usize = FRAME_HEADER_BYTES_MAX / 4;
/// A patch of chunks is complete at this many stored pages.
const PAGES: u32 = 256;
/// It has at most this many chunks, each of which may cost a seek.
pub(crate) const PATCH_CHUNKS_MAX: usize = 64;

/// The work for one patch.
pub(crate) enum Job {
    /// The patch has no payload.
    Ready(StatePatch),
    /// The receiver lacks these chunks.
    Missing(Vec<Bytes>),
    /// The receiver has other versions of these chunks.
    Changed(Vec<Bytes>),
}

/// A leader's state at one log position.
pub(crate) struct Source<'v, D: Dir> {
    pub(crate) view: &'v StateView<D>,
    pub(crate) holding: Holding,
}

impl<D: Dir> Source<'_, D> {
    /// The next keys of a table.
    pub(crate) fn list(
        &self,
        table: Table,
        from: &[u8],
        limit: usize,
    ) -> Result<KeyListing, StoreError> {
        Overlay::plain(self.view, self.holding).list(table, (from, None), limit)
    }

    /// The jobs that make the receiver's part of a range equal to this state's.
    pub(crate) fn plan(
        &self,
        table: Table,
        own: &KeyListing,
        other: &KeyListing,
    ) -> Result<Vec<Job>, StoreError> {
        let (found, mut jobs) = (difference(own, other), Vec::new());
        if !found.deleted.is_empty() {
            let keys = found.deleted.into_iter().map(Bytes::copy_from_slice);
            jobs.push(Job::Ready(StatePatch::Delete(table, keys.collect())));
        }
        if table == Table::Chunks {
            jobs.extend(self.group(&found.changed)?.into_iter().map(Job::Changed));
            jobs.extend(self.group(&found.missing)?.into_iter().map(Job::Missing));
            return Ok(jobs);
        }
        let (mut records, mut bytes) = (Vec::new(), 0);
        for key in found.changed.into_iter().chain(found.missing) {
            let value = Overlay::plain(self.view, self.holding).record(key)?;
            let value = value.expect("a view has the keys that it listed");
            bytes += key.len() + value.len();
            records.push((Bytes::copy_from_slice(key), Bytes::from(value)));
            if bytes >= RECORD_BYTES {
                jobs.push(Job::Ready(StatePatch::Records(std::mem::take(
                    &mut records,
                ))));
                bytes = 0;
            }
        }
        if !records.is_empty() {
            jobs.push(Job::Ready(StatePatch::Records(records)));
        }
        Ok(jobs)
    }

    /// Divides chunks among patches.
    fn group(&self, keys: &[&[u8]]) -> Result<Vec<Vec<Bytes>>, StoreError> {
        let (mut all, mut current, mut pages) = (Vec::new(), Vec::new(), 0);
        for key in keys {
            let map = self.view.chunk_map(self.holding.lineage, key)?;
            let count = map.map_or(0, |it| it.mask().count());
            current.push(Bytes::copy_from_slice(key));
            pages += count;
            if pages >= PAGES || current.len() == PATCH_CHUNKS_MAX {
                all.push(std::mem::take(&mut current));
                pages = 0;
            }
        }
        if !current.is_empty() {
            all.push(current);
        }
        Ok(all)
    }

    /// The patch and payload of one chunk, for a receiver that has the pages `held`.
    pub(crate) fn patch(
        &self,
        key: &Bytes,
        held: &[(u16, Fingerprint)],
    ) -> Result<(ChunkPatch, Bytes), StoreError> {
        let map = self.view.chunk_map(self.holding.lineage, key)?;
        let map = map.expect("a view has the keys that it listed");
        let (pages, mut kept) = (map.mask(), PageMask::NONE);
        let mut content = read_pages(self.view, self.holding.lineage, key, pages)?;
        if !held.is_empty() {
            kept = equal_pages(&hash_pages(pages, &content), held);
            let mut differing = Vec::new();
            for (page, bytes) in pages.ranges().flatten().zip(content.chunks(PAGE_BYTES)) {
                if !kept.contains(page) {
                    differing.extend_from_slice(bytes);
                }
            }
            content = differing.into();
        }
        let patch = ChunkPatch {
            key: key.clone(),
            stamp: map.stamp(),
            kept,
            sent: pages.without(kept),
        };
        Ok((patch, content))
    }
}
