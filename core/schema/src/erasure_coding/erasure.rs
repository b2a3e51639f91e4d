//! Sealed blocks: cold chunks that are stored as Reed-Solomon shards instead of replicas. Level 7.
//!
//! A data region keeps each block's layout. The shards lie outside Raft. See docs/design/volumes.md#erasure-coding.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::data::{ChunkName, DataReply, LogPosition};
use crate::ids::NodeId;
use crate::limits::PAGE_BYTES;
use crate::old_pages::PageMask;
use crate::place::Place;
use crate::snapshot::Era;
use crate::time::Timestamp;

/// The most shards that a layout may have.
pub const SHARDS_MAX: usize = 16;

/// Identifies an attempt to store shards. Apply assigns it, and never gives a chunk the same one twice.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct AttemptId(pub u64);

/// A BLAKE3 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ContentHash(pub [u8; 32]);

impl ContentHash {
    /// Hashes a block or a shard.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }
}

/// Identifies a stored shard. Each ID is sent to one node only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId {
    /// The owner.
    pub chunk: ChunkName,
    /// The attempt that stored the shard.
    pub attempt: AttemptId,
    /// The position in [`Layout::shards`].
    pub index: u8,
}

/// One shard of a layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The holder.
    pub node: NodeId,
    /// The attempt that stored it there.
    pub attempt: AttemptId,
    /// The hash of its bytes, including padding.
    pub hash: ContentHash,
}

/// How a block is encoded and where its shards are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The attempt that sealed the chunk. Replacing shards does not change it.
    pub attempt: AttemptId,
    /// The hash of the chunk's first `length` bytes.
    pub hash: ContentHash,
    /// The encoded bytes. The rest of the chunk reads as zeros.
    pub length: u32,
    /// The number of data shards, k.
    pub data_shards: u8,
    /// The data shards, which are consecutive ranges of the chunk, and then the parity shards.
    pub shards: Vec<Shard>,
}

impl Layout {
    /// The number of parity shards, m.
    #[must_use]
    pub fn parity_shards(&self) -> usize {
        self.shards.len().saturating_sub(self.data_shards.into())
    }

    /// The size of each shard: a multiple of 4 KiB.
    #[must_use]
    pub fn shard_bytes(&self) -> u32 {
        self.length
            .div_ceil(u32::from(self.data_shards.max(1)) * 4096)
            .saturating_mul(4096)
    }

    /// Each shard's ID and holder, in order.
    pub fn holders(&self, chunk: ChunkName) -> impl Iterator<Item = (ShardId, NodeId)> {
        (0..=u8::MAX).zip(&self.shards).map(move |(index, it)| {
            (
                ShardId {
                    chunk,
                    attempt: it.attempt,
                    index,
                },
                it.node,
            )
        })
    }

    /// Whether the block fits a chunk, has data and parity shards, and has at most one shard per node.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let nodes: BTreeSet<NodeId> = self.shards.iter().map(|it| it.node).collect();
        self.length > 0
            && ChunkName::has_room_for(0, self.length)
            && self.data_shards > 0
            && self.parity_shards() > 0
            && self.shards.len() <= SHARDS_MAX
            && nodes.len() == self.shards.len()
    }
}

/// An unfinished attempt to seal a chunk or to replace shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// The attempt.
    pub attempt: AttemptId,
    /// The index and the holder of each new shard.
    pub targets: Vec<(u8, NodeId)>,
}

/// The record of a chunk that owns shards. It has a layout, a pending attempt, or both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// Present once the chunk is sealed.
    pub layout: Option<Layout>,
    /// A replacement of shards if there is a layout, and otherwise a seal.
    pub pending: Option<Pending>,
    /// The era in which the chunk was deleted, if only snapshots still read the block.
    pub deleted: Option<Era>,
}

