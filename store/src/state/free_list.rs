//! Reads which pages of the database file are free, which redb's API does not tell.
//!
//! A quick-repair commit stores the allocator's state in a system table, and recovery trusts it. This module parses
//! that table for redb's file format 3. Any other format yields no list.

use std::ops::Range;

use crate::aligned::BLOCK_BYTES;

pub(super) const FORMAT: u8 = 3;
pub(super) const PRIMARY_SLOT: u8 = 1;
pub(super) const TWO_PHASE: u8 = 4;
pub(super) const LEAF: u8 = 1;
pub(super) const BRANCH: u8 = 2;
const DEPTH_MAX: u8 = 16;
/// A system page has at most two to this power blocks.
const ORDER_MAX: u64 = 10;
/// A key of the allocator's table is a tag and a region number.
const KEY_BYTES: usize = 5;
const REGION_TAG: u8 = 3;
const TRANSACTION_KEY: [u8; KEY_BYTES] = [5, 0, 0, 0, 0];

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The free blocks as of one durable commit.
pub(super) struct FreeList {
    bitmaps: Vec<Bitmap>,
    /// Hundreds of further pages become free with the first commit after their readers have ended.
    pub(super) has_deferred: bool,
}

/// One order of one region's buddy allocator. A clear bit is a free run of `1 << order` blocks.
struct Bitmap {
    first_block: u64,
    order: u8,
    bits: u64,
    bytes: Vec<u8>,
}

impl FreeList {
    /// The list of the commit that `header` names. `read` fills a buffer from an offset of the file.
    pub(super) fn parse(
        header: &[u8],
        read: &mut dyn FnMut(u64, &mut [u8]) -> Option<()>,
    ) -> Option<Self> {
        let flags = *header.get(9)?;
        let slot = header.get(64 + 128 * usize::from(flags & PRIMARY_SLOT)..)?;
        let (page_bytes, region_header_pages) = (u32_at(header, 12)?, u32_at(header, 16)?);
        let is_known =
            *slot.first()? == FORMAT && page_bytes == BLOCK_BYTES && region_header_pages == 0;
        if !is_known || flags & TWO_PHASE == 0 || *slot.get(2)? == 0 {
            return None;
        }
        let region_blocks = u32_at(header, 20)? as u64;
        let mut file = File {
            region_blocks,
            read,
        };
        let tables = file.rows(u64_at(slot, 40)?, None, DEPTH_MAX)?;
        // A table's definition: its type (1), row count (8), whether it has a root (1), and the root (8).
        let table = find(&tables, b"allocator_state").filter(|it| it.get(9) == Some(&1))?;
        let rows = file.rows(u64_at(table, 10)?, Some(KEY_BYTES), DEPTH_MAX)?;
        if u64_at(find(&rows, &TRANSACTION_KEY)?, 0)? != u64_at(slot, 104)? {
            return None;
        }
        let mut bitmaps = Vec::new();
        for (key, allocator) in rows.iter().filter(|(key, _)| key[0] == REGION_TAG) {
            let first_block = 1 + u32_at(key, 1)? as u64 * region_blocks;
            let orders = allocator.first()?.checked_add(1)?;
            for order in 0..orders {
                let tree = part(allocator, 8, orders.into(), order.into())?;
                let height = u32_at(tree, 0)?;
                let leaves = part(tree, 4, height, height.checked_sub(1)?)?;
                let bits = u32_at(leaves, 0)?;
                if bits != u32_at(allocator, 4)?.checked_shr(order.into())? {
                    return None;
                }
                bitmaps.push(Bitmap {
                    first_block,
                    order,
                    bits: bits as u64,
                    bytes: leaves[4..].to_vec(),
                });
            }
        }
        let deferred_rows = find(&tables, b"data_pages_unreachable").and_then(|it| u64_at(it, 1));
        Some(Self {
            bitmaps,
            has_deferred: deferred_rows > Some(1),
        })
    }

