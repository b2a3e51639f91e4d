//! Applies the log entries that seal and unseal chunks and replace shards. A late or repeated one never changes a read.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedSet;
use polyfs_schema::erasure::{
    AttemptId, Block, ContentHash, ErasureOp, ErasureReply, Layout, Pending, Replacement,
    SHARDS_MAX, Stage,
};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::NodeId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::request::{Answer, ChunkName, DataReply};
use polyfs_schema::time::Timestamp;

use super::records;
use crate::data::{self, Chunk};
use crate::legacy::Rule;
use crate::snapshot::old_pages::{self, OldChunk};

pub(crate) fn apply(
    state: &mut dyn Kv,
    time: Timestamp,
    op: &ErasureOp,
    payload: &Bytes,
) -> Result<Answer, KvError> {
    if !Rule::Erasure.holds(state)? {
        return Ok(Answer::Data(Err(FsError::Unsupported)));
    }
    if !is_valid(op) {
        return Ok(Answer::Data(Err(FsError::Invalid)));
    }
    let begins = matches!(
        op,
        ErasureOp::BeginSeal { .. } | ErasureOp::BeginReplace { .. }
    );
    let new = if begins {
        records::next_attempt(state, time)?
    } else {
        AttemptId::default()
    };
    let mut chunks = Vec::new();
    for (index, chunk) in op.chunks().into_iter().enumerate() {
        let changed = match op {
            ErasureOp::MarkIdle { .. } => mark_idle(state, chunk, time)?,
            ErasureOp::BeginSeal { nodes, .. } => begin_seal(state, chunk, new, nodes)?,
            ErasureOp::Seal { blocks } => seal(state, chunk, &blocks[index].1)?,
            ErasureOp::Cancel { attempt, .. } => cancel(state, chunk, *attempt)?,
            ErasureOp::Unseal { attempt, .. } => unseal(state, chunk, *attempt, payload)?,
            ErasureOp::BeginReplace { blocks } => begin_replace(state, &blocks[index], new)?,
            ErasureOp::FinishReplace { attempt, .. } => finish_replace(state, chunk, *attempt)?,
        };
        chunks.extend(changed.then_some(chunk));
    }
    let reply = if begins {
        ErasureReply::Begun {
            attempt: new,
            chunks,
        }
    } else {
        ErasureReply::Changed(chunks)
    };
    Ok(Answer::Data(Ok(DataReply::Erasure(reply))))
}

fn are_distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> bool {
    let mut seen = SortedSet::new();
    items.into_iter().all(|it| seen.insert(it))
}

fn is_valid(op: &ErasureOp) -> bool {
    match op {
        ErasureOp::BeginSeal { nodes, .. } => {
            (2..=SHARDS_MAX).contains(&nodes.len()) && are_distinct(nodes)
        }
        ErasureOp::Seal { blocks } => blocks.iter().all(|(_, layout)| layout.is_valid()),
        ErasureOp::BeginReplace { blocks } => {
            are_distinct(op.chunks())
                && blocks.iter().all(|it| {
                    !it.targets.is_empty()
                        && are_distinct(it.targets.iter().map(|(index, _)| index))
                })
        }
        ErasureOp::MarkIdle { .. }
        | ErasureOp::Cancel { .. }
        | ErasureOp::Unseal { .. }
        | ErasureOp::FinishReplace { .. } => true,
    }
}

/// Moves a written chunk to the stage that `next` returns, if any. Returns whether it did.
fn advance(
    state: &mut dyn Kv,
    chunk: ChunkName,
    next: impl FnOnce(Stage) -> Option<Stage>,
) -> Result<bool, KvError> {
    let Some(before) = data::chunk(state, &chunk)?.filter(|it| it.written) else {
        return Ok(false);
    };
    let Some(stage) = next(before.stage) else {
        return Ok(false);
    };
    data::put(state, &chunk, Chunk { stage, ..before })?;
    Ok(true)
}

/// The attempt if it is still pending, and the block's layout if it has one.
pub(super) fn pending(
    state: &dyn KvRead,
    chunk: ChunkName,
    attempt: AttemptId,
) -> Result<Option<(Pending, Option<Layout>)>, KvError> {
    let Block {
        layout, pending, ..
    } = records::block(state, &chunk)?.unwrap_or_default();
    Ok(pending
        .filter(|it| it.attempt == attempt)
        .map(|it| (it, layout)))
}

