//! The content of chunks: reading and changing bytes through page maps (P9, P10).
//!
//! Chunks are copy-on-write. A write merges the pages that it covers in part with their old content, and puts all its
//! pages in new blocks. A large payload is already in an extent of the log, so its whole pages are mapped in place.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use polyfs_schema::ids::Lineage;
use polyfs_schema::limits::{CHUNK_BYTES, PAGE_BYTES};
use polyfs_schema::old_pages::PageMask;

use super::allocator::Changes;
use super::data_file::{IoMode, Writer};
use super::files::{BLOCK, DataFiles};
use super::page_map::{PAGES_PER_CHUNK, PageMap, PageSum, Piece};
use super::pin::{Pin, run_of};
use super::run::BlockRun;
use crate::aligned::{AlignedBuffer, BLOCK_BYTES};
use crate::disk::Dir;
use crate::extent_ref::ExtentRef;
use crate::state::StoreError;

/// From this size, filling the page cache and copying from it costs much more than a direct read.
const DIRECT_READ_BYTES_MIN: usize = 256 << 10;

/// Whether a read fills the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CachePolicy {
    /// It always does.
    Fill,
    /// Large pieces that are not cached are read directly.
    BypassIfLarge,
}

/// Where page maps are read from.
pub trait PageMaps {
    /// The lineage of the chunks, which is part of every page's checksum.
    fn lineage(&self) -> Lineage;
    /// The map of a chunk; None when nothing was ever written to it.
    ///
    /// # Errors
    /// When it cannot be read.
    fn load(&self, key: &[u8]) -> Result<Option<Arc<PageMap>>, StoreError>;
}

/// Where changed page maps go, in the transaction that goes with them.
pub trait PageMapsMut: PageMaps {
    /// Puts a chunk's map; an empty one is a chunk that exists and reads as zeros.
    ///
    /// # Errors
    /// When it cannot be stored.
    fn store(&mut self, key: &[u8], map: PageMap) -> Result<(), StoreError>;
    /// Removes a chunk's map.
    ///
    /// # Errors
    /// When it cannot be stored.
    fn remove(&mut self, key: &[u8]) -> Result<(), StoreError>;
}

/// The chunks of one lineage, as one transaction or snapshot sees them.
pub struct ChunkPages<'a, D: Dir, M> {
    pub(crate) files: &'a DataFiles<D>,
    pub(crate) maps: M,
}

fn page_of(offset: u64) -> u16 {
    u16::try_from(offset / BLOCK).expect("an offset lies in its chunk")
}

/// The pages that a range of bytes touches.
fn pages_of(bytes: &Range<u64>) -> Range<u16> {
    page_of(bytes.start)..page_of(bytes.end.next_multiple_of(BLOCK))
}

fn within(offset: u64) -> usize {
    usize::try_from(offset).expect("a chunk fits memory")
}

fn check_range(offset: u64, len: usize) -> Range<u64> {
    let end = offset
        .checked_add(len as u64)
        .filter(|end| *end <= CHUNK_BYTES);
    offset..end.expect("a chunk operation stays inside its chunk")
}

