//! Responds to a stale mount from one replica's applied state, without a session, a lease or a fence (P20).

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, SessionId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::Ino;
use polyfs_schema::records::Blocks;
use polyfs_schema::records::key;
use polyfs_schema::request::{
    ChunkName, ChunkRead, DataQuery, DataReply, LeaseKind, LeaseSerial, MetaQuery, MetaReply,
};
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::stale::{AppliedPosition, ExpectedChunk, FoundChunk, StaleQuery, StaleReply};
use polyfs_schema::time::Timestamp;

use crate::query::{self, DataFound, Miss};
use crate::snapshot::{era, old_pages};
use crate::{blocks, data, inode, lost, tail_clears};

const LACKING: StaleReply = StaleReply::Failed(FsError::Io);

/// The reply and its payload. `progress` is the replica's position and horizons from before `state` was taken. `changed`
/// dates the last change of a file with a given ctime, and tells whether it is recent.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn respond(
    state: &dyn KvRead,
    query: &StaleQuery,
    progress: (AppliedPosition, Option<Duration>, Option<Timestamp>),
    changed: &dyn Fn(Ino, Timestamp) -> (Duration, bool),
) -> Result<(StaleReply, Bytes), KvError> {
    match query {
        StaleQuery::Meta(query) => Ok((meta(state, query)?, Bytes::new())),
        StaleQuery::Expect(ino, chunk) => Ok((expect(state, *ino, chunk, changed)?, Bytes::new())),
        StaleQuery::Read(range, snapshot) => read(state, *range, *snapshot, progress),
    }
}

/// Reads the old values under the intents of unfinished transactions.
fn meta(state: &dyn KvRead, query: &MetaQuery) -> Result<StaleReply, KvError> {
    if let MetaQuery::ReadDir { dir, .. } | MetaQuery::Lookup { dir, .. } = query
        && !query::is_directory_here(state, *dir)?
    {
        return Ok(LACKING);
    }
    // The map of a missing inode would read as a hole.
    if let MetaQuery::Map { ino, .. } = query
        && inode::get(state, *ino)?.is_none()
    {
        return Ok(LACKING);
    }
    let (is_lookup, mut unfinished) = (matches!(query, MetaQuery::Lookup { .. }), Vec::new());
    let mut reply = loop {
        match query::meta(state, query, &unfinished, SessionId::CLUSTER)? {
            Ok(reply) => break reply,
            Err(Miss::Blocked(txn)) if !unfinished.contains(&txn) => unfinished.push(txn),
            // Another region names the inode, or the transaction that creates the name may have committed.
            Err(Miss::Error(FsError::NotFound)) if !is_lookup || !unfinished.is_empty() => {
                return Ok(LACKING);
            }
            Err(Miss::Error(error)) => return Ok(StaleReply::Failed(error)),
            Err(Miss::Blocked(_) | Miss::Delegated(..) | Miss::Refused(_)) => return Ok(LACKING),
        }
    };
    if let (MetaQuery::Open { ino, .. }, MetaReply::Inode { grant, .. }) = (query, &mut reply) {
        *grant = query::grant(state, *ino, LeaseKind::Shared, LeaseSerial::default())?;
    }
    Ok(StaleReply::Meta(reply))
}

fn expect(
    state: &dyn KvRead,
    ino: Ino,
    chunk: &ChunkName,
    changed: &dyn Fn(Ino, Timestamp) -> (Duration, bool),
) -> Result<StaleReply, KvError> {
    let Some(inode) = inode::get(state, ino)? else {
        return Ok(LACKING);
    };
    let mut allocated = PageMask::NONE;
    for (page, is_allocated) in (0..).zip(blocks::allocated(state, ino, &inode, chunk.number)?) {
        if is_allocated || inode.blocks == Blocks::Untracked {
            allocated = allocated.with(PageMask::single(page));
        }
    }
    let (changed, is_recent) = changed(ino, inode.ctime);
    let clears = state.get(&key::tail_clears(ino, chunk.number))?;
    let clears = clears.as_deref().map(tail_clears::decode).transpose()?;
    let (_, clears) = clears
        .filter(|it| it.0 == chunk.version)
        .unwrap_or_default();
    Ok(StaleReply::Expected(ExpectedChunk {
        len: lost::length_within(inode.size, chunk.number),
        allocated,
        clears: clears.iter().map(|it| (it.0, it.1)).collect(),
        change: inode.change,
        changed,
        is_recent,
        ctime: inode.ctime,
    }))
}

fn read(
    state: &dyn KvRead,
    mut read: ChunkRead,
    snapshot: Option<VolumeEra>,
    (applied, horizon, estimate): (AppliedPosition, Option<Duration>, Option<Timestamp>),
) -> Result<(StaleReply, Bytes), KvError> {
    let known = era::of(state, read.chunk.volume())?;
    read.fence = data::chunk(state, &read.chunk)?.map_or(Fence(0), |it| it.fence);
    let found = match snapshot {
        Some(id) if known.is_removed(id.era) => DataFound::Error(FsError::Io),
        Some(id) => old_pages::read(state, id.era, &read)?,
        None => query::data(
            state,
            &DataQuery::ReadAt {
                read,
                position: None,
            },
        )?,
    };
    let DataFound::Reply(reply, bytes) = found else {
        return Ok((LACKING, Bytes::new()));
    };
    let (stored, sealed) = if let DataReply::Sealed(sealed) = reply {
        let pages = sealed.layout.length.div_ceil(old_pages::PAGE);
        (Some(PageMask::of(0..pages)), Some(*sealed))
    } else {
        (state.stored_pages(&read.chunk)?, None)
    };
    let found = FoundChunk {
        sealed,
        stored: stored.unwrap_or(PageMask::NONE),
        applied,
        cleared: tail_clears::last_applied(state, &read.chunk)?,
        is_final: snapshot.is_some_and(|id| known.era > id.era),
        horizon,
        estimate,
    };
    Ok((StaleReply::Read(found), bytes))
}