impl Block {
    /// The shards that must not be deleted, sealed or pending, and their holders.
    pub fn owned(&self, chunk: ChunkName) -> impl Iterator<Item = (ShardId, NodeId)> {
        let pending = self.pending.iter().flat_map(move |it| {
            let attempt = it.attempt;
            it.targets.iter().map(move |&(index, node)| {
                (
                    ShardId {
                        chunk,
                        attempt,
                        index,
                    },
                    node,
                )
            })
        });
        self.layout
            .iter()
            .flat_map(move |it| it.holders(chunk))
            .chain(pending)
    }
}

/// A chunk's progress towards sealing, in its record. Any write resets it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The chunk may have been written just now.
    #[default]
    Active,
    /// Not written since this time.
    Idle(Timestamp),
    /// The same, and its [`Block`] has a pending seal.
    Sealing(Timestamp),
    /// Its [`Block`] has a layout, and it has no pages.
    Sealed,
}

impl Stage {
    /// The idle mark of a chunk that is not sealed yet.
    pub const fn idle_since(self) -> Option<Timestamp> {
        match self {
            Self::Idle(since) | Self::Sealing(since) => Some(since),
            Self::Active | Self::Sealed => None,
        }
    }
}

/// A region's counters. A split copies them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealCounters {
    /// The last attempt assigned.
    pub attempt: AttemptId,
    /// Rises whenever a shard loses its owner.
    pub releases: u64,
}

/// Log entries that only nodes propose. They need no slot. Each skips the chunks that no longer qualify, and returns
/// [`ErasureReply::Changed`] unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ErasureOp {
    /// Records the entry's time in chunks that have no idle mark. The next write removes the mark.
    MarkIdle { chunks: Vec<ChunkName> },
    /// Starts to seal marked chunks, with shard `i` on `nodes[i]`, and cancels their earlier attempts. Their bytes must be
    /// read after this entry is applied. Returns [`ErasureReply::Begun`].
    BeginSeal {
        chunks: Vec<ChunkName>,
        nodes: Vec<NodeId>,
    },
    /// Replaces pages with layouts that match the pending attempts. All shards must be durable.
    Seal { blocks: Vec<(ChunkName, Layout)> },
    /// Abandons a pending seal or replacement.
    Cancel {
        attempt: AttemptId,
        chunks: Vec<ChunkName>,
    },
    /// Restores the pages of a chunk whose [`Layout::attempt`] is this. The payload is the block's `length` bytes.
    /// Those of a deleted chunk become old pages.
    Unseal {
        chunk: ChunkName,
        attempt: AttemptId,
    },
    /// Starts to replace shards, and cancels these blocks' earlier attempts. Returns [`ErasureReply::Begun`].
    BeginReplace { blocks: Vec<Replacement> },
    /// Puts the pending shards into the layouts. They must be durable and have the hashes of those that they replace.
    FinishReplace {
        attempt: AttemptId,
        chunks: Vec<ChunkName>,
    },
}

impl ErasureOp {
    /// The chunks that the entry names. All must be in one region.
    #[must_use]
    pub fn chunks(&self) -> Vec<ChunkName> {
        match self {
            Self::MarkIdle { chunks }
            | Self::BeginSeal { chunks, .. }
            | Self::Cancel { chunks, .. }
            | Self::FinishReplace { chunks, .. } => chunks.clone(),
            Self::Seal { blocks } => blocks.iter().map(|(chunk, _)| *chunk).collect(),
            Self::Unseal { chunk, .. } => [*chunk].into(),
            Self::BeginReplace { blocks } => blocks.iter().map(|it| it.chunk).collect(),
        }
    }
}

/// New holders for some shards of a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The owner.
    pub chunk: ChunkName,
    /// The expected [`Layout::attempt`].
    pub sealed: AttemptId,
    /// Each shard's index and new holder, which may be the present one. No node may end up with two shards.
    pub targets: Vec<(u8, NodeId)>,
}

