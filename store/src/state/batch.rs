//! One write transaction over the state of any number of groups.
//!
//! State, page maps, group records and block allocations are committed together or not at all. A commit is visible at
//! once, in memory, and durable with the next checkpoint.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes as Content;
use polyfs_schema::ids::{GroupId, Lineage};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::PageMask;

use super::db::Inner;
use super::error::StoreError;
use super::kv::{RegionKv, Rows};
use super::layer_stack::{LayerSet, Turn};
use super::layers::{Groups, Layers, Node, Pages, State, TableKind};
use super::pending::{Tables, Viewed};
use super::record::{GroupRecord, StoredKey};
use crate::disk::Dir;
use crate::extent_ref::ExtentRef;
use crate::extents::Pin;
use crate::extents::{Changes, ChunkPages, PageMap, PageMaps, PageMapsMut};

/// A write transaction. Dropping it aborts it.
pub struct StateBatch<'a, D: Dir> {
    inner: &'a Inner<D>,
    layer_set: LayerSet,
    own: Tables,
    changes: Changes,
    failed: bool,
    // Released after the batch's blocks are returned.
    _turn: Turn,
}

/// Sets a key in a batch's own rows, which have a single version and no readers.
fn set<K: TableKind>(own: &mut Tables, key: &[u8], value: Option<K::Value>) {
    K::layer_mut(own).set(key.into(), value, 0, &Viewed::new());
}

impl<'a, D: Dir> StateBatch<'a, D> {
    pub(super) fn begin(inner: &'a Inner<D>) -> Result<Self, StoreError> {
        inner.poison.check()?;
        let turn = inner.writing.take();
        Ok(Self {
            inner,
            layer_set: inner.stack().newest(),
            own: Tables::default(),
            changes: Changes::default(),
            failed: false,
            _turn: turn,
        })
    }

    fn layers(&self) -> Layers<'_, D> {
        Layers {
            inner: self.inner,
            own: Some(&self.own),
            layer_set: &self.layer_set,
        }
    }

    /// The state and chunks of one lineage.
    ///
    /// # Errors
    /// Currently none.
    pub fn lineage(&mut self, lineage: Lineage) -> Result<LineageState<'_, D>, StoreError> {
        Ok(LineageState {
            inner: self.inner,
            layer_set: &self.layer_set,
            lineage,
            own: &mut self.own,
            changes: &mut self.changes,
            failed: &mut self.failed,
            is_dry_run: false,
            stamp: None,
        })
    }

    /// Sets a group's record. `applied` is the index of the last entry in its state.
    ///
    /// # Errors
    /// Currently none.
    pub fn set_group(
        &mut self,
        group: GroupId,
        applied: u64,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        self.inner.fragmentation.note_activity();
        let value = GroupRecord::encode(applied, bytes);
        set::<Groups>(&mut self.own, &GroupRecord::key(group), Some(value.into()));
        Ok(())
    }

    /// A group's record.
    ///
    /// # Errors
    /// `CorruptRecord`, I/O errors.
    pub fn get_group(&self, group: GroupId) -> Result<Option<GroupRecord>, StoreError> {
        self.layers().group(group)
    }

    /// Deletes a group's record. The keys of its lineage stay until they are deleted.
    ///
    /// # Errors
    /// Currently none.
    pub fn delete_group(&mut self, group: GroupId) -> Result<(), StoreError> {
        set::<Groups>(&mut self.own, &GroupRecord::key(group), None);
        Ok(())
    }

    /// Sets a record of the node itself.
    ///
    /// # Errors
    /// Currently none.
    pub fn set_node(&mut self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        set::<Node>(&mut self.own, name.as_bytes(), Some(bytes.into()));
        Ok(())
    }

    /// A record of the node itself.
    ///
    /// # Errors
    /// `CorruptRecord`, I/O errors.
    pub fn get_node(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.layers().node(name)
    }

    /// Removes a record of the node itself.
    ///
    /// # Errors
    /// Currently none.
    pub fn delete_node(&mut self, name: &str) -> Result<(), StoreError> {
        set::<Node>(&mut self.own, name.as_bytes(), None);
        Ok(())
    }

    /// Deletes up to `limit` keys and page maps of a lineage; true when nothing is left of it.
    #[cfg(test)]
    pub(super) fn delete_lineage(
        &mut self,
        lineage: Lineage,
        limit: usize,
    ) -> Result<bool, StoreError> {
        let mut state = self.lineage(lineage)?;
        let left = limit - state.delete_range(&[], None, limit)?;
        let deleted = state.delete_chunks(&[], None, left)?;
        Ok(deleted < left)
    }

    /// Makes everything visible at once; durable with the next checkpoint.
    ///
    /// # Errors
    /// `BatchFailed` if one of its operations failed halfway; `Poisoned`. None of its changes is visible then.
    pub fn commit(mut self) -> Result<(), StoreError> {
        self.inner.poison.check()?;
        if self.failed {
            return Err(StoreError::BatchFailed);
        }
        let (own, changes) = (
            std::mem::take(&mut self.own),
            std::mem::take(&mut self.changes),
        );
        let mut stack = self.inner.stack();
        stack.commit(own);
        // Readers that enter from here on see this commit, so what it dropped is retired only now.
        self.inner.data.commit(changes);
        Ok(())
    }
}

