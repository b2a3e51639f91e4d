//! References to data in extent files.

use alloc::vec::Vec;
use core::ops::Range;

use serde::{Deserialize, Serialize};

/// A run of bytes in a data file, never overwritten while anything refers to it (P10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ExtentRef {
    /// The number of the data file.
    pub file: u32,
    /// The byte offset in that file.
    pub offset: u64,
    /// Its length in bytes.
    pub bytes: u32,
    /// CRC32C of its bytes.
    pub crc: u32,
}

/// Consecutive pages of a chunk, stored in consecutive blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// Its first page in the chunk.
    pub page: u8,
    /// The number of the data file.
    pub file: u32,
    /// The block of its first page there.
    pub block: u32,
    /// The CRC32C of each page, little endian.
    pub crcs: Vec<[u8; 4]>,
}

impl Piece {
    /// Its pages in the chunk.
    #[must_use]
    pub fn pages(&self) -> Range<u16> {
        let count = u16::try_from(self.crcs.len()).expect("a piece fits its chunk");
        u16::from(self.page)..u16::from(self.page) + count
    }

    /// Its blocks.
    #[must_use]
    pub fn run(&self) -> BlockRun {
        let count = u32::try_from(self.crcs.len()).expect("a piece fits its chunk");
        BlockRun {
            file: self.file,
            first: self.block,
            count,
        }
    }
}

/// The location of every written page of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageMapRecord {
    /// In page order, without overlaps.
    pub pieces: Vec<Piece>,
}

/// A page map with the stamp of the log entry that last changed the chunk. Level 9.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StampedPageMap {
    /// Version 1 of the record.
    pub map: PageMapRecord,
    /// Equal on all replicas; 0 if the chunk has not changed at level 9.
    pub stamp: u64,
}

/// A run of contiguous 4 KiB blocks in one data file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockRun {
    /// The number of the data file.
    pub file: u32,
    /// The first block.
    pub first: u32,
    /// The number of blocks.
    pub count: u32,
}

impl BlockRun {
    /// The block after the last.
    #[must_use]
    pub fn end(self) -> u32 {
        self.first + self.count
    }

    /// The block numbers.
    #[must_use]
    pub fn blocks(self) -> Range<u32> {
        self.first..self.end()
    }

    /// Its blocks one by one.
    pub fn each(self) -> impl Iterator<Item = Self> {
        self.blocks().map(move |first| Self {
            file: self.file,
            first,
            count: 1,
        })
    }

    /// The run of `range` in the same file, unless it is empty.
    #[must_use]
    pub fn part(self, range: Range<u32>) -> Option<Self> {
        (range.start < range.end).then(|| Self {
            file: self.file,
            first: range.start,
            count: range.end - range.start,
        })
    }
}
