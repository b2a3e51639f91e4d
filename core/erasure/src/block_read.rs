//! One read of a sealed block: chooses the shards to fetch, and assembles or decodes the result.

use alloc::vec::Vec;
use core::ops::Range;

use bytes::Bytes;
use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::erasure::{Layout, ShardId};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::request::ChunkName;
use polyfs_schema::shard::{ShardError, ShardRange};
use thiserror::Error;

use super::codec;

/// The cause of a failed read of a block.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReadError {
    /// More than m shards are missing or damaged. The data is lost unless the layout is outdated.
    #[error("{} shards of the block are missing or damaged", .0.len())]
    Lost(Vec<ShardId>),
    /// Fewer than k shards can be read at present.
    #[error("too few of the nodes that hold the block's shards are reachable")]
    Unavailable,
    /// The layout or range is malformed, or the block has a wrong hash.
    #[error("the block does not match its layout")]
    Invalid,
}

/// The driver's next action.
#[derive(Debug, PartialEq, Eq)]
pub enum ReadStep {
    /// Request these ranges, if any, and wait for a response or for a holder to become slow.
    Fetch(Vec<(NodeId, ShardRange)>),
    /// Call [`BlockRead::finish`], which only copies.
    Assemble,
    /// Call [`BlockRead::finish`] where it may take milliseconds.
    Decode,
}

/// One shard's part in the read. Ranges are relative to the shard.
#[derive(Debug)]
struct Source {
    id: ShardId,
    node: NodeId,
    /// The bytes that belong to the result.
    wanted: Range<usize>,
    /// The range of `bytes`. It only grows.
    held: Range<usize>,
    bytes: Bytes,
    in_flight: Option<Range<usize>>,
    error: Option<ShardError>,
}

impl Source {
    fn has(&self, range: &Range<usize>) -> bool {
        hull(&self.held, range) == self.held
    }

    fn is_needed(&self) -> bool {
        !self.has(&self.wanted)
    }

    fn slice(&self, range: &Range<usize>) -> Bytes {
        self.bytes
            .slice(range.start - self.held.start..range.end - self.held.start)
    }
}

/// The smallest range that contains both.
fn hull(a: &Range<usize>, b: &Range<usize>) -> Range<usize> {
    match (a.is_empty(), b.is_empty()) {
        (_, true) => a.clone(),
        (true, false) => b.clone(),
        (false, false) => a.start.min(b.start)..a.end.max(b.end),
    }
}

/// The state of a read. Each shard has at most one request in flight, and is not requested again after an error.
#[derive(Debug)]
pub struct BlockRead {
    layout: Layout,
    len: usize,
    sources: Vec<Source>,
}

impl BlockRead {
    /// Starts to read a range of a chunk. Bytes beyond the block are zeros.
    ///
    /// # Errors
    /// If the layout is invalid or the range leaves the chunk.
    pub fn new(chunk: ChunkName, layout: Layout, offset: u32, len: u32) -> Result<Self, ReadError> {
        if !layout.is_valid() || !ChunkName::has_room_for(offset, len) {
            return Err(ReadError::Invalid);
        }
        let size = layout.shard_bytes();
        let source = |(id, node): (ShardId, NodeId)| {
            let within = |at: u32| {
                at.min(layout.length)
                    .saturating_sub(u32::from(id.index) * size)
                    .min(size) as usize
            };
            Source {
                id,
                node,
                wanted: within(offset)..within(offset + len),
                held: 0..0,
                bytes: Bytes::new(),
                in_flight: None,
                error: None,
            }
        };
        let sources = layout.holders(chunk).map(source).collect();
        Ok(Self {
            layout,
            len: len as usize,
            sources,
        })
    }

    /// The pages to decode in place of the selected shards, as far as those are still needed.
    fn window(&self, select: impl Fn(&Source) -> bool) -> Range<usize> {
        let selected = self
            .sources
            .iter()
            .filter(|it| it.is_needed() && select(it));
        let range = selected.fold(0..0, |all, it| hull(&all, &it.wanted));
        range.start / PAGE_BYTES * PAGE_BYTES..range.end.next_multiple_of(PAGE_BYTES)
    }

    fn has_enough(&self, select: impl Fn(&Source) -> bool) -> bool {
        self.sources.iter().filter(|it| select(it)).count() >= usize::from(self.layout.data_shards)
    }