/// Linearizable queries that only nodes and administrators send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ErasureQuery {
    /// Asks which shards may be deleted. They must have been stored before the query is sent.
    Owners { shards: Vec<ShardId> },
    /// Lists up to `limit` blocks after `after`, in key order. The reply is empty at the end of the region.
    Blocks {
        after: Option<ChunkName>,
        limit: u32,
    },
    /// Reads a sealed chunk's whole block for an unseal, including bytes that a recovery has marked as lost. Level 8.
    ReadBlock { chunk: ChunkName },
}

impl ErasureQuery {
    /// The place of the first chunk that the query names.
    #[must_use]
    pub fn place(&self) -> Place {
        match self {
            Self::Owners { shards } => shards.first().map_or(Place(0), |it| it.chunk.place()),
            Self::Blocks { after, .. } => after.map_or(Place(0), |it| it.place()),
            Self::ReadBlock { chunk } => chunk.place(),
        }
    }
}

/// What a region knows of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ownership {
    /// A layout or a pending attempt names it.
    Owned,
    /// Nothing names it, and nothing ever will.
    Released,
    /// Its chunk belongs to another region.
    Elsewhere,
}

/// The result of an [`ErasureOp`] or an [`ErasureQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ErasureReply {
    /// The new attempt, and the chunks for which it is pending.
    Begun {
        attempt: AttemptId,
        chunks: Vec<ChunkName>,
    },
    /// The chunks that the entry changed.
    Changed(Vec<ChunkName>),
    /// The state of each shard in request order, and the region's release counter.
    Owners {
        shards: Vec<Ownership>,
        releases: u64,
    },
    /// Blocks with their owners.
    Blocks(Vec<(ChunkName, Block)>),
}

/// The variants of [`DataReply`] that a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "`DataReply` describes them")]
pub enum ReadReply {
    Done,
    Read { term: u64 },
    Confirmed(LogPosition),
}

impl From<ReadReply> for DataReply {
    fn from(reply: ReadReply) -> Self {
        match reply {
            ReadReply::Done => Self::Done,
            ReadReply::Read { term } => Self::Read { term },
            ReadReply::Confirmed(position) => Self::Confirmed(position),
        }
    }
}

/// The reply to a read of a sealed chunk. The reader fetches the range from the shards and passes it to [`Self::merge`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedRead {
    /// The chunk that was read.
    pub chunk: ChunkName,
    /// The first byte of the range.
    pub offset: u32,
    /// The length of the range, which may extend beyond the block.
    pub len: u32,
    /// The block.
    pub layout: Layout,
    /// The pages that a snapshot reads from old versions instead. If there are any, the payload has `len` bytes and is valid in
    /// these pages. Otherwise it is empty.
    pub overlay: PageMask,
    /// The reply that a replicated chunk would have given.
    pub reply: ReadReply,
}

impl SealedRead {
    /// The result of the read, from the range's `len` bytes in the block and the reply's payload. `None` if a length is wrong.
    #[must_use]
    pub fn merge(&self, block: Bytes, payload: &[u8]) -> Option<Bytes> {
        let (offset, len) = (self.offset as usize, self.len as usize);
        if block.len() != len {
            return None;
        }
        if self.overlay == PageMask::NONE {
            return Some(block);
        }
        let mut bytes = Vec::from(block);
        for pages in self.overlay.ranges() {
            let [start, end] = [pages.start, pages.end].map(|page| {
                (usize::from(page) * PAGE_BYTES)
                    .saturating_sub(offset)
                    .min(len)
            });
            bytes[start..end].copy_from_slice(payload.get(start..end)?);
        }
        Some(bytes.into())
    }
}

impl ReadReply {
    /// Replaces the reply that a read found in the state, and keeps its layout if it has one.
    #[must_use]
    pub fn replacing(self, found: DataReply) -> DataReply {
        let DataReply::Sealed(sealed) = found else {
            return self.into();
        };
        DataReply::Sealed(Box::new(SealedRead {
            reply: self,
            ..*sealed
        }))
    }
}
