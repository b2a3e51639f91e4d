//! What writes, deletes and the sweep after a snapshot's removal do to a chunk's block.

use alloc::vec;
use alloc::vec::Vec;

use polyfs_schema::erasure::{Layout, Stage};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, DataOp};
use polyfs_schema::snapshot::Era;

use super::records;
use crate::data;
use crate::snapshot::{era, old_pages};

/// Blocks that one log entry of a sweep examines.
pub(super) const SWEEP_BATCH: usize = 1024;

/// What an operation puts into its byte ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fill {
    Payload,
    Zeros,
}

/// How apply continues with a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It changes the chunk's pages.
    Write,
    /// It changes no byte, and the chunk stays sealed.
    Skip,
    /// It must be retried after the chunk is unsealed.
    Unseal,
}

/// Whether a snapshot before `end` may read the block. The newest one decides, because older ones read more old pages.
pub(super) fn is_read_before(
    state: &dyn KvRead,
    chunk: &ChunkName,
    end: Era,
) -> Result<bool, KvError> {
    let Some(newest) = era::of(state, chunk.volume())?.newest_before(end) else {
        return Ok(false);
    };
    let located = old_pages::locate(state, newest, chunk)?;
    Ok(located.iter().flatten().any(|(_, old)| old.is_none()))
}

fn admit(
    state: &dyn KvRead,
    chunk: &ChunkName,
    layout: &Layout,
    parts: &[(u32, u32)],
    fill: Fill,
) -> Result<Admission, KvError> {
    if parts
        .iter()
        .all(|&(offset, len)| len == 0 || fill == Fill::Zeros && offset >= layout.length)
    {
        return Ok(Admission::Skip);
    }
    let replaces_block = fill == Fill::Payload
        && parts
            .iter()
            .any(|&(offset, len)| offset == 0 && len >= layout.length);
    let is_shared = is_read_before(state, chunk, era::of(state, chunk.volume())?.era)?;
    Ok(if replaces_block && !is_shared {
        Admission::Write
    } else {
        Admission::Unseal
    })
}

/// The block that must be unsealed before apply accepts an operation with a payload of this length.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn must_unseal(
    state: &dyn KvRead,
    op: &DataOp,
    payload_len: usize,
) -> Result<Option<(ChunkName, Layout)>, KvError> {
    let written = u32::try_from(payload_len).unwrap_or(u32::MAX);
    let (chunk, fence, parts, fill) = match op {
        DataOp::Write {
            chunk,
            fence,
            offset,
        } => (chunk, fence, vec![(*offset, written)], Fill::Payload),
        DataOp::Append {
            chunk,
            tail,
            offset,
            ..
        } => (chunk, &tail.fence, vec![(*offset, written)], Fill::Payload),
        DataOp::Copy {
            chunk,
            fence,
            offset,
            source,
        } => (chunk, fence, vec![(*offset, source.len)], Fill::Payload),
        DataOp::Scatter {
            chunk,
            fence,
            parts,
        } => (chunk, fence, parts.clone(), Fill::Payload),
        DataOp::Zero {
            chunk,
            fence,
            offset,
            len,
        }
        | DataOp::ClearTail {
            chunk,
            fence,
            offset,
            len,
            ..
        } => (chunk, fence, vec![(*offset, *len)], Fill::Zeros),
        DataOp::RaiseFence { .. }
        | DataOp::Delete { .. }
        | DataOp::DeleteInEras { .. }
        | DataOp::Unshare { .. }
        | DataOp::ScatterChunks { .. }
        | DataOp::Erasure(_) => return Ok(None),
    };
    if !data::chunk(state, chunk)?.is_some_and(|it| it.stage == Stage::Sealed && it.fence <= *fence)
    {
        return Ok(None);
    }
    let layout = records::layout(state, chunk)?;
    Ok(
        (admit(state, chunk, &layout, &parts, fill)? == Admission::Unseal)
            .then_some((*chunk, layout)),
    )
}

/// Admits a write. After [`Admission::Write`], the chunk owns no shards, and the caller must reset its stage.
pub(crate) fn before_write(
    state: &mut dyn Kv,
    chunk: &ChunkName,
    stage: Stage,
    parts: &[(u32, u32)],
    fill: Fill,
) -> Result<Admission, KvError> {
    let admission = match stage {
        Stage::Active | Stage::Idle(_) => return Ok(Admission::Write),
        Stage::Sealing(_) if planted!("seal_ignores_write") => return Ok(Admission::Write),
        Stage::Sealing(_) => Admission::Write,
        Stage::Sealed => admit(state, chunk, &records::layout(state, chunk)?, parts, fill)?,
    };
    if admission == Admission::Write {
        records::remove(state, *chunk)?;
    }
    Ok(admission)
}

/// Releases the shards of a chunk that the caller then deletes. Returns true if it keeps them for snapshots instead.
pub(crate) fn before_delete(state: &mut dyn Kv, chunk: &ChunkName) -> Result<bool, KvError> {
    let Some(stage @ (Stage::Sealing(_) | Stage::Sealed)) =
        data::chunk(state, chunk)?.map(|it| it.stage)
    else {
        return Ok(false);
    };
    let era = era::of(state, chunk.volume())?.era;
    if stage == Stage::Sealed && is_read_before(state, chunk, era)? {
        records::update(state, *chunk, |it| it.deleted = Some(era))?;
        return Ok(true);
    }
    records::remove(state, *chunk)?;
    Ok(false)
}

/// Releases one batch of blocks that only removed snapshots read. It starts after `cursor` if that is a block's key, and
/// returns the next cursor if there may be more.
pub(crate) fn sweep(state: &mut dyn Kv, cursor: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
    let after = key::chunk_name(cursor).filter(|_| cursor.first() == Some(&(Kind::Block as u8)));
    let batch = records::blocks(state, after.as_ref(), SWEEP_BATCH)?;
    for (chunk, block) in &batch {
        if let Some(era) = block.deleted
            && !is_read_before(state, chunk, era)?
        {
            records::remove(state, *chunk)?;
            crate::lost::release(state, chunk)?;
        }
    }
    Ok(batch
        .get(SWEEP_BATCH - 1)
        .map(|(chunk, _)| key::chunk(Kind::Block, chunk)))
}
