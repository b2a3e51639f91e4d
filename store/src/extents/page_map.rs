//! The page map of one chunk: which of its pages lie where, each with its checksum.
//!
//! A page that no piece covers was never written and reads as zeros. A page's checksum covers its lineage, chunk key,
//! page number and bytes, so it detects a misdirected read, a page of another chunk and a stale page. This module does
//! no I/O.

use std::ops::Range;

use polyfs_schema::codec::DecodeError;
pub use polyfs_schema::extents::Piece;
use polyfs_schema::extents::{PageMapRecord, StampedPageMap};
use polyfs_schema::ids::Lineage;
use polyfs_schema::limits::{CHUNK_BYTES, PAGE_BYTES};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::stored::Stored;

use super::checksum::Crc;
use super::run::BlockRun;

/// Pages in a chunk.
pub const PAGES_PER_CHUNK: u16 = 256;
const _: () = assert!(PAGES_PER_CHUNK as u64 * PAGE_BYTES as u64 == CHUNK_BYTES);

/// Where one page lies, and its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Page {
    page: u8,
    file: u32,
    block: u32,
    crc: [u8; 4],
}

impl Page {
    fn run(self) -> BlockRun {
        BlockRun {
            file: self.file,
            first: self.block,
            count: 1,
        }
    }

    fn continues(self, next: Self) -> bool {
        u16::from(self.page) + 1 == u16::from(next.page)
            && self.file == next.file
            && self.block + 1 == next.block
    }
}

/// The pages of one chunk. In memory they are listed one by one, which makes edits cheap. They are joined into pieces
/// on request and for storage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageMap {
    pages: Vec<Page>,
    stamp: u64,
}

impl PageMap {
    /// The map of these pieces, which come in order and share no page.
    #[must_use]
    pub fn of(pieces: &[Piece]) -> Self {
        Self {
            pages: pieces.iter().flat_map(pages_of).collect(),
            stamp: 0,
        }
    }

    /// Identifies the log entry that last changed the chunk; 0 if that is unknown.
    #[must_use]
    pub const fn stamp(&self) -> u64 {
        self.stamp
    }

    pub(crate) const fn set_stamp(&mut self, stamp: u64) {
        self.stamp = stamp;
    }

    /// The pages that it has.
    #[must_use]
    pub fn mask(&self) -> PageMask {
        let mut words = [0; 4];
        for it in &self.pages {
            words[usize::from(it.page / 64)] |= 1_u64 << (it.page % 64);
        }
        PageMask::from_words(words)
    }

    /// The number and the checksum of each page, in order.
    pub fn checksums(&self) -> impl Iterator<Item = (u8, [u8; 4])> {
        self.pages.iter().map(|it| (it.page, it.crc))
    }

    /// The map without the pages outside `pages`.
    #[must_use]
    pub fn only(&self, pages: PageMask) -> Self {
        let mut map = self.clone();
        map.pages.retain(|it| pages.contains(it.page.into()));
        map
    }

    /// The map that the chunk `key` has in another lineage. Damage to its pages stays detectable.
    #[must_use]
    pub fn moved(&self, key: &[u8], from: Lineage, to: Lineage) -> Self {
        // The prefixes have the same length, so all checksums change by the same bits.
        let change = PageSum::new(from, key).convert(&PageSum::new(to, key), 0, [0; 4]);
        let mut map = self.clone();
        for page in &mut map.pages {
            page.crc = (u32::from_le_bytes(page.crc) ^ u32::from_le_bytes(change)).to_le_bytes();
        }
        map
    }

    /// Adds the pages of `other` that it lacks.
    pub fn absorb(&mut self, other: &Self) {
        let lacking = other.only(PageMask::ALL.without(self.mask()));
        self.pages.extend(lacking.pages);
        self.pages.sort_unstable_by_key(|it| it.page);
    }

    /// Its pieces, in order. Pages in consecutive blocks form one piece.
    #[must_use]
    pub fn pieces(&self) -> Vec<Piece> {
        self.parts(0..PAGES_PER_CHUNK).collect()
    }

    /// The parts of pieces that lie in `pages`, in order.
    pub fn parts(&self, pages: Range<u16>) -> impl Iterator<Item = Piece> {
        let mut rest = &self.pages[self.places(&pages)];
        std::iter::from_fn(move || {
            let first = rest.first()?;
            let joined = rest
                .windows(2)
                .take_while(|pair| pair[0].continues(pair[1]));
            let (piece, behind) = rest.split_at(1 + joined.count());
            rest = behind;
            Some(Piece {
                page: first.page,
                file: first.file,
                block: first.block,
                crcs: piece.iter().map(|page| page.crc).collect(),
            })
        })
    }

    /// The blocks of its pages, in order of the pages.
    pub fn runs(&self) -> impl Iterator<Item = BlockRun> {
        joined(self.pages.iter().map(|page| page.run()))
    }

