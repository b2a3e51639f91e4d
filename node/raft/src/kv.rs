//! Adapts the store to the key-value interface of the state machines.
//!
//! Entries are applied in a batch, and queries read a view. Both expose only the keys that the replica holds.

use std::cell::{RefCell, RefMut};

use bytes::Bytes;
use polyfs_region::legacy::Rule;
use polyfs_region::snapshot::old_pages::{OldChunk, PageMask};
use polyfs_region::{budgeted_inline_bytes, inode_usage};
use polyfs_replication::catch_up;
use polyfs_schema::ids::GroupId;
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::records::Inode;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::Tally;
use polyfs_store::disk::Dir;
use polyfs_store::extent_ref::ExtentRef;
use polyfs_store::extents::PageMap;
use polyfs_store::state::{LineageState, RegionKv, StateView, StoreError};

use super::health::Health;
use super::holding::Holding;
use super::state::{Part, Waiting};

pub(super) fn failed(error: StoreError) -> KvError {
    match error {
        StoreError::Corrupt { .. }
        | StoreError::CorruptRecord(_)
        | StoreError::CorruptDatabase(_)
        | StoreError::CorruptExtent(_)
        | StoreError::Decode(_) => KvError::Corrupt(error.to_string()),
        other => KvError::Failed(other.to_string()),
    }
}

fn length(len: u32) -> usize {
    usize::try_from(len).expect("usize has at least 32 bits")
}

pub(super) fn chunk_key(chunk: &ChunkName) -> Vec<u8> {
    key::chunk(Kind::Chunk, chunk)
}

pub(super) fn mapped_pages(map: &PageMap) -> PageMask {
    map.pieces().iter().fold(PageMask::NONE, |all, piece| {
        let pages = piece.pages();
        all.with(PageMask::of(pages.start.into()..pages.end.into()))
    })
}

fn is_inode(key: &[u8]) -> bool {
    key.first() == Some(&(Kind::Inode as u8))
}

/// The first error of the store. It is a fault of the replica, not of the entry or query.
#[derive(Default)]
struct FirstError(RefCell<Option<StoreError>>);

impl FirstError {
    fn note(&self, error: StoreError) -> KvError {
        let mut first_error = self.0.borrow_mut();
        if first_error.is_none() {
            *first_error = Some(error.clone());
        }
        failed(error)
    }
}

/// The state of one replica inside a batch.
pub struct BatchKv<'b, D: Dir> {
    first_error: FirstError,
    state: RefCell<LineageState<'b, D>>,
    holding: Holding,
    /// Where the log keeps the payload of the entry being applied, if in an extent.
    extent: Option<ExtentRef>,
    /// The stamp of the entry being applied. Changes outside the log get one that no entry has.
    stamp: u64,
    /// The region is known to have reached the level of stamps.
    is_stamped: bool,
    /// The batch's change to each volume's usage.
    inodes: Tally,
    /// The files with chunks whose content the batch has changed, and their ctimes.
    files: Vec<(Ino, Timestamp)>,
}

impl<'b, D: Dir> BatchKv<'b, D> {
    /// The keys of `holding` within a batch.
    pub fn new(state: LineageState<'b, D>, holding: Holding) -> Self {
        Self {
            holding,
            first_error: FirstError::default(),
            state: RefCell::new(state),
            extent: None,
            stamp: u64::MAX,
            is_stamped: false,
            inodes: Tally::default(),
            files: Vec::new(),
        }
    }

    /// A split has reduced its region to these places. Returns the new holding.
    pub(super) fn cut_to(&mut self, places: Places) -> Holding {
        self.holding = self.holding.cut_to(places);
        self.holding
    }

    /// Where a key is kept; `None` when it is another region's.
    fn at(&self, key: &[u8]) -> Option<RefMut<'_, LineageState<'b, D>>> {
        let mut state = self.state.borrow_mut();
        state.turn_to(self.holding.lineage_of(key)?);
        Some(state)
    }

