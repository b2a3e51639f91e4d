//! The pages of the database that this process has not read yet, with the checksums that they must have.
//!
//! redb's file is a Merkle tree: the header has the checksums of the roots, and each page those of its children. redb
//! reaches a page only through its parent, so the page's checksum is known before its first read. This module parses
//! redb's file format 3, and does no I/O.

use std::ops::Range;

use twox_hash::XxHash3_128;

use super::free_list::{BRANCH, FORMAT, LEAF, PRIMARY_SLOT, TWO_PHASE, part, u32_at, u64_at};
use crate::aligned::BLOCK_BYTES;

pub(super) const HEADER_BYTES: usize = 320;
const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";
const REGION_BLOCKS: usize = 1 << 20;

/// How the pages of one B-tree are laid out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Layout {
    /// The widths, if they are fixed.
    key_bytes: Option<usize>,
    value_bytes: Option<usize>,
    /// Its values are the definitions of tables.
    is_catalog: bool,
}

const CATALOG: Layout = Layout {
    key_bytes: None,
    value_bytes: None,
    is_catalog: true,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Block {
    Other,
    /// The first of a page's `1 << order` blocks. `sum` is the start of its checksum.
    First {
        sum: [u8; 4],
        order: u8,
        layout: u8,
    },
    Continued,
}

/// The unread children of the verified pages.
#[derive(Debug)]
pub(super) struct Unverified {
    blocks: Vec<Block>,
    layouts: Vec<Layout>,
    pages: usize,
    /// Where [`Self::next_page`] continues.
    cursor: usize,
}

impl Unverified {
    /// The roots of the last commit. `None` unless the header is intact, fits the file and names a two-phase commit.
    pub(super) fn from_header(header: &[u8; HEADER_BYTES], file_blocks: usize) -> Option<Self> {
        let slot = &header[64 + 128 * usize::from(header[9] & PRIMARY_SLOT)..][..128];
        let geometry = [12, 16, 20].map(|at| u32_at(header, at));
        let is_intact = header.starts_with(MAGIC)
            && header[9] & TWO_PHASE != 0
            && geometry == [BLOCK_BYTES, 0, REGION_BLOCKS].map(Some)
            && u32_at(header, 24)? * REGION_BLOCKS + u32_at(header, 28)? < file_blocks
            && [header[64], header[192]] == [FORMAT; 2]
            && slot[1..3] == [1, 1]
            && slot[112..] == checksum(&slot[..112]);
        if !is_intact {
            return None;
        }
        let mut roots = Self {
            blocks: vec![Block::Other; file_blocks],
            layouts: Vec::new(),
            pages: 0,
            cursor: 0,
        };
        roots.add(&slot[8..], &slot[16..], CATALOG)?;
        roots.add(&slot[40..], &slot[48..], CATALOG)?;
        Some(roots)
    }

    /// Their number. At 0, the whole database is verified.
    pub(super) const fn pages(&self) -> usize {
        self.pages
    }

    /// The length in bytes of the unverified page that begins at a block.
    pub(super) fn page_bytes(&self, block: usize) -> Option<usize> {
        match self.blocks.get(block)? {
            Block::First { order, .. } => Some(BLOCK_BYTES << order),
            Block::Other | Block::Continued => None,
        }
    }

    /// The first block and the length of the next page in file order, wrapping around.
    pub(super) fn next_page(&mut self) -> Option<(usize, usize)> {
        let mut blocks =
            (self.cursor..self.blocks.len()).chain(0..self.cursor.min(self.blocks.len()));
        let page = blocks.find_map(|block| Some((block, self.page_bytes(block)?)))?;
        self.cursor = page.0;
        Some(page)
    }

    /// Verifies a page, and adds its children. `None` if it is damaged, or not one of these pages.
    pub(super) fn verify(&mut self, block: usize, page: &[u8]) -> Option<()> {
        let Block::First { sum, order, layout } = *self.blocks.get(block)? else {
            return None;
        };
        let layout = self.layouts[usize::from(layout)];
        let count = u32_at(page, 0)? >> 16;
        let used = page.get(..layout.used_bytes(page, count)?)?;
        if page.len() != BLOCK_BYTES << order || !checksum(used).starts_with(&sum) {
            return None;
        }
        if page[0] == BRANCH {
            // The children's checksums precede their numbers.
            let (sums, numbers) = used.get(8..)?.split_at_checked(16 * (count + 1))?;
            for (sum, number) in sums.chunks(16).zip(numbers.chunks(8)) {
                self.add(number, sum, layout)?;
            }
        } else if layout.is_catalog {
            for row in 0..count {
                self.add_table(part(used, 4, 2 * count, count + row)?)?;
            }
        }
        Some(())
    }

    /// A definition has the type (1) and row count (8). The root (32), key width (4) and value width (4) follow, each
    /// after a presence byte.
    fn add_table(&mut self, definition: &[u8]) -> Option<()> {
        let definition = definition.get(..52)?;
        let width = |at: usize| u32_at(definition, at + 1).filter(|_| definition[at] != 0);
        let layout = Layout {
            key_bytes: width(42),
            value_bytes: width(47),
            is_catalog: false,
        };
        match definition[9] {
            0 => Some(()),
            _ => self.add(&definition[10..], &definition[18..], layout),
        }
    }

    /// A page number holds its index (20 bits), its region (20 bits) and, in the top 5 bits, its order.
    fn add(&mut self, number: &[u8], sum: &[u8], layout: Layout) -> Option<()> {
        const FIELD: u64 = REGION_BLOCKS as u64 - 1;
        let number = u64_at(number, 0)?;
        let order = u8::try_from(number >> 59).ok()?;
        let first =
            usize::try_from(1 + (number & (FIELD << 20)) + ((number << order) & FIELD)).ok()?;
        if !self.layouts.contains(&layout) {
            self.layouts.push(layout);
        }
        let layout = u8::try_from(self.layouts.iter().position(|it| *it == layout)?).ok()?;
        let sum = *sum.first_chunk()?;
        let blocks = self.blocks.get_mut(first..first + (1_usize << order))?;
        self.pages += usize::from(blocks[0] == Block::Other);
        blocks.fill(Block::Continued);
        blocks[0] = Block::First { sum, order, layout };
        Some(())
    }

    /// Removes the pages that overlap these blocks: they are verified, or redb has freed them.
    pub(super) fn remove(&mut self, blocks: Range<usize>) {
        let mut at = blocks.start;
        while self.blocks.get(at) == Some(&Block::Continued) {
            at -= 1;
        }
        while let Some(block) = self.blocks.get_mut(at)
            && (at < blocks.end || *block == Block::Continued)
        {
            self.pages -= usize::from(matches!(block, Block::First { .. }));
            *block = Block::Other;
            at += 1;
        }
        if self.pages == 0 {
            self.blocks = Vec::new();
        }
    }
}

impl Layout {
    /// The bytes that the checksum of a page with `count` keys covers. Keys and values without a fixed width have an
    /// array of end offsets.
    fn used_bytes(self, page: &[u8], count: usize) -> Option<usize> {
        let last = count.checked_sub(1)?;
        let last_end = |array: usize| u32_at(page, array + 4 * last);
        let keys_end = |start: usize| match self.key_bytes {
            Some(width) => Some(start + width * count),
            None => last_end(start),
        };
        match (page[0], self.key_bytes, self.value_bytes) {
            (BRANCH, ..) => keys_end(8 + 24 * (count + 1)),
            (LEAF, _, Some(width)) => Some(keys_end(4)? + width * count),
            (LEAF, Some(_), None) => last_end(4),
            (LEAF, None, None) => last_end(4 + 4 * count),
            _ => None,
        }
    }
}

fn checksum(bytes: &[u8]) -> [u8; 16] {
    XxHash3_128::oneshot(bytes).to_le_bytes()
}