impl<D: Dir, M: PageMaps> ChunkPages<'_, D, M> {
    /// Whether the chunk has a page map.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn exists(&self, key: &[u8]) -> Result<bool, StoreError> {
        Ok(self.maps.load(key)?.is_some())
    }

    /// The chunk's map, for a snapshot's sender; None when there is none.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn map(&self, key: &[u8]) -> Result<Option<Arc<PageMap>>, StoreError> {
        self.maps.load(key)
    }

    /// Bytes of a chunk, zeros where nothing was written.
    ///
    /// # Errors
    /// `Corrupt` if a page fails its checksum, in which case no data is returned; I/O errors.
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub fn read(&self, key: &[u8], offset: u64, len: usize) -> Result<Bytes, StoreError> {
        self.read_with(CachePolicy::Fill, key, offset, len)
    }

    /// As [`Self::read`], with a choice of caching.
    pub(crate) fn read_with(
        &self,
        policy: CachePolicy,
        key: &[u8],
        offset: u64,
        len: usize,
    ) -> Result<Bytes, StoreError> {
        let range = check_range(offset, len);
        let Some(map) = self.maps.load(key)? else {
            return Ok(vec![0; len].into());
        };
        let pages = pages_of(&range);
        let bytes = pages.len() * PAGE_BYTES;
        // A direct read goes straight into an aligned buffer. An `AlignedBuffer` of this size would be a new mapping.
        let may_bypass = policy == CachePolicy::BypassIfLarge && bytes >= DIRECT_READ_BYTES_MIN;
        let alignment = if may_bypass { BLOCK_BYTES } else { 1 };
        let mut buffer = vec![0; bytes + alignment - 1];
        let start = buffer.as_ptr().align_offset(alignment);
        self.fill_with(policy, key, &map, &pages, &mut buffer[start..start + bytes])?;
        let skip = start + within(offset % BLOCK);
        Ok(Bytes::from(buffer).slice(skip..skip + len))
    }

    /// Verifies a whole chunk on the disk, bypassing the page cache. Returns false if it has no page map.
    ///
    /// # Errors
    /// `Corrupt` if a page fails its checksum; I/O errors.
    pub fn verify(&self, key: &[u8]) -> Result<bool, StoreError> {
        let Some(map) = self.maps.load(key)? else {
            return Ok(false);
        };
        let sum = PageSum::new(self.maps.lineage(), key);
        for piece in map.parts(0..PAGES_PER_CHUNK) {
            let mut buffer = vec![0; piece.pages().len() * PAGE_BYTES];
            if let Some(page) = self.fill_piece(&sum, &piece, IoMode::Direct, &mut buffer)? {
                return Err(self.corrupt(key, &piece, page));
            }
        }
        Ok(true)
    }

    /// The pages of a chunk that fail their checksums on the disk.
    pub(crate) fn damaged(&self, key: &[u8]) -> Result<PageMask, StoreError> {
        let map = self.maps.load(key)?.unwrap_or_default();
        let sum = PageSum::new(self.maps.lineage(), key);
        let mut damaged = PageMask::NONE;
        for piece in map.parts(0..PAGES_PER_CHUNK) {
            let mut buffer = vec![0; piece.pages().len() * PAGE_BYTES];
            let exists = self
                .files
                .read_blocks(piece.run(), IoMode::Direct, &mut buffer)?;
            for ((page, crc), bytes) in piece
                .pages()
                .zip(&piece.crcs)
                .zip(buffer.chunks(PAGE_BYTES))
            {
                if !exists || sum.of(page, bytes) != *crc {
                    damaged = damaged.with(PageMask::single(page));
                }
            }
        }
        Ok(damaged)
    }

    fn corrupt(&self, key: &[u8], piece: &Piece, page: u16) -> StoreError {
        StoreError::Corrupt {
            lineage: self.maps.lineage(),
            what: format!(
                "page {page} of the chunk {key:02x?} in the run at block {} of data file {}",
                piece.run().first,
                piece.run().file
            ),
        }
    }

    /// Whether [`Self::read`] would probably block on the disk.
    ///
    /// # Errors
    /// When the map cannot be read.
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub fn read_waits(&self, key: &[u8], offset: u64, len: usize) -> Result<bool, StoreError> {
        let pages = pages_of(&check_range(offset, len));
        let map = self.maps.load(key)?;
        Ok(map.is_some_and(|map| {
            let mut pieces = map.parts(pages);
            pieces.any(|piece| self.files.read_waits(piece.run()))
        }))
    }

    /// The verified pages of a chunk, in order and without its holes.
    pub(crate) fn packed(&self, key: &[u8], map: &PageMap) -> Result<Vec<u8>, StoreError> {
        let mut packed = Vec::new();
        for pages in map.mask().ranges() {
            let start = packed.len();
            packed.resize(start + pages.len() * PAGE_BYTES, 0);
            self.fill(key, map, &pages, &mut packed[start..])?;
        }
        Ok(packed)
    }

    /// Reads the mapped pages among `pages` into `buffer`, which begins at `pages.start`.
    fn fill(
        &self,
        key: &[u8],
        map: &PageMap,
        pages: &Range<u16>,
        buffer: &mut [u8],
    ) -> Result<(), StoreError> {
        self.fill_with(CachePolicy::Fill, key, map, pages, buffer)
    }

    fn fill_with(
        &self,
        policy: CachePolicy,
        key: &[u8],
        map: &PageMap,
        pages: &Range<u16>,
        buffer: &mut [u8],
    ) -> Result<(), StoreError> {
        let sum = PageSum::new(self.maps.lineage(), key);
        for piece in map.parts(pages.clone()) {
            let at = usize::from(piece.pages().start - pages.start) * PAGE_BYTES;
            let target = &mut buffer[at..];
            let bypasses = policy == CachePolicy::BypassIfLarge
                && piece.pages().len() * PAGE_BYTES >= DIRECT_READ_BYTES_MIN
                && self.files.read_waits(piece.run());
            let mode = if bypasses {
                IoMode::Direct
            } else {
                IoMode::Buffered
            };
            let mut bad = self.fill_piece(&sum, &piece, mode, target)?;
            if bad.is_some() {
                bad = self.fill_piece(&sum, &piece, IoMode::Direct, target)?;
            }
            if let Some(page) = bad {
                return Err(self.corrupt(key, &piece, page));
            }
        }
        Ok(())
    }

    /// Reads a piece into `buffer`. Returns the first page that fails its checksum, if any.
    fn fill_piece(
        &self,
        sum: &PageSum,
        piece: &Piece,
        mode: IoMode,
        buffer: &mut [u8],
    ) -> Result<Option<u16>, StoreError> {
        if !self.files.read_blocks(piece.run(), mode, buffer)? {
            return Ok(Some(piece.pages().start));
        }
        let pages = piece.pages().zip(&piece.crcs);
        let mut read = pages.zip(buffer.as_chunks::<PAGE_BYTES>().0);
        let bad = read.find(|((page, crc), bytes)| sum.of(*page, *bytes) != **crc);
        Ok(bad.map(|((page, _), _)| page))
    }
}