    /// Changes a key or its chunk. It must be this region's, or only some of its owner's replicas would change.
    fn change<T>(
        &self,
        key: &[u8],
        change: impl FnOnce(&mut LineageState<'b, D>) -> Result<T, StoreError>,
    ) -> Result<T, KvError> {
        let mut state = self.at(key).expect("a region changes its own keys only");
        change(&mut state).map_err(|error| self.first_error.note(error))
    }

    /// Takes the batch's change to each volume's usage.
    pub(super) fn inodes(&mut self) -> Tally {
        std::mem::take(&mut self.inodes)
    }

    /// The files with chunks that the batch has changed.
    pub(super) fn files(&self) -> &[(Ino, Timestamp)] {
        &self.files
    }

    /// Counts a coming change to a key, if it is an inode's.
    fn count(&mut self, key: &[u8], after: Option<&[u8]>) -> Result<(), KvError> {
        if is_inode(key) {
            let before = self.get(key)?;
            self.inodes
                .replace(before.as_deref().map(inode_usage), after.map(inode_usage));
            let inline = |record: Option<&[u8]>| record.map_or(0, budgeted_inline_bytes);
            self.inodes
                .replace_inline(inline(before.as_deref()), inline(after));
            let decode = |bytes: Option<&[u8]>| Inode::from_stored(bytes?).ok();
            let content = |it: &Inode| (it.content, it.size, it.mapped, it.mtime);
            // The timeline relies on a lower bound of the ctime.
            if let Some(new) = decode(after).filter(|it| it.mapped > 0)
                && decode(before.as_deref())
                    .is_none_or(|old| content(&old) != content(&new) || old.ctime > new.ctime)
            {
                self.files
                    .extend(key::number(key, 0).map(|ino| (Ino(ino), new.ctime)));
            }
        }
        Ok(())
    }

    /// The store's first error, if any.
    pub(super) fn failure(&self) -> Option<StoreError> {
        self.first_error.0.borrow().clone()
    }

    /// Sets the next entry's position, and the extent that holds its payload.
    pub(super) fn next_entry(&mut self, group: GroupId, index: u64, extent: Option<ExtentRef>) {
        (self.stamp, self.extent) = (catch_up::stamp(group, index), extent);
    }

    /// Must precede each change of pages. The entry itself may have raised the region's level.
    fn stamp_changes(&mut self) -> Result<(), KvError> {
        self.is_stamped = self.is_stamped || Rule::Stamps.holds(&*self)?;
        if self.is_stamped {
            self.state.get_mut().stamp_with(self.stamp);
        }
        Ok(())
    }
}

impl<D: Dir> KvRead for BatchKv<'_, D> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let found = self.at(key).map_or(Ok(None), |state| state.get(key));
        found.map_err(|error| self.first_error.note(error))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        let mut state = self.state.borrow_mut();
        let found = self
            .holding
            .gather((from, Some(to)), limit, |lineage, from, end, limit| {
                state.turn_to(lineage);
                state.scan(from, end.unwrap_or(to), limit)
            });
        found.map_err(|error| self.first_error.note(error))
    }

    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        let key = chunk_key(chunk);
        if self.get(&key)?.is_none() {
            return Ok(None);
        }
        let read = self.change(&key, |state| {
            state.read_chunk(&key, u64::from(offset), length(len))
        });
        read.map(Some)
    }
}

impl<D: Dir> Kv for BatchKv<'_, D> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        self.count(key, Some(value))?;
        self.change(key, |state| state.put(key, value))
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        // Another region's key is absent here.
        if self.holding.lineage_of(key).is_none() {
            return Ok(());
        }
        self.count(key, None)?;
        self.change(key, |state| state.delete(key))
    }

    fn write_chunk(
        &mut self,
        chunk: &ChunkName,
        offset: u32,
        payload: &Bytes,
    ) -> Result<(), KvError> {
        self.stamp_changes()?;
        let (key, offset) = (chunk_key(chunk), u64::from(offset));
        self.change(&key, |state| match self.extent {
            Some(extent) => {
                state.write_extent(&key, offset, extent, 0..extent.bytes, Some(payload))
            }
            None => state.write_small(&key, offset, payload),
        })
    }

    fn zero_chunk(&mut self, chunk: &ChunkName, offset: u32, len: u32) -> Result<(), KvError> {
        self.stamp_changes()?;
        let key = chunk_key(chunk);
        self.change(&key, |state| {
            // Reads take a written chunk without a page map for lost. Replicas of earlier releases create none here.
            if self.is_stamped {
                state.write_small(&key, 0, &[])?;
            }
            state.zero(&key, u64::from(offset), length(len))
        })
    }

    fn delete_chunk(&mut self, chunk: &ChunkName) -> Result<(), KvError> {
        let key = chunk_key(chunk);
        self.change(&key, |state| state.delete_chunk(&key))
    }

    fn save_pages(
        &mut self,
        old: &OldChunk,
        pages: PageMask,
        kept: PageMask,
    ) -> Result<(), KvError> {
        self.stamp_changes()?;
        let (from, to) = (chunk_key(&old.chunk), key::old_chunk(old));
        self.change(&from, |state| state.move_pages(&from, &to, pages, kept))
    }

    fn move_old_pages(
        &mut self,
        from: &OldChunk,
        to: &OldChunk,
        pages: PageMask,
    ) -> Result<(), KvError> {
        self.stamp_changes()?;
        let [from, to] = [from, to].map(key::old_chunk);
        self.change(&from, |state| {
            state.move_pages(&from, &to, pages, PageMask::NONE)
        })
    }

    fn delete_old_pages(&mut self, old: &OldChunk) -> Result<(), KvError> {
        let key = key::old_chunk(old);
        self.change(&key, |state| state.delete_chunk(&key))
    }
}

