//! What inodes and operations count against a quota.

use bytes::Bytes;
use polyfs_schema::command::{Applied, Command};
use polyfs_schema::footprint::StepKey;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::limits::{CHUNK_BYTES, SMALL_INLINE_BYTES_MAX};
use polyfs_schema::records::key::Kind;
use polyfs_schema::request::{ContentOp, MetaOp};
use polyfs_schema::stored::Stored as _;
use polyfs_schema::volume::{Tally, Usage};

use crate::apply::apply_at;
use crate::inode::{self, Inode};
use crate::offline::Patch;

/// The volume and the usage of a stored inode record. An undecodable one counts as an empty file; fsck reports it.
#[must_use]
pub fn inode_usage(record: &[u8]) -> (VolumeId, Usage) {
    let (volume, bytes) = Inode::from_stored(record).map_or((VolumeId::DEFAULT, 0), |inode| {
        (inode.volume, inode.allocated())
    });
    (volume, Usage { bytes, files: 1 })
}

/// What a stored inode record takes of its region's [budget for inline files](polyfs_schema::inline::budget_bytes).
#[must_use]
pub fn budgeted_inline_bytes(record: &[u8]) -> u64 {
    let chunkless = Inode::from_stored(record).ok().filter(|it| it.mapped == 0);
    let bytes = chunkless.map(|it| it.allocated());
    bytes
        .filter(|it| *it > SMALL_INLINE_BYTES_MAX as u64)
        .unwrap_or(0)
}

/// How much a command would add to a volume. A dry run gives the exact figure, and zero for a command that is a
/// duplicate or fails anyway.
pub(crate) fn growth(
    state: &dyn KvRead,
    command: &Command,
    volume: VolumeId,
) -> Result<Usage, KvError> {
    let mut trial = Patch::new(state);
    if let Applied::Distributed(steps) = apply_at(&mut trial, Level::BASE, command, &Bytes::new())?
    {
        let created = steps
            .iter()
            .filter(|step| matches!(step.key(), StepKey::NewInode(_)));
        // Almost always a directory, which takes one page.
        let each = Usage {
            bytes: polyfs_schema::limits::PAGE_BYTES as u64,
            files: 1,
        };
        return Ok(created.fold(Usage::default(), |sum, _| sum.plus(each)));
    }
    let mut change = Tally::default();
    for (key, after) in trial.into_edits() {
        if key.first() == Some(&(Kind::Inode as u8)) {
            change.replace(
                state.get(&key)?.as_deref().map(inode_usage),
                after.as_deref().map(inode_usage),
            );
        }
    }
    Ok(change.of(volume))
}

/// The two metadata steps of writing into a sparse file's holes. The data is stored between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoleWrite {
    Allocate,
    Commit,
}

/// Which of them an operation is, if it stays below the end of its file.
pub(crate) fn hole_write(state: &dyn KvRead, op: &MetaOp) -> Result<Option<HoleWrite>, KvError> {
    let (ino, change) = if let MetaOp::Content { ino, change, .. }
    | MetaOp::TrackedContent { ino, change, .. } = op
    {
        (ino, change)
    } else if let MetaOp::Batch(batch) = op {
        (&batch.ino, &batch.change)
    } else {
        return Ok(None);
    };
    let (step, chunk) = if let ContentOp::Allocate {
        first, size: None, ..
    } = change
    {
        (HoleWrite::Allocate, Some(*first))
    } else if let ContentOp::AllocateRanges { ranges } = change {
        (
            HoleWrite::Allocate,
            ranges.iter().map(|(first, _)| *first).min(),
        )
    } else if let ContentOp::Commit { written, .. } = change {
        (HoleWrite::Commit, written.first().map(|(first, _)| *first))
    } else {
        return Ok(None);
    };
    let whole_chunks = inode::get(state, *ino)?.map_or(0, |inode| inode.size / CHUNK_BYTES);
    Ok(chunk
        .is_some_and(|chunk| chunk < whole_chunks)
        .then_some(step))
}