impl<D: Dir, M: PageMapsMut> ChunkPages<'_, D, M> {
    /// Puts bytes at an offset, on fresh pages.
    ///
    /// # Errors
    /// `Corrupt` if a page to be merged is corrupt; `Full`; I/O errors.
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub(crate) fn write_small(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        let range = check_range(offset, bytes.len());
        let mut map = self.load_mut(key)?.unwrap_or_default();
        self.overwrite(changes, key, &mut map, range, Some(bytes))?;
        self.maps.store(key, map)
    }

    /// Takes over a part of a log record's extent as content at `offset`. Whole pages are mapped where they lie if the
    /// extent was written with `lead = offset % 4096`; the rest is copied. `content` is all of the extent's bytes when
    /// the caller still has them; otherwise they are read and verified.
    ///
    /// # Errors
    /// As [`Self::write_small`], and `CorruptExtent`.
    ///
    /// # Panics
    /// When no pin holds the extent, or a range leaves the chunk or the extent.
    pub(crate) fn write_extent(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        offset: u64,
        extent: ExtentRef,
        part: Range<u32>,
        content: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let read;
        let content = match content {
            Some(content) => content,
            None => {
                read = self.files.read(extent, 0..extent.bytes)?;
                &read[..]
            }
        };
        assert_eq!(
            content.len(),
            extent.bytes as usize,
            "all bytes of the extent are given"
        );
        let bytes = &content[part.start as usize..part.end as usize];
        let range = check_range(offset, bytes.len());
        let lies_at = extent.offset + u64::from(part.start);
        let whole = offset.next_multiple_of(BLOCK)..range.end / BLOCK * BLOCK;
        let mut map = self.load_mut(key)?.unwrap_or_default();
        if lies_at % BLOCK != offset % BLOCK || whole.start >= whole.end {
            self.overwrite(changes, key, &mut map, range, Some(bytes))?;
            return self.maps.store(key, map);
        }
        let (head, tail) = (within(whole.start - offset), within(whole.end - offset));
        if head > 0 {
            let range = offset..whole.start;
            self.overwrite(changes, key, &mut map, range, Some(&bytes[..head]))?;
        }
        if tail < bytes.len() {
            let range = whole.end..range.end;
            self.overwrite(changes, key, &mut map, range, Some(&bytes[tail..]))?;
        }
        let pages = pages_of(&whole);
        let run = BlockRun {
            file: extent.file,
            first: u32::try_from((lies_at + head as u64) / BLOCK).expect("a block of a data file"),
            count: u32::from(pages.end - pages.start),
        };
        let piece = match self.files.page_crcs.take(extent) {
            Some(crcs) if part.start == 0 && head == 0 => {
                let sum = PageSum::new(self.maps.lineage(), key);
                let crcs = pages.clone().zip(crcs);
                Piece {
                    crcs: crcs.map(|(page, crc)| sum.of_crc(page, crc)).collect(),
                    ..self.piece(key, pages.start, run, &[])
                }
            }
            _ => self.piece(key, pages.start, run, &bytes[head..tail]),
        };
        assert_eq!(piece.run(), run, "every mapped page has a checksum");
        let (dropped, mapped) = map.replace(&pages, vec![piece]);
        changes.dropped.extend(dropped);
        for run in mapped {
            self.files.map_pinned(run, changes);
        }
        self.maps.store(key, map)
    }

    /// Makes a range read as zeros; whole pages give their space back.
    ///
    /// # Errors
    /// As [`Self::write_small`].
    ///
    /// # Panics
    /// When the range leaves the chunk.
    pub(crate) fn zero(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        offset: u64,
        len: usize,
    ) -> Result<(), StoreError> {
        let range = check_range(offset, len);
        let Some(mut map) = self.load_mut(key)? else {
            return Ok(());
        };
        let whole = range.start.next_multiple_of(BLOCK)..range.end / BLOCK * BLOCK;
        let mut partial = vec![range.clone()];
        if whole.start < whole.end {
            changes
                .dropped
                .extend(map.replace(&pages_of(&whole), vec![]).0);
            partial = vec![range.start..whole.start, whole.end..range.end];
        }
        for part in partial {
            // A page that was never written is zero already.
            if map.parts(pages_of(&part)).next().is_some() {
                self.overwrite(changes, key, &mut map, part, None)?;
            }
        }
        self.maps.store(key, map)
    }

    /// Gives the blocks of `pages` to another chunk, creating it. The source gets fresh copies of those in `kept`.
    pub(crate) fn move_pages(
        &mut self,
        changes: &mut Changes,
        [from, to]: [&[u8]; 2],
        pages: PageMask,
        kept: PageMask,
    ) -> Result<(), StoreError> {
        assert_ne!(from, to, "pages move between two chunks");
        let mut source = self.load_mut(from)?;
        let mut target = self.load_mut(to)?.unwrap_or_default();
        let [old_sum, new_sum] = [from, to].map(|key| PageSum::new(self.maps.lineage(), key));
        for range in pages.ranges() {
            let mut pieces = Vec::new();
            if let Some(source) = &mut source {
                pieces.extend(source.parts(range.clone()));
                // The blocks stay mapped, so the allocator is not involved.
                source.replace(&range, Vec::new());
            }
            for piece in &mut pieces {
                for (page, crc) in piece.pages().zip(&mut piece.crcs) {
                    *crc = old_sum.convert(&new_sum, page, *crc);
                }
            }
            changes.dropped.extend(target.replace(&range, pieces).0);
        }
        if let Some(mut source) = source {
            for piece in kept
                .within(pages)
                .ranges()
                .flat_map(|range| target.parts(range))
            {
                let mut bytes = vec![0; piece.crcs.len() * PAGE_BYTES];
                self.fill(to, &target, &piece.pages(), &mut bytes)?;
                let range = check_range(u64::from(piece.page) * BLOCK, bytes.len());
                self.overwrite(changes, from, &mut source, range, Some(&bytes))?;
            }
            self.maps.store(from, source)?;
        }
        self.maps.store(to, target)
    }

    /// Deletes the chunk.
    ///
    /// # Errors
    /// When the map cannot be read or removed.
    pub(crate) fn delete(&mut self, changes: &mut Changes, key: &[u8]) -> Result<(), StoreError> {
        let Some(map) = self.maps.load(key)? else {
            return Ok(());
        };
        changes.dropped.extend(map.runs());
        self.maps.remove(key)
    }

    /// Rewrites a chunk of more than `pieces_max` pieces as one extent, if that helps and contiguous space is free.
    /// Returns whether it did. Meant for idle periods.
    ///
    /// # Errors
    /// As [`Self::write_small`].
    pub(crate) fn rewrite_when_fragmented(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        pieces_max: usize,
    ) -> Result<bool, StoreError> {
        let Some(map) = self.load_mut(key)? else {
            return Ok(false);
        };
        if map.pieces_count() <= pieces_max.max(map.pieces_min()) {
            return Ok(false);
        }
        let packed = self.packed(key, &map)?;
        let count = map.runs().map(|run| run.count).sum();
        let Some(run) = self.files.take_contiguous(count, changes) else {
            return Ok(false);
        };
        let mut buffer = AlignedBuffer::new(packed.len());
        buffer.extend(&packed);
        self.files
            .write_blocks(run, buffer.as_slice(), Writer::Request)?;
        self.relocate(changes, key, map, run).map(|()| true)
    }

    /// Moves a chunk to an extent with its [packed](Self::packed) pages, unless its map is no longer `old`. Returns whether
    /// it did.
    pub(crate) fn move_to_copy(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        old: &PageMap,
        copy: &Pin,
    ) -> Result<bool, StoreError> {
        let Some(map) = self.load_mut(key)?.filter(|map| map == old) else {
            return Ok(false);
        };
        let run = run_of(&copy.extent()).expect("a pinned extent is valid");
        self.files.map_pinned(run, changes);
        self.relocate(changes, key, map, run).map(|()| true)
    }

    /// Stores a map with its pages in `run`, which holds their bytes in order.
    fn relocate(
        &mut self,
        changes: &mut Changes,
        key: &[u8],
        mut map: PageMap,
        run: BlockRun,
    ) -> Result<(), StoreError> {
        let (mut pieces, mut block) = (map.pieces(), run.first);
        for piece in &mut pieces {
            (piece.file, piece.block) = (run.file, block);
            block = piece.run().end();
        }
        assert_eq!(block, run.end(), "a rewritten chunk fills its new extent");
        let (dropped, _) = map.replace(&(0..PAGES_PER_CHUNK), pieces);
        changes.dropped.extend(dropped);
        self.maps.store(key, map)
    }

    /// A chunk's map, to be changed.
    fn load_mut(&self, key: &[u8]) -> Result<Option<PageMap>, StoreError> {
        Ok(self.maps.load(key)?.map(Arc::unwrap_or_clone))
    }

    /// Puts `bytes` (None: zeros) in the place of a range, on fresh pages, in the map only.
    fn overwrite(
        &self,
        changes: &mut Changes,
        key: &[u8],
        map: &mut PageMap,
        range: Range<u64>,
        bytes: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        if range.is_empty() {
            return Ok(());
        }
        let pages = pages_of(&range);
        let count = pages.end - pages.start;
        let mut merged = vec![0; usize::from(count) * PAGE_BYTES];
        if !range.start.is_multiple_of(BLOCK) {
            self.fill(key, map, &(pages.start..pages.start + 1), &mut merged)?;
        }
        if !range.end.is_multiple_of(BLOCK) && (count > 1 || range.start.is_multiple_of(BLOCK)) {
            let last = pages.end - 1..pages.end;
            self.fill(
                key,
                map,
                &last,
                &mut merged[usize::from(count - 1) * PAGE_BYTES..],
            )?;
        }
        let start = within(range.start % BLOCK);
        let target = &mut merged[start..start + within(range.end - range.start)];
        match bytes {
            Some(bytes) => target.copy_from_slice(bytes),
            None => target.fill(0),
        }
        let (mut pieces, mut page, mut rest) = (Vec::new(), pages.start, Bytes::from(merged));
        for run in self.files.take_pages(u32::from(count), changes)? {
            let own = rest.split_to(run.count as usize * PAGE_BYTES);
            pieces.push(self.piece(key, page, run, &own));
            self.files.put_blocks(run, own)?;
            page += u16::try_from(run.count).expect("a run of a chunk's pages");
        }
        assert_eq!(
            page, pages.end,
            "every overwritten page gets one fresh block"
        );
        changes.dropped.extend(map.replace(&pages, pieces).0);
        Ok(())
    }

    fn piece(&self, key: &[u8], page: u16, run: BlockRun, bytes: &[u8]) -> Piece {
        let sum = PageSum::new(self.maps.lineage(), key);
        let pages = bytes.as_chunks::<PAGE_BYTES>().0.iter();
        let crcs = pages
            .zip(page..)
            .map(|(bytes, page)| sum.of(page, bytes))
            .collect();
        Piece {
            page: u8::try_from(page).expect("a page lies in its chunk"),
            file: run.file,
            block: run.first,
            crcs,
        }
    }
}
