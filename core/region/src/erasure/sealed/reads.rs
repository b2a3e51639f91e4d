//! Responds to reads of sealed chunks, and to queries about blocks and shards.

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::erasure::{
    ErasureQuery, ErasureReply, Layout, Ownership, ReadReply, SealedRead, ShardId,
};
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::{ChunkName, DataReply};
use polyfs_schema::snapshot::Era;

use super::records;
use crate::data_result::DataFound;
use crate::record;
use crate::snapshot::old_pages::PageMask;

/// Blocks in one reply, which must fit a frame's header.
const LISTED_MAX: u32 = 1024;

/// Directs a read to the block, except for the pages in `overlay`.
pub(crate) fn reply(
    chunk: ChunkName,
    (offset, len): (u32, u32),
    layout: Layout,
    overlay: PageMask,
) -> DataReply {
    DataReply::Sealed(Box::new(SealedRead {
        chunk,
        offset,
        len,
        layout,
        overlay,
        reply: ReadReply::Done,
    }))
}

/// Reads a live chunk that is sealed.
pub(crate) fn live(
    state: &dyn KvRead,
    chunk: ChunkName,
    range: (u32, u32),
) -> Result<DataFound, KvError> {
    let layout = records::layout(state, &chunk)?;
    Ok(DataFound::Reply(
        reply(chunk, range, layout, PageMask::NONE),
        Bytes::new(),
    ))
}

/// The block from which a snapshot reads the pages that no old version holds.
pub(crate) fn layout_at(
    state: &dyn KvRead,
    chunk: &ChunkName,
    snapshot: Era,
) -> Result<Option<Layout>, KvError> {
    let block =
        records::block(state, chunk)?.filter(|it| it.deleted.is_none_or(|era| snapshot < era));
    Ok(block.and_then(|it| it.layout))
}

pub(crate) fn query(state: &dyn KvRead, query: &ErasureQuery) -> Result<DataFound, KvError> {
    let reply = match query {
        ErasureQuery::Owners { shards } => ErasureReply::Owners {
            shards: owners(state, shards)?,
            releases: records::releases(state)?,
        },
        ErasureQuery::Blocks { after, limit } => ErasureReply::Blocks(records::blocks(
            state,
            after.as_ref(),
            (*limit).clamp(1, LISTED_MAX) as usize,
        )?),
        ErasureQuery::ReadBlock { chunk } => {
            let layout = records::block(state, chunk)?.and_then(|it| it.layout);
            return match layout {
                Some(layout) => live(state, *chunk, (0, layout.length)),
                None => Ok(DataFound::Error(FsError::Stale)),
            };
        }
    };
    Ok(DataFound::Reply(DataReply::Erasure(reply), Bytes::new()))
}

fn owners(state: &dyn KvRead, shards: &[ShardId]) -> Result<Vec<Ownership>, KvError> {
    let places = record::descriptor(state)?.places;
    let mut found = Vec::with_capacity(shards.len());
    for shard in shards {
        let block = records::block(state, &shard.chunk)?.unwrap_or_default();
        found.push(if block.owned(shard.chunk).any(|(id, _)| id == *shard) {
            Ownership::Owned
        } else if places.contains(shard.chunk.place()) {
            Ownership::Released
        } else {
            Ownership::Elsewhere
        });
    }
    Ok(found)
}