impl<D: Dir> Drop for StateBatch<'_, D> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        self.inner.data.abort(std::mem::take(&mut self.changes));
    }
}

/// The keys and chunks of one lineage inside a batch.
pub struct LineageState<'b, D: Dir> {
    inner: &'b Inner<D>,
    layer_set: &'b LayerSet,
    lineage: Lineage,
    own: &'b mut Tables,
    changes: &'b mut Changes,
    failed: &'b mut bool,
    /// Changes of chunks only read what they would need.
    is_dry_run: bool,
    stamp: Option<u64>,
}

/// Runs `work` on rows that are then discarded. It takes no lock and allocates no block.
pub(super) fn dry_run<D: Dir>(
    layers: &Layers<'_, D>,
    lineage: Lineage,
    work: impl FnOnce(LineageState<'_, D>),
) {
    work(LineageState {
        inner: layers.inner,
        layer_set: layers.layer_set,
        lineage,
        own: &mut Tables::default(),
        changes: &mut Changes::default(),
        failed: &mut false,
        is_dry_run: true,
        stamp: None,
    });
}

impl<D: Dir> RegionKv for LineageState<'_, D> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let found = self
            .layers()
            .get::<State>(&StoredKey::new(self.lineage, key))?;
        Ok(found.map(|value| value.to_vec()))
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        set::<State>(
            self.own,
            &StoredKey::new(self.lineage, key),
            Some(value.into()),
        );
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), StoreError> {
        set::<State>(self.own, &StoredKey::new(self.lineage, key), None);
        Ok(())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, StoreError> {
        self.layers().scan((self.lineage, from, Some(to)), limit)
    }
}

/// The page maps that a batch sees.
struct BatchMaps<'p, D: Dir> {
    inner: &'p Inner<D>,
    layer_set: &'p LayerSet,
    lineage: Lineage,
    own: &'p mut Tables,
    stamp: Option<u64>,
}

impl<D: Dir> PageMaps for BatchMaps<'_, D> {
    fn lineage(&self) -> Lineage {
        self.lineage
    }

    fn load(&self, key: &[u8]) -> Result<Option<Arc<PageMap>>, StoreError> {
        let layers = Layers {
            inner: self.inner,
            own: Some(self.own),
            layer_set: self.layer_set,
        };
        layers.load_map(self.lineage, key)
    }
}

impl<D: Dir> PageMapsMut for BatchMaps<'_, D> {
    fn store(&mut self, key: &[u8], mut map: PageMap) -> Result<(), StoreError> {
        if let Some(stamp) = self.stamp {
            map.set_stamp(stamp);
        }
        self.inner.fragmentation.note_map(self.lineage, key, &map);
        set::<Pages>(
            self.own,
            &StoredKey::new(self.lineage, key),
            Some(Arc::new(map)),
        );
        Ok(())
    }

    fn remove(&mut self, key: &[u8]) -> Result<(), StoreError> {
        set::<Pages>(self.own, &StoredKey::new(self.lineage, key), None);
        Ok(())
    }
}

