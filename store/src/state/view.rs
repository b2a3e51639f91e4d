//! The last commit, pinned: for queries and for sending snapshots (P5).
//!
//! Everything that a view shows, including file data, stays readable for as long as the view is held.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes as Content;
use polyfs_schema::ids::{GroupId, Lineage};
use polyfs_schema::old_pages::PageMask;

use super::batch::{self, LineageState};
use super::db::Inner;
use super::error::StoreError;
use super::kv::Rows;
use super::layer_stack::LayerSet;
use super::layers::{Layers, Pages, State};
use super::record::{GroupRecord, StoredKey};
use crate::disk::Dir;
use crate::extents::{CachePolicy, ChunkPages, PageMap, PageMaps, ReadGuard};

/// A read-only snapshot of the whole state. Hold it no longer than needed: dropped space waits for it, and what it
/// shows stays in memory or in the database.
pub struct StateView<D: Dir> {
    // Dropped in this order: the snapshot before the space it refers to.
    layer_set: LayerSet,
    _guard: ReadGuard,
    inner: Arc<Inner<D>>,
    cache_policy: CachePolicy,
}

impl<D: Dir> Drop for StateView<D> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.inner.stack().leave(self.layer_set.at);
        }
    }
}

impl<D: Dir> StateView<D> {
    pub(super) fn new(inner: Arc<Inner<D>>) -> Result<Self, StoreError> {
        inner.poison.check()?;
        // The lock excludes commits, so nothing that the view shows can be retired before it enters its epoch.
        let mut stack = inner.stack();
        let (guard, layer_set) = (inner.data.enter(), stack.enter());
        drop(stack);
        Ok(Self {
            layer_set,
            _guard: guard,
            inner,
            cache_policy: CachePolicy::Fill,
        })
    }

    /// Makes large reads of uncached file data bypass the page cache. For data that the recipient caches itself.
    #[must_use]
    pub fn streaming(mut self) -> Self {
        self.cache_policy = CachePolicy::BypassIfLarge;
        self
    }

    pub(super) fn layers(&self) -> Layers<'_, D> {
        Layers {
            inner: &self.inner,
            own: None,
            layer_set: &self.layer_set,
        }
    }

    /// Runs a batch's `work` without any effect, so that what it reads is cached afterwards. It sees its own changes of
    /// keys, but not of chunks, and cannot write extents.
    pub fn dry_run(&self, lineage: Lineage, work: impl FnOnce(LineageState<'_, D>)) {
        batch::dry_run(&self.layers(), lineage, work);
    }

    /// The value of a key.
    ///
    /// # Errors
    /// `Corrupt`, I/O errors.
    pub fn get(&self, lineage: Lineage, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let found = self.layers().get::<State>(&StoredKey::new(lineage, key))?;
        Ok(found.map(|value| value.to_vec()))
    }

    /// Up to `limit` keys from `from` on and below `to` (None: the lineage's end) with their values, in order. Go on
    /// from the last key with a zero byte appended.
    ///
    /// # Errors
    /// `Corrupt`, I/O errors.
    pub fn scan(
        &self,
        lineage: Lineage,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Rows, StoreError> {
        self.layers().scan((lineage, from, to), limit)
    }

    /// Up to `limit` keys from `from` on and below `to` (None: the lineage's end); their values are not looked at.
    ///
    /// # Errors
    /// I/O errors.
    pub fn keys(
        &self,
        lineage: Lineage,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        self.layers().keys::<State>((lineage, from, to), limit)
    }

    /// The lineages that have keys or chunks here.
    ///
    /// # Errors
    /// I/O errors.
    pub fn lineages(&self) -> Result<BTreeSet<Lineage>, StoreError> {
        self.layers().lineages()
    }

    /// Up to `limit` keys of chunks from `from` on and below `to` (None: the lineage's end).
    ///
    /// # Errors
    /// I/O errors.
    pub fn chunk_keys(
        &self,
        lineage: Lineage,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        self.layers().keys::<Pages>((lineage, from, to), limit)
    }

    /// The page map of a chunk: which of its pages were ever written.
    ///
    /// # Errors
    /// `Corrupt`, I/O errors.
    pub fn chunk_map(
        &self,
        lineage: Lineage,
        chunk: &[u8],
    ) -> Result<Option<Arc<PageMap>>, StoreError> {
        self.layers().load_map(lineage, chunk)
    }

    /// Bytes of a chunk, zeros where nothing was written.
    ///
    /// # Errors
    /// `Corrupt`, I/O errors.
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub fn read_chunk(
        &self,
        lineage: Lineage,
        chunk: &[u8],
        offset: u64,
        len: usize,
    ) -> Result<Content, StoreError> {
        self.inner.fragmentation.note_activity();
        self.chunks(lineage)
            .read_with(self.cache_policy, chunk, offset, len)
    }

    /// Records that a client reads `len` bytes of a chunk. Long reads give its defragmentation priority.
    pub fn note_read(&self, lineage: Lineage, chunk: &[u8], map: &PageMap, len: usize) {
        self.inner.fragmentation.note_read(lineage, chunk, map, len);
    }

    /// Verifies a whole chunk on the disk, bypassing the page cache. Returns false if it does not exist.
    ///
    /// # Errors
    /// `Corrupt`, I/O errors.
    pub fn verify_chunk(&self, lineage: Lineage, chunk: &[u8]) -> Result<bool, StoreError> {
        self.chunks(lineage).verify(chunk)
    }

    /// The pages of a chunk that fail their checksums on the disk.
    ///
    /// # Errors
    /// `Corrupt` if the page map is; I/O errors.
    pub fn damaged_pages(&self, lineage: Lineage, chunk: &[u8]) -> Result<PageMask, StoreError> {
        self.chunks(lineage).damaged(chunk)
    }

    /// Whether reading these bytes would probably block on the disk.
    ///
    /// # Errors
    /// `Corrupt`, I/O errors.
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub fn chunk_read_waits(
        &self,
        lineage: Lineage,
        chunk: &[u8],
        offset: u64,
        len: usize,
    ) -> Result<bool, StoreError> {
        self.chunks(lineage).read_waits(chunk, offset, len)
    }

    pub(super) fn chunks(&self, lineage: Lineage) -> ChunkPages<'_, D, ViewMaps<'_, D>> {
        let maps = ViewMaps {
            view: self,
            lineage,
        };
        ChunkPages {
            files: &*self.inner.data,
            maps,
        }
    }

    /// A group's record.
    ///
    /// # Errors
    /// `CorruptRecord`, I/O errors.
    pub fn get_group(&self, group: GroupId) -> Result<Option<GroupRecord>, StoreError> {
        self.layers().group(group)
    }

    /// All groups, in order.
    ///
    /// # Errors
    /// `CorruptRecord`, I/O errors.
    pub fn groups(&self) -> Result<Vec<(GroupId, GroupRecord)>, StoreError> {
        self.layers().groups()
    }

    /// A record of the node itself.
    ///
    /// # Errors
    /// `CorruptRecord`, I/O errors.
    pub fn get_node(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.layers().node(name)
    }
}

pub(super) struct ViewMaps<'a, D: Dir> {
    view: &'a StateView<D>,
    lineage: Lineage,
}

impl<D: Dir> PageMaps for ViewMaps<'_, D> {
    fn lineage(&self) -> Lineage {
        self.lineage
    }

    fn load(&self, key: &[u8]) -> Result<Option<Arc<PageMap>>, StoreError> {
        self.view.chunk_map(self.lineage, key)
    }
}