    /// About how many bytes it takes in memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.pages.capacity() * size_of::<Page>()
    }

    /// The positions of a range's pages in the list.
    fn places(&self, pages: &Range<u16>) -> Range<usize> {
        let place = |bound| {
            self.pages
                .partition_point(|page| u16::from(page.page) < bound)
        };
        let start = place(pages.start);
        start..place(pages.end).max(start)
    }

    /// Puts `new` (pieces inside `pages`, in order) in the place of whatever was there; returns the blocks that no
    /// piece refers to any more, and those that none referred to before.
    pub(super) fn replace(
        &mut self,
        pages: &Range<u16>,
        new: Vec<Piece>,
    ) -> (Vec<BlockRun>, Vec<BlockRun>) {
        let new: Vec<Page> = new.iter().flat_map(pages_of).collect();
        assert!(
            new.is_sorted_by(|one, next| one.page < next.page),
            "a page map lists each page once, in order"
        );
        assert!(
            new.iter().all(|it| pages.contains(&it.page.into())),
            "new pages lie in the range that they replace"
        );
        let places = self.places(pages);
        let change = difference(&self.pages[places.clone()], &new);
        self.pages.splice(places, new);
        change
    }

    /// How many pieces it has.
    #[must_use]
    pub fn pieces_count(&self) -> usize {
        let breaks = |pair: &[Page]| !pair[0].continues(pair[1]);
        usize::from(!self.pages.is_empty())
            + self.pages.windows(2).filter(|pair| breaks(pair)).count()
    }

    /// How many pieces it would have if it lay in one extent.
    #[must_use]
    pub fn pieces_min(&self) -> usize {
        let gap = |pair: &[Page]| u16::from(pair[0].page) + 1 != u16::from(pair[1].page);
        usize::from(!self.pages.is_empty()) + self.pages.windows(2).filter(|pair| gap(pair)).count()
    }

    /// The stored form.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let map = PageMapRecord {
            pieces: self.pieces(),
        };
        let stamp = self.stamp;
        StampedPageMap { map, stamp }.to_stored()
    }

    /// Decodes the stored form.
    ///
    /// # Errors
    /// If the bytes are invalid, or pieces are out of order or outside the chunk.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let StampedPageMap { map: stored, stamp } = StampedPageMap::from_stored(bytes)?;
        let mut end = 0;
        for piece in &stored.pieces {
            let fits = piece.crcs.len() <= usize::from(PAGES_PER_CHUNK) - usize::from(piece.page);
            let in_file = piece
                .block
                .checked_add(u32::from(PAGES_PER_CHUNK))
                .is_some();
            if piece.crcs.is_empty() || !fits || !in_file || u16::from(piece.page) < end {
                return Err(DecodeError::Invalid("page map"));
            }
            end = piece.pages().end;
        }
        Ok(Self {
            stamp,
            ..Self::of(&stored.pieces)
        })
    }
}

fn pages_of(piece: &Piece) -> impl Iterator<Item = Page> {
    let blocks = piece.run().blocks();
    let places = piece.pages().zip(blocks);
    places.zip(&piece.crcs).map(|((page, block), crc)| Page {
        page: u8::try_from(page).expect("a page lies in its chunk"),
        file: piece.file,
        block,
        crc: *crc,
    })
}

/// Blocks only in `old`, and blocks only in `new`.
fn difference(old: &[Page], new: &[Page]) -> (Vec<BlockRun>, Vec<BlockRun>) {
    let sorted = |pages: &[Page]| {
        let mut blocks: Vec<BlockRun> = pages.iter().map(|page| page.run()).collect();
        blocks.sort_unstable();
        blocks
    };
    let (old, new) = (sorted(old), sorted(new));
    let without = |from: &[BlockRun], others: &[BlockRun]| {
        let left = from
            .iter()
            .filter(|block| others.binary_search(block).is_err());
        joined(left.copied()).collect()
    };
    (without(&old, &new), without(&new, &old))
}

/// Joins consecutive blocks into runs.
fn joined(blocks: impl Iterator<Item = BlockRun>) -> impl Iterator<Item = BlockRun> {
    let mut blocks = blocks.peekable();
    std::iter::from_fn(move || {
        let mut run = blocks.next()?;
        while let Some(next) =
            blocks.next_if(|next| next.file == run.file && next.first == run.end())
        {
            run.count += next.count;
        }
        Some(run)
    })
}

/// Makes and checks the checksums of one chunk's pages.
pub(super) struct PageSum {
    prefix: Vec<u8>,
}

impl PageSum {
    pub(super) fn new(lineage: Lineage, key: &[u8]) -> Self {
        let mut prefix = lineage.0.to_be_bytes().to_vec();
        prefix.extend_from_slice(key);
        Self { prefix }
    }

    /// As [`Self::of`], from the CRC of the page's bytes.
    pub(super) fn of_crc(&self, page: u16, crc: u32) -> [u8; 4] {
        let prefix = u32::from_le_bytes(self.of(page, &[]));
        super::page_crcs::append_page(prefix, crc).to_le_bytes()
    }

    /// Converts a page's checksum into the one that it has in another chunk. A CRC is linear, so the data is not needed,
    /// and damage to it stays detectable.
    pub(super) fn convert(&self, to: &Self, page: u16, sum: [u8; 4]) -> [u8; 4] {
        let [old, new] = [self, to].map(|it| u32::from_le_bytes(it.of(page, &[])));
        super::page_crcs::append_page(old ^ new, u32::from_le_bytes(sum)).to_le_bytes()
    }

    pub(super) fn of(&self, page: u16, bytes: &[u8]) -> [u8; 4] {
        let crc = Crc::new()
            .add(&self.prefix)
            .add(&page.to_be_bytes())
            .add(bytes);
        crc.finish().to_le_bytes()
    }
}

/// The checksum that the page map of chunk `key` in `lineage` holds for a page with these bytes.
#[must_use]
pub fn page_checksum(lineage: Lineage, key: &[u8], page: u16, bytes: &[u8]) -> [u8; 4] {
    PageSum::new(lineage, key).of(page, bytes)
}

#[cfg(test)]
mod tests;
