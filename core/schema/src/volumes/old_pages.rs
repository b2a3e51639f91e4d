//! The pages that data regions keep for snapshots. Level 6.

use core::ops::Range;

use serde::{Deserialize, Serialize};

use crate::data::ChunkName;
use crate::snapshot::Era;

/// An old version of a chunk, which snapshots of earlier eras read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OldChunk {
    /// The live chunk's name.
    pub chunk: ChunkName,
    /// The era of the change that created this version.
    pub era: Era,
}

/// The record of an [`OldChunk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OldChunkRecord {
    /// The chunk was not written yet. There is no page map.
    Absent,
    /// The version holds these pages. Those that its page map lacks were holes.
    Pages(PageMask),
}

impl OldChunkRecord {
    /// The pages that a reader must not take from a later version.
    pub const fn covered(self) -> PageMask {
        match self {
            Self::Absent => PageMask::ALL,
            Self::Pages(pages) => pages,
        }
    }
}

/// A set of a chunk's 256 pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageMask {
    low: u128,
    high: u128,
}

impl PageMask {
    /// No page.
    pub const NONE: Self = Self { low: 0, high: 0 };
    /// Every page.
    pub const ALL: Self = Self {
        low: u128::MAX,
        high: u128::MAX,
    };

    /// The pages in a range, as far as they lie in a chunk.
    #[must_use]
    pub fn of(pages: Range<u32>) -> Self {
        let from = |page: u32| Self {
            low: u128::MAX.unbounded_shl(page),
            high: u128::MAX.unbounded_shl(page.saturating_sub(128)),
        };
        from(pages.start).without(from(pages.end))
    }

    /// One page.
    #[must_use]
    pub fn single(page: u16) -> Self {
        Self::of(page.into()..u32::from(page) + 1)
    }

    /// Whether it has a page.
    #[must_use]
    pub fn contains(self, page: u16) -> bool {
        self.within(Self::single(page)) != Self::NONE
    }

    /// The pages whose bits are set, from the lowest bit of the first word on.
    #[must_use]
    pub const fn from_words([a, b, c, d]: [u64; 4]) -> Self {
        Self {
            low: a as u128 | (b as u128) << 64,
            high: c as u128 | (d as u128) << 64,
        }
    }

    /// The number of pages.
    #[must_use]
    pub const fn count(self) -> u32 {
        self.low.count_ones() + self.high.count_ones()
    }

    /// The union.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self {
            low: self.low | other.low,
            high: self.high | other.high,
        }
    }

    /// The difference.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self {
            low: self.low & !other.low,
            high: self.high & !other.high,
        }
    }

    /// The intersection.
    #[must_use]
    pub const fn within(self, other: Self) -> Self {
        self.without(self.without(other))
    }

    /// The ranges of consecutive pages, in order.
    pub fn ranges(mut self) -> impl Iterator<Item = Range<u16>> {
        core::iter::from_fn(move || {
            let start = self.first();
            let end = Self::of(start..256).without(self).first();
            self = self.without(Self::of(start..end));
            (start < end).then_some(u16::try_from(start).ok()?..u16::try_from(end).ok()?)
        })
    }

    /// The lowest page, or 256.
    const fn first(self) -> u32 {
        match self.low {
            0 => 128 + self.high.trailing_zeros(),
            low => low.trailing_zeros(),
        }
    }
}