    /// The free runs of blocks, in the order in which redb would allocate them. Some may lie beyond the end of the file.
    pub(super) fn runs(&self) -> impl Iterator<Item = Range<u64>> {
        self.bitmaps.iter().flat_map(Bitmap::runs)
    }
}

impl Bitmap {
    fn runs(&self) -> impl Iterator<Item = Range<u64>> {
        let bytes = (0_u64..)
            .zip(&self.bytes)
            .filter(|(_, byte)| **byte != u8::MAX);
        let clear = bytes.flat_map(|(at, &byte)| {
            (0..8_u64)
                .filter(move |bit| (byte >> bit) & 1 == 0)
                .map(move |bit| at * 8 + bit)
        });
        clear.take_while(|bit| *bit < self.bits).map(|bit| {
            let start = self.first_block + (bit << self.order);
            start..start + (1 << self.order)
        })
    }
}

struct File<'r> {
    region_blocks: u64,
    read: &'r mut dyn FnMut(u64, &mut [u8]) -> Option<()>,
}

impl File<'_> {
    /// A page number holds its index (20 bits), its region (20 bits) and, in the top 5 bits, its order.
    fn page(&mut self, number: u64) -> Option<Vec<u8>> {
        const FIELD: u64 = (1 << 20) - 1;
        let order = Some(number >> 59).filter(|order| *order <= ORDER_MAX)?;
        let block = 1 + ((number >> 20) & FIELD) * self.region_blocks + ((number << order) & FIELD);
        let mut page = vec![0; BLOCK_BYTES << order];
        (self.read)(block * BLOCK_BYTES as u64, &mut page)?;
        Some(page)
    }

    /// All rows of a B-tree whose values have no fixed width.
    fn rows(&mut self, root: u64, key_bytes: Option<usize>, depth_left: u8) -> Option<Rows> {
        let page = self.page(root)?;
        let count = usize::from(u16::from_le_bytes([page[2], page[3]]));
        match page[0] {
            LEAF => (0..count)
                .map(|row| leaf_row(&page, count, row, key_bytes))
                .collect(),
            BRANCH => {
                let mut rows = Vec::new();
                // The children's checksums precede their numbers.
                for child in 0..=count {
                    let number = u64_at(&page, 8 + 16 * (count + 1) + 8 * child)?;
                    rows.extend(self.rows(number, key_bytes, depth_left.checked_sub(1)?)?);
                }
                Some(rows)
            }
            _ => None,
        }
    }
}

/// A leaf has the end offsets of its keys (unless their width is fixed) and values, then the keys, then the values.
fn leaf_row(
    page: &[u8],
    count: usize,
    row: usize,
    key_bytes: Option<usize>,
) -> Option<(Vec<u8>, Vec<u8>)> {
    let (key, value) = match key_bytes {
        None => (
            part(page, 4, 2 * count, row)?,
            part(page, 4, 2 * count, count + row)?,
        ),
        Some(width) => {
            let (keys, first_value) = part(page, 4, count, 0)?.split_at_checked(count * width)?;
            let value = if row == 0 {
                first_value
            } else {
                part(page, 4, count, row)?
            };
            (&keys[row * width..][..width], value)
        }
    };
    Some((key.to_vec(), value.to_vec()))
}

/// One of `count` consecutive parts, which follow the array of their end offsets at `ends`.
pub(super) fn part(bytes: &[u8], ends: usize, count: usize, index: usize) -> Option<&[u8]> {
    let start = match index {
        0 => ends + 4 * count,
        _ => u32_at(bytes, ends + 4 * (index - 1))?,
    };
    bytes.get(start..u32_at(bytes, ends + 4 * index)?)
}

fn find<'r>(rows: &'r Rows, key: &[u8]) -> Option<&'r [u8]> {
    Some(&rows.iter().find(|row| row.0 == key)?.1)
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}