fn mark_idle(state: &mut dyn Kv, chunk: ChunkName, time: Timestamp) -> Result<bool, KvError> {
    advance(state, chunk, |it| {
        (it == Stage::Active).then_some(Stage::Idle(time))
    })
}

fn begin_seal(
    state: &mut dyn Kv,
    chunk: ChunkName,
    attempt: AttemptId,
    nodes: &[NodeId],
) -> Result<bool, KvError> {
    if !advance(state, chunk, |it| it.idle_since().map(Stage::Sealing))? {
        return Ok(false);
    }
    let targets = (0..=u8::MAX).zip(nodes.iter().copied()).collect();
    records::update(state, chunk, |it| {
        it.pending = Some(Pending { attempt, targets })
    })?;
    Ok(true)
}

fn seal(state: &mut dyn Kv, chunk: ChunkName, layout: &Layout) -> Result<bool, KvError> {
    let Some((pending, None)) = pending(state, chunk, layout.attempt)? else {
        return Ok(false);
    };
    // Any other shard was never protected from garbage collection.
    let announced = pending
        .targets
        .iter()
        .map(|(_, node)| (*node, layout.attempt));
    if !announced.eq(layout.shards.iter().map(|it| (it.node, it.attempt)))
        || !advance(state, chunk, |_| Some(Stage::Sealed))?
    {
        return Ok(false);
    }
    records::update(state, chunk, |it| {
        (it.layout, it.pending) = (Some(layout.clone()), None)
    })?;
    state.delete_chunk(&chunk)?;
    Ok(true)
}

fn cancel(state: &mut dyn Kv, chunk: ChunkName, attempt: AttemptId) -> Result<bool, KvError> {
    if pending(state, chunk, attempt)?.is_none() {
        return Ok(false);
    }
    advance(state, chunk, |it| it.idle_since().map(Stage::Idle))?;
    records::update(state, chunk, |it| it.pending = None)?;
    Ok(true)
}

fn unseal(
    state: &mut dyn Kv,
    chunk: ChunkName,
    attempt: AttemptId,
    payload: &Bytes,
) -> Result<bool, KvError> {
    let is_this_block = |it: Layout| {
        it.attempt == attempt
            && it.length as usize == payload.len()
            && it.hash == ContentHash::of(payload)
    };
    let block = records::block(state, &chunk)?.unwrap_or_default();
    if !block.layout.is_some_and(is_this_block) {
        return Ok(false);
    }
    if let Some(era) = block.deleted {
        old_pages::restore_deleted(state, OldChunk { chunk, era }, payload)?;
    } else {
        // The content stays the same, so snapshots need no old pages.
        state.write_chunk(&chunk, 0, payload)?;
        advance(state, chunk, |_| Some(Stage::Active))?;
    }
    records::remove(state, chunk)?;
    Ok(true)
}

/// The layout after a replacement, if that is valid.
fn replaced(mut layout: Layout, pending: &Pending) -> Option<Layout> {
    for &(index, node) in &pending.targets {
        let shard = layout.shards.get_mut(usize::from(index))?;
        (shard.node, shard.attempt) = (node, pending.attempt);
    }
    layout.is_valid().then_some(layout)
}

fn begin_replace(
    state: &mut dyn Kv,
    wanted: &Replacement,
    attempt: AttemptId,
) -> Result<bool, KvError> {
    let pending = Pending {
        attempt,
        targets: wanted.targets.clone(),
    };
    let layout = records::block(state, &wanted.chunk)?.and_then(|it| it.layout);
    if !layout.is_some_and(|it| it.attempt == wanted.sealed && replaced(it, &pending).is_some()) {
        return Ok(false);
    }
    records::update(state, wanted.chunk, |it| it.pending = Some(pending))?;
    Ok(true)
}

fn finish_replace(
    state: &mut dyn Kv,
    chunk: ChunkName,
    attempt: AttemptId,
) -> Result<bool, KvError> {
    let Some(layout) =
        pending(state, chunk, attempt)?.and_then(|(pending, layout)| replaced(layout?, &pending))
    else {
        return Ok(false);
    };
    records::update(state, chunk, |it| {
        (it.layout, it.pending) = (Some(layout), None)
    })?;
    Ok(true)
}