impl<D: Dir> LineageState<'_, D> {
    fn layers(&self) -> Layers<'_, D> {
        Layers {
            inner: self.inner,
            own: Some(self.own),
            layer_set: self.layer_set,
        }
    }

    /// Switches to another lineage.
    pub const fn turn_to(&mut self, lineage: Lineage) {
        self.lineage = lineage;
    }

    /// Sets the stamp of the chunks that it changes from now on. By default they keep theirs.
    pub const fn stamp_with(&mut self, stamp: u64) {
        self.stamp = Some(stamp);
    }

    /// Whether a key exists.
    ///
    /// # Errors
    /// I/O errors.
    pub fn has(&self, key: &[u8]) -> Result<bool, StoreError> {
        self.layers()
            .has::<State>(&StoredKey::new(self.lineage, key))
    }

    fn maps(&mut self) -> BatchMaps<'_, D> {
        BatchMaps {
            inner: self.inner,
            layer_set: self.layer_set,
            lineage: self.lineage,
            own: self.own,
            stamp: self.stamp,
        }
    }

    /// Reads a chunk's page map, and the pages that a change between these offsets covers only partly.
    fn prefetch(&mut self, chunk: &[u8], edges: &[u64]) -> Result<(), StoreError> {
        self.layers().load_map(self.lineage, chunk)?;
        for edge in edges
            .iter()
            .filter(|it| !it.is_multiple_of(PAGE_BYTES as u64))
        {
            self.read_chunk(chunk, *edge, 1)?;
        }
        Ok(())
    }

    /// Runs a change of a chunk; one that fails half way fails the batch.
    fn change<T>(
        &mut self,
        change: impl FnOnce(
            &mut ChunkPages<'_, D, BatchMaps<'_, D>>,
            &mut Changes,
        ) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if self.is_dry_run {
            return Err(StoreError::BatchFailed);
        }
        let maps = BatchMaps {
            inner: self.inner,
            layer_set: self.layer_set,
            lineage: self.lineage,
            own: self.own,
            stamp: self.stamp,
        };
        let mut chunks = ChunkPages {
            files: &*self.inner.data,
            maps,
        };
        let done = change(&mut chunks, self.changes);
        *self.failed |= done.is_err();
        done
    }

    /// Writes bytes to fresh pages of a chunk. Meant for payloads that are stored in the log itself.
    ///
    /// # Errors
    /// `Corrupt` if a page to be merged is corrupt; `Full`; I/O errors. The batch has failed then.
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub fn write_small(
        &mut self,
        chunk: &[u8],
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        if self.is_dry_run {
            return self.prefetch(chunk, &[offset, offset + bytes.len() as u64]);
        }
        self.change(|chunks, changes| chunks.write_small(changes, chunk, offset, bytes))
    }

    /// Takes over the bytes `part` of a log record's extent as content at `offset`: mapped where they lie if the extent
    /// was written with `lead = offset % 4096`, else copied. `content` is the whole extent's bytes if still at hand;
    /// otherwise they are read and verified.
    ///
    /// # Errors
    /// As [`Self::write_small`], and `CorruptExtent`.
    ///
    /// # Panics
    /// When no pin holds the extent, or a range leaves the chunk or the extent.
    pub fn write_extent(
        &mut self,
        chunk: &[u8],
        offset: u64,
        extent: ExtentRef,
        part: Range<u32>,
        content: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        self.change(|chunks, changes| {
            chunks.write_extent(changes, chunk, offset, extent, part, content)
        })
    }

    /// Makes a range of a chunk read as zeros.
    ///
    /// # Errors
    /// As [`Self::write_small`].
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub fn zero(&mut self, chunk: &[u8], offset: u64, len: usize) -> Result<(), StoreError> {
        if self.is_dry_run {
            return self.prefetch(chunk, &[offset, offset + len as u64]);
        }
        self.change(|chunks, changes| chunks.zero(changes, chunk, offset, len))
    }

    /// Moves pages to another chunk, creating it, without reading or writing them. They become holes in the source, except
    /// those in `kept`, which are copied back to fresh pages.
    ///
    /// # Errors
    /// As [`Self::write_small`].
    ///
    /// # Panics
    /// When both chunks are the same.
    pub fn move_pages(
        &mut self,
        from: &[u8],
        to: &[u8],
        pages: PageMask,
        kept: PageMask,
    ) -> Result<(), StoreError> {
        if self.is_dry_run {
            return self
                .prefetch(from, &[])
                .and_then(|()| self.prefetch(to, &[]));
        }
        self.change(|chunks, changes| chunks.move_pages(changes, [from, to], pages, kept))
    }

    /// Makes all other pages of a chunk holes. Creates the chunk if it does not exist.
    ///
    /// # Errors
    /// `Corrupt` if its page map is; I/O errors.
    pub fn keep_pages(&mut self, chunk: &[u8], kept: PageMask) -> Result<(), StoreError> {
        let old = self.maps().load(chunk)?.unwrap_or_default();
        let dropped = old.only(PageMask::ALL.without(kept));
        self.changes.dropped.extend(dropped.runs());
        self.maps().store(chunk, old.only(kept))
    }

    /// Moves a chunk here from another lineage, without reading or writing pages. Of the chunk that it replaces, the pages
    /// `kept` remain in its holes. If the other lineage lacks the chunk, it is deleted here.
    ///
    /// # Errors
    /// `Corrupt` if a page map is; I/O errors.
    pub fn adopt_chunk(
        &mut self,
        from: Lineage,
        chunk: &[u8],
        kept: PageMask,
    ) -> Result<(), StoreError> {
        let Some(new) = self.layers().load_map(from, chunk)? else {
            return self.delete_chunk(chunk);
        };
        self.keep_pages(chunk, kept.without(new.mask()))?;
        let old = self.maps().load(chunk)?.unwrap_or_default();
        // The blocks stay mapped, so the allocator is not involved.
        let mut map = new.moved(chunk, from, self.lineage);
        map.absorb(&old);
        set::<Pages>(self.own, &StoredKey::new(from, chunk), None);
        self.maps().store(chunk, map)
    }

    /// Deletes a chunk.
    ///
    /// # Errors
    /// As [`Self::write_small`].
    pub fn delete_chunk(&mut self, chunk: &[u8]) -> Result<(), StoreError> {
        if self.is_dry_run {
            return self.prefetch(chunk, &[]);
        }
        self.change(|chunks, changes| chunks.delete(changes, chunk))
    }

    /// Rewrites a chunk of more than `pieces_max` pieces as one extent, if contiguous space is free, and returns
    /// whether it did. The content does not change, so it needs no log entry.
    ///
    /// # Errors
    /// As [`Self::write_small`].
    pub fn rewrite_when_fragmented(
        &mut self,
        chunk: &[u8],
        pieces_max: usize,
    ) -> Result<bool, StoreError> {
        self.change(|chunks, changes| chunks.rewrite_when_fragmented(changes, chunk, pieces_max))
    }

    /// Moves a chunk to a contiguous copy, unless its map is no longer `old`. Returns whether it did.
    pub(super) fn move_to_copy(
        &mut self,
        chunk: &[u8],
        old: &PageMap,
        copy: &Pin,
    ) -> Result<bool, StoreError> {
        self.change(|chunks, changes| chunks.move_to_copy(changes, chunk, old, copy))
    }

    /// Bytes of a chunk as this batch sees it, zeros where nothing was written.
    ///
    /// # Errors
    /// `Corrupt`, I/O errors.
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub fn read_chunk(
        &mut self,
        chunk: &[u8],
        offset: u64,
        len: usize,
    ) -> Result<Content, StoreError> {
        ChunkPages {
            files: &*self.inner.data,
            maps: self.maps(),
        }
        .read(chunk, offset, len)
    }

    /// Deletes up to `limit` keys from `from` on and below `to` (None: to the end); returns how many.
    ///
    /// # Errors
    /// I/O errors.
    pub fn delete_range(
        &mut self,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<usize, StoreError> {
        let keys = self
            .layers()
            .keys::<State>((self.lineage, from, to), limit)?;
        for key in &keys {
            self.delete(key)?;
        }
        Ok(keys.len())
    }

    /// Deletes up to `limit` chunks with keys from `from` on and below `to` (None: to the end); returns how many. One
    /// whose page map is unreadable is forgotten without freeing its space.
    ///
    /// # Errors
    /// I/O errors.
    pub fn delete_chunks(
        &mut self,
        from: &[u8],
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<usize, StoreError> {
        let keys = self
            .layers()
            .keys::<Pages>((self.lineage, from, to), limit)?;
        for key in &keys {
            let stored = StoredKey::new(self.lineage, key);
            match self.layers().get::<Pages>(&stored) {
                Ok(map) => {
                    let runs = map.iter().flat_map(|map| map.runs());
                    self.changes.dropped.extend(runs);
                }
                Err(StoreError::Corrupt { .. } | StoreError::Decode(_)) => {
                    self.inner.data.space().unsaved.has_leak = true;
                }
                Err(error) => return Err(error),
            }
            set::<Pages>(self.own, &stored, None);
        }
        Ok(keys.len())
    }
}