    /// Plans the next action. Slow holders are bypassed if k others remain.
    ///
    /// # Errors
    /// If too few shards are left.
    pub fn step(&mut self, is_slow: impl Fn(NodeId) -> bool) -> Result<ReadStep, ReadError> {
        let missing = self.window(|_| true);
        if missing.is_empty() {
            return Ok(ReadStep::Assemble);
        }
        if self.has_enough(|it| it.has(&missing)) {
            return Ok(ReadStep::Decode);
        }
        let is_usable = |it: &Source| it.error.is_none();
        let can_bypass = self.has_enough(|it| is_usable(it) && !is_slow(it.node));
        let is_bypassed = |it: &Source| !is_usable(it) || can_bypass && is_slow(it.node);
        let window = self.window(is_bypassed);
        let mut order: Vec<&mut Source> = self
            .sources
            .iter_mut()
            .filter(|it| !is_bypassed(it))
            .collect();
        order.compact_sort_by_key(|it| {
            (
                it.wanted.is_empty(),
                it.held.is_empty() && it.in_flight.is_none(),
            )
        });
        // If slow holders are unavoidable, the first k responses win.
        if can_bypass {
            order.truncate(self.layout.data_shards.into());
        }
        let mut fetches = Vec::new();
        for source in order {
            let range = hull(&source.held, &hull(&source.wanted, &window));
            if source.in_flight.is_none() && !source.has(&range) {
                let [offset, len] =
                    [range.start, range.len()].map(|it| u32::try_from(it).expect("within a shard"));
                let (id, hash) = (
                    source.id,
                    self.layout.shards[usize::from(source.id.index)].hash,
                );
                fetches.push((
                    source.node,
                    ShardRange {
                        id,
                        hash,
                        offset,
                        len,
                    },
                ));
                source.in_flight = Some(range);
            }
        }
        let is_lost =
            |it: &&Source| matches!(it.error, Some(ShardError::Missing | ShardError::Damaged));
        let lost: Vec<ShardId> = self
            .sources
            .iter()
            .filter(is_lost)
            .map(|it| it.id)
            .collect();
        if !window.is_empty() && lost.len() > self.layout.parity_shards() {
            return Err(ReadError::Lost(lost));
        }
        match self.sources.iter().any(|it| it.in_flight.is_some()) {
            true => Ok(ReadStep::Fetch(fetches)),
            false => Err(ReadError::Unavailable),
        }
    }

    /// Records the response for a shard.
    pub fn receive(&mut self, index: u8, response: Result<Bytes, ShardError>) {
        if let Some(source) = self.sources.get_mut(usize::from(index))
            && let Some(range) = source.in_flight.take()
        {
            match response {
                Ok(bytes) if bytes.len() == range.len() => {
                    (source.held, source.bytes) = (range, bytes)
                }
                Ok(_) => source.error = Some(ShardError::Damaged),
                Err(error) => source.error = Some(error),
            }
        }
    }

    /// Discards whole shards with a wrong hash, and returns whether there were none. Partial shards rely on the holder's page
    /// checksums, as replicated reads do.
    fn verify(&mut self) -> bool {
        let (whole, mut are_intact) = (0..self.layout.shard_bytes() as usize, true);
        for (index, source) in self.sources.iter_mut().enumerate() {
            if source.has(&whole) && !codec::is_intact(&self.layout, index, &source.bytes) {
                (source.held, source.error, are_intact) = (0..0, Some(ShardError::Damaged), false);
            }
        }
        are_intact
    }

    /// The result. `None` if more shards are needed, for example because one failed verification: continue with [`Self::step`].
    pub fn finish(&mut self) -> Option<Bytes> {
        let window = self.window(|_| true);
        let mut decoded = SortedMap::new();
        if !window.is_empty() {
            if !self.verify() {
                return None;
            }
            let inputs = self
                .sources
                .iter()
                .enumerate()
                .filter(|(_, it)| it.has(&window));
            decoded.extend(inputs.map(|(index, it)| (index, it.slice(&window))));
            codec::restore(&self.layout, &mut decoded)?;
        }
        let mut result = Vec::new();
        for (index, source) in self
            .sources
            .iter()
            .enumerate()
            .filter(|(_, it)| !it.wanted.is_empty())
        {
            let wanted = &source.wanted;
            let piece = match source.is_needed() {
                true => decoded
                    .get(&index)?
                    .slice(wanted.start - window.start..wanted.end - window.start),
                false => source.slice(wanted),
            };
            if piece.len() == self.len {
                return Some(piece);
            }
            result.reserve_exact(self.len - result.len());
            result.extend_from_slice(&piece);
        }
        result.resize(self.len, 0);
        Some(result.into())
    }
}
