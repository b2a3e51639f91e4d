//! Reports which pages of chunks hold data at a snapshot, and which have changed since another, for backups and copies.
//!
//! A file's attributes cannot show that: an overwrite reaches the data region before its time reaches the inode, so a
//! snapshot can hold an old inode with new bytes. Sealing changes no byte, and a write to a sealed chunk unseals it first,
//! so the old versions of a chunk cover every change.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::request::{ChunkName, DataReply, Refusal};
use polyfs_schema::snapshot::{Era, VolumeEra};

use crate::data_result::DataFound;
use crate::erasure::sealed;
use crate::snapshot::{era, old_pages};
use crate::{lost, record};

/// The chunks that one query examines, because the leader does nothing else meanwhile.
const CHUNKS_MAX: usize = 256;

/// Compares the snapshot `at` with each chunk's earlier one. The region's era must be later than `at`.
pub(crate) fn query(
    state: &dyn KvRead,
    at: VolumeEra,
    chunks: &[(ChunkName, Era)],
) -> Result<DataFound, KvError> {
    let (places, eras) = (
        record::descriptor(state)?.places,
        era::of(state, at.volume)?,
    );
    if eras.is_removed(at.era) {
        return Ok(DataFound::Error(FsError::Stale));
    }
    let is_here = |(chunk, _): &&(ChunkName, Era)| places.contains(chunk.place());
    let mut masks = Vec::new();
    for &(chunk, since) in chunks.iter().take(CHUNKS_MAX).take_while(is_here) {
        if chunk.volume() != at.volume || since > at.era {
            return Ok(DataFound::Error(FsError::Invalid));
        }
        // Once the region knows that a snapshot is removed, it frees the versions that record the changes since then.
        let is_swept = eras.is_removed(since);
        masks.push(match is_swept || lost::is_affected(state, &chunk)? {
            true => PageMask::ALL,
            false => old_pages::changed_between(state, chunk, since, at.era)?,
        });
    }
    Ok(match masks.is_empty() {
        true => DataFound::Refused(Refusal::NoRegion),
        false => DataFound::Reply(DataReply::Changed(masks), Bytes::new()),
    })
}

/// The pages of a chunk that may hold data at the snapshot `at`. The region's era must be later than `at`.
pub(crate) fn stored(
    state: &dyn KvRead,
    at: VolumeEra,
    chunk: &ChunkName,
) -> Result<DataFound, KvError> {
    if !record::descriptor(state)?.places.contains(chunk.place()) {
        return Ok(DataFound::Refused(Refusal::NoRegion));
    }
    if chunk.volume() != at.volume {
        return Ok(DataFound::Error(FsError::Invalid));
    }
    if era::of(state, at.volume)?.is_removed(at.era) {
        return Ok(DataFound::Error(FsError::Stale));
    }
    // Only a read can tell what a sealed block holds, and whether an absent chunk is a hole or lost.
    let needs_read = lost::is_affected(state, chunk)?
        || sealed::reads::layout_at(state, chunk, at.era)?.is_some();
    let mut pages = PageMask::ALL;
    if !needs_read && let Some(located) = old_pages::locate(state, at.era, chunk)? {
        let mut holes = PageMask::ALL.without(state.stored_pages(chunk)?.unwrap_or(PageMask::ALL));
        for (range, _) in located.iter().filter(|(_, old)| old.is_some()) {
            holes = holes.without(PageMask::of(range.start.into()..range.end.into()));
        }
        pages = pages.without(holes);
    }
    let reply = DataReply::Changed(Vec::from([pages]));
    Ok(DataFound::Reply(reply, Bytes::new()))
}
