//! Reed-Solomon encoding of blocks. The code detects no corruption, so hashes guard its input and output.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::erasure::{AttemptId, ContentHash, Layout, Shard};
use polyfs_schema::ids::NodeId;
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};
use thiserror::Error;

/// The cause of a failure to encode or decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CodecError {
    /// See [`Layout::is_valid`].
    #[error("the block's layout is invalid")]
    Invalid,
    /// Fewer than k shards are intact.
    #[error("only {found} shards are intact, and {needed} are needed")]
    TooFewShards {
        /// The intact shards.
        found: usize,
        /// The number of data shards.
        needed: usize,
    },
    /// The result differs from what was sealed.
    #[error("the block does not match its hash")]
    Mismatch,
}

/// Splits a block into one shard per node, of which the first `data_shards` hold its bytes.
///
/// # Errors
/// If the layout would be invalid.
pub fn encode(
    block: &Bytes,
    attempt: AttemptId,
    data_shards: u8,
    nodes: &[NodeId],
) -> Result<(Layout, Vec<Bytes>), CodecError> {
    let hash = ContentHash::of(block);
    let mut layout = Layout {
        attempt,
        hash,
        length: u32::try_from(block.len()).map_err(|_| CodecError::Invalid)?,
        data_shards,
        shards: nodes
            .iter()
            .map(|&node| Shard {
                node,
                attempt,
                hash,
            })
            .collect(),
    };
    let shards = split(&layout, block)?;
    for (shard, bytes) in layout.shards.iter_mut().zip(&shards) {
        shard.hash = ContentHash::of(bytes);
    }
    Ok((layout, shards))
}

/// Computes all shards of a sealed block again.
///
/// # Errors
/// If the layout is invalid or describes other bytes.
pub fn rebuild(layout: &Layout, block: &Bytes) -> Result<Vec<Bytes>, CodecError> {
    let shards = split(layout, block)?;
    let are_intact = shards
        .iter()
        .enumerate()
        .all(|(index, bytes)| is_intact(layout, index, bytes));
    are_intact.then_some(shards).ok_or(CodecError::Mismatch)
}

/// Restores a block from whole shards, given in layout order. Shards with a wrong hash are ignored.
///
/// # Errors
/// If the layout is invalid, too few shards are intact, or the result has a wrong hash.
pub fn decode(layout: &Layout, shards: &[Option<Bytes>]) -> Result<Bytes, CodecError> {
    if !layout.is_valid() {
        return Err(CodecError::Invalid);
    }
    let needed = usize::from(layout.data_shards);
    let present = shards
        .iter()
        .enumerate()
        .filter_map(|(index, bytes)| Some((index, bytes.clone()?)));
    let mut intact: SortedMap<_, _> = present
        .filter(|(index, bytes)| is_intact(layout, *index, bytes))
        .take(needed)
        .collect();
    if intact.len() < needed {
        return Err(CodecError::TooFewShards {
            found: intact.len(),
            needed,
        });
    }
    restore(layout, &mut intact).ok_or(CodecError::Invalid)?;
    let data: Vec<&[u8]> = intact
        .values()
        .take(needed)
        .map(|bytes| &bytes[..])
        .collect();
    let block = Bytes::from(data.concat()).slice(..layout.length as usize);
    (ContentHash::of(&block) == layout.hash)
        .then_some(block)
        .ok_or(CodecError::Mismatch)
}

pub(super) fn is_intact(layout: &Layout, index: usize, bytes: &[u8]) -> bool {
    bytes.len() == layout.shard_bytes() as usize
        && layout
            .shards
            .get(index)
            .is_some_and(|it| it.hash == ContentHash::of(bytes))
}

/// Adds the missing data shards to `parts`, which has the same pages of at least k shards. The code works on columns of 64
/// bytes, so any range of pages decodes on its own.
pub(super) fn restore(layout: &Layout, parts: &mut SortedMap<usize, Bytes>) -> Option<()> {
    let (data_shards, len) = (
        usize::from(layout.data_shards),
        parts.values().next()?.len(),
    );
    let mut decoder = ReedSolomonDecoder::new(data_shards, layout.parity_shards(), len).ok()?;
    for (index, bytes) in parts.iter() {
        match index.checked_sub(data_shards) {
            None => decoder.add_original_shard(*index, bytes).ok()?,
            Some(parity) => decoder.add_recovery_shard(parity, bytes).ok()?,
        }
    }
    let decoded = decoder.decode().ok()?;
    parts.extend(
        decoded
            .restored_original_iter()
            .map(|(index, bytes)| (index, Bytes::copy_from_slice(bytes))),
    );
    Some(())
}

fn split(layout: &Layout, block: &Bytes) -> Result<Vec<Bytes>, CodecError> {
    if !layout.is_valid() || block.len() != layout.length as usize {
        return Err(CodecError::Invalid);
    }
    let invalid = |_| CodecError::Invalid;
    let (data_shards, len) = (
        usize::from(layout.data_shards),
        layout.shard_bytes() as usize,
    );
    let mut encoder =
        ReedSolomonEncoder::new(data_shards, layout.parity_shards(), len).map_err(invalid)?;
    let mut shards = Vec::with_capacity(layout.shards.len());
    for index in 0..data_shards {
        let [start, end] = [index, index + 1].map(|at| (at * len).min(block.len()));
        let mut shard = block.slice(start..end);
        if shard.len() < len {
            let mut padded = shard.to_vec();
            padded.resize(len, 0);
            shard = padded.into();
        }
        encoder.add_original_shard(&shard).map_err(invalid)?;
        shards.push(shard);
    }
    let encoded = encoder.encode().map_err(invalid)?;
    shards.extend(encoded.recovery_iter().map(Bytes::copy_from_slice));
    Ok(shards)
}