/// A chunk's key, and its damage.
type ChunkError = (Vec<u8>, StoreError);

/// A view of one replica's applied state.
pub struct ViewKv<'v, D: Dir> {
    view: &'v StateView<D>,
    holding: Holding,
    waiting: &'v Waiting,
    first_error: FirstError,
    /// The chunks whose pages could not be read. They fail the replica, unless their repair is requested.
    damaged: RefCell<Vec<ChunkError>>,
    repairs: RefCell<Vec<ChunkError>>,
    /// Knows which chunks of the group have no intact copy.
    health: Option<(&'v Health, GroupId)>,
}

impl<'v, D: Dir> ViewKv<'v, D> {
    /// The keys of `holding` in a view.
    pub fn new(view: &'v StateView<D>, holding: Holding, waiting: &'v Waiting) -> Self {
        Self {
            view,
            holding,
            waiting,
            damaged: RefCell::default(),
            repairs: RefCell::default(),
            health: None,
            first_error: FirstError::default(),
        }
    }

    /// Lets it tell which damage is beyond repair.
    pub(super) const fn with_health(mut self, health: &'v Health, group: GroupId) -> Self {
        self.health = Some((health, group));
        self
    }

    /// The store's first error, if any.
    pub(super) fn failure(&self) -> Option<StoreError> {
        let damage = || {
            self.damaged
                .borrow()
                .first()
                .map(|(_, error)| error.clone())
        };
        self.first_error.0.borrow().clone().or_else(damage)
    }

    /// Takes the damaged chunks whose repair was requested.
    pub(super) fn take_repairs(&self) -> Vec<ChunkError> {
        self.repairs.take()
    }

    fn chunk_failed(&self, key: &[u8], error: StoreError) -> KvError {
        if !matches!(error, StoreError::Corrupt { .. }) {
            return self.first_error.note(error);
        }
        self.damaged
            .borrow_mut()
            .push((key.to_vec(), error.clone()));
        failed(error)
    }

    fn read(&self, key: Vec<u8>, offset: u32, len: u32) -> Result<Option<Bytes>, KvError> {
        let Some(lineage) = self.holding.lineage_of(&key) else {
            return Ok(None);
        };
        let part = Part {
            lineage,
            key,
            offset: u64::from(offset),
            len: length(len),
        };
        let map = self.view.chunk_map(part.lineage, &part.key);
        let Some(map) = map.map_err(|error| self.first_error.note(error))? else {
            return Ok(None);
        };
        self.view.note_read(part.lineage, &part.key, &map, part.len);
        if let Some(bytes) = self.waiting.take(&part, &map) {
            return Ok(Some(bytes));
        }
        let read = self
            .view
            .read_chunk(part.lineage, &part.key, part.offset, part.len);
        read.map(Some)
            .map_err(|error| self.chunk_failed(&part.key, error))
    }

    fn verify(&self, key: &[u8]) -> Result<bool, KvError> {
        let lineage = self.holding.lineage_of(key);
        let there = lineage.map_or(Ok(false), |lineage| self.view.verify_chunk(lineage, key));
        there.map_err(|error| self.chunk_failed(key, error))
    }
}

impl<D: Dir> KvRead for ViewKv<'_, D> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let lineage = self.holding.lineage_of(key);
        lineage
            .map_or(Ok(None), |lineage| self.view.get(lineage, key))
            .map_err(|error| self.first_error.note(error))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        self.holding
            .scan(self.view, (from, Some(to)), limit)
            .map_err(|error| self.first_error.note(error))
    }

    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        self.read(chunk_key(chunk), offset, len)
    }

    fn verify_chunk(&self, chunk: &ChunkName) -> Result<bool, KvError> {
        self.verify(&chunk_key(chunk))
    }

    fn stored_pages(&self, chunk: &ChunkName) -> Result<Option<PageMask>, KvError> {
        let key = chunk_key(chunk);
        let Some(lineage) = self.holding.lineage_of(&key) else {
            return Ok(None);
        };
        let map = self
            .view
            .chunk_map(lineage, &key)
            .map_err(|error| self.first_error.note(error))?;
        Ok(map.as_deref().map(mapped_pages))
    }

    fn read_old_pages(
        &self,
        old: &OldChunk,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        self.read(key::old_chunk(old), offset, len)
    }

    fn verify_old_pages(&self, old: &OldChunk) -> Result<bool, KvError> {
        self.verify(&key::old_chunk(old))
    }

    fn request_repair(&self) -> bool {
        let damaged = self.damaged.take();
        let is_damaged = !damaged.is_empty();
        self.repairs.borrow_mut().extend(damaged);
        is_damaged
    }

    fn is_beyond_repair(&self) -> bool {
        self.health.is_some_and(|(health, group)| {
            let repairs = self.repairs.borrow();
            repairs.iter().any(|(key, _)| health.is_lost(group, key))
        })
    }
}
