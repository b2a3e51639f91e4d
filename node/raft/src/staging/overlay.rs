//! Reads a state as it will be once its staged difference is merged.

use std::sync::Arc;

use bytes::Bytes;
use polyfs_collections::CompactSort as _;
use polyfs_schema::catch_up::{Fingerprint, KeyListing, PageHashes, StagedDifference, Table};
use polyfs_schema::ids::Lineage;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::stored::Stored as _;
use polyfs_store::disk::Dir;
use polyfs_store::extents::PageMap;
use polyfs_store::state::{StateView, StoreError};

use super::{base_of, keys, mask_key, whole};
use crate::holding::Holding;

/// Page checksums depend on the lineage, so replicas compare them as they would be in this one.
const COMMON_LINEAGE: Lineage = Lineage(0);

/// The concatenated content of some pages of a chunk.
pub(crate) fn read_pages<D: Dir>(
    view: &StateView<D>,
    lineage: Lineage,
    key: &[u8],
    pages: PageMask,
) -> Result<Bytes, StoreError> {
    let mut parts = Vec::new();
    for range in pages.ranges() {
        let offset = u64::from(range.start) * PAGE_BYTES as u64;
        parts.push(view.read_chunk(lineage, key, offset, range.len() * PAGE_BYTES)?);
    }
    Ok(match &parts[..] {
        [one] => one.clone(),
        _ => parts.concat().into(),
    })
}

/// Hashes the result of [`read_pages`].
pub(crate) fn hash_pages(pages: PageMask, content: &[u8]) -> PageHashes {
    let hashes = content.chunks(PAGE_BYTES).map(Fingerprint::of);
    pages.ranges().flatten().zip(hashes).collect()
}

/// The pages of a chunk that one lineage supplies.
type Layer = (Lineage, Arc<PageMap>);

/// A base, and the difference that is staged on it.
pub(crate) struct Overlay<'v, D: Dir> {
    view: &'v StateView<D>,
    base: Option<Holding>,
    staged: Option<StagedDifference>,
}

impl<'v, D: Dir> Overlay<'v, D> {
    /// A leader's state, on which nothing is staged.
    pub(crate) const fn plain(view: &'v StateView<D>, holding: Holding) -> Self {
        Self {
            view,
            base: Some(holding),
            staged: None,
        }
    }

    /// A receiver's state.
    pub(crate) fn staged(view: &'v StateView<D>, staged: StagedDifference) -> Self {
        Self {
            view,
            base: base_of(&staged),
            staged: Some(staged),
        }
    }

    /// Lists a range, or as much of it as `limit` stored keys cover.
    pub(crate) fn list(
        &self,
        table: Table,
        range: (&[u8], Option<&[u8]>),
        limit: usize,
    ) -> Result<KeyListing, StoreError> {
        let changes = self.staged.map(|it| whole(it.changes));
        let mut all = Vec::new();
        for holding in self.base.into_iter().chain(changes) {
            all.extend(keys(self.view, holding, table, range, limit + 1)?);
        }
        all.compact_sort();
        all.dedup();
        let mut listing = KeyListing {
            items: Vec::new(),
            rest: all.get(limit).cloned().map(Bytes::from),
        };
        for key in all.into_iter().take(limit) {
            let fingerprint = match table {
                Table::Records => self.record(&key)?.map(|value| Fingerprint::of(&value)),
                Table::Chunks => self.chunk_fingerprint(&key)?,
            };
            listing
                .items
                .extend(fingerprint.map(|it| (Bytes::from(key), it)));
        }
        Ok(listing)
    }

    /// The value of a record.
    pub(crate) fn record(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        if let Some(staged) = self.staged {
            let value = self.view.get(staged.changes, key)?;
            if value.is_some() || self.mask(Table::Records, key)?.is_some() {
                return Ok(value);
            }
        }
        let lineage = self.base.and_then(|base| base.lineage_of(key));
        lineage.map_or(Ok(None), |lineage| self.view.get(lineage, key))
    }

    /// Hashes a chunk's pages. Damaged ones are left out, so the leader sends them.
    pub(crate) fn page_hashes(&self, key: &[u8]) -> Result<PageHashes, StoreError> {
        let mut all = Vec::new();
        for (lineage, map) in self.layers(key)? {
            match read_pages(self.view, lineage, key, map.mask()) {
                Ok(content) => all.extend(hash_pages(map.mask(), &content)),
                Err(StoreError::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        all.compact_sort_by_key(|(page, _)| *page);
        Ok(all)
    }

    fn mask(&self, table: Table, key: &[u8]) -> Result<Option<PageMask>, StoreError> {
        let Some(staged) = self.staged else {
            return Ok(None);
        };
        let stored = self.view.get(staged.masks, &mask_key(table, key))?;
        Ok(stored.map(|it| PageMask::from_stored(&it)).transpose()?)
    }

    fn layer(&self, lineage: Option<Lineage>, key: &[u8]) -> Result<Option<Layer>, StoreError> {
        let Some(lineage) = lineage else {
            return Ok(None);
        };
        Ok(self.view.chunk_map(lineage, key)?.map(|map| (lineage, map)))
    }

    /// The staged pages of a chunk, then those that remain of the base. Empty if it does not exist.
    fn layers(&self, key: &[u8]) -> Result<Vec<Layer>, StoreError> {
        let new = self.layer(self.staged.map(|it| it.changes), key)?;
        let mut old = self.layer(self.base.and_then(|base| base.lineage_of(key)), key)?;
        if let Some(kept) = self.mask(Table::Chunks, key)? {
            old = old
                .filter(|_| new.is_some())
                .map(|(lineage, map)| (lineage, Arc::new(map.only(kept))));
        }
        Ok(new.into_iter().chain(old).collect())
    }

    /// Covers the chunk's stamp and page checksums, and reads no file data.
    fn chunk_fingerprint(&self, key: &[u8]) -> Result<Option<Fingerprint>, StoreError> {
        let layers = self.layers(key)?;
        let Some(((lineage, top), below)) = layers.split_first() else {
            return Ok(None);
        };
        let predates_stamps = |it: StagedDifference| !it.is_stamped && it.changes != *lineage;
        if self.staged.is_some_and(predates_stamps) {
            return Ok(Some(Fingerprint::UNKNOWN));
        }
        let mut map = top.moved(key, *lineage, COMMON_LINEAGE);
        for (lineage, old) in below {
            map.absorb(&old.moved(key, *lineage, COMMON_LINEAGE));
        }
        let mut bytes = map.stamp().to_le_bytes().to_vec();
        for (page, checksum) in map.checksums() {
            bytes.push(page);
            bytes.extend(checksum);
        }
        Ok(Some(Fingerprint::of(&bytes)))
    }
}
