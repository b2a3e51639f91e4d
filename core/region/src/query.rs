//! Reads the reply to a query from a region's state.
//!
//! The leader ensures that the state is recent enough, and decides what the client may cache.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::{Attr, DirPart, FileKind};
use polyfs_schema::erasure::Stage;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, SessionId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::{FRAME_HEADER_BYTES_MAX, NAME_BYTES_MAX};
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{
    ChunkName, ChunkRead, ChunkState, DataQuery, DataReply, Grant, LeaseKind, LeaseSerial,
    MetaQuery, MetaReply, Refusal, Seen,
};
use polyfs_schema::txn::TxnId;
use polyfs_schema::vfs::DirEntry;

use super::erasure::sealed;
use super::{acl, content, data, entry, inode, intent, lock, lost, orphan, record, runs, xattr};

pub use super::data_result::DataFound;

/// The most runs in a grant. A longer map is fetched in pages.
const RUNS_PER_GRANT: usize = 512;
/// The most records in an audit response.
const AUDIT_MAX: u32 = 4096;
/// The most bytes in an audit response, which travels in a frame's header.
const AUDIT_BYTES_MAX: usize = FRAME_HEADER_BYTES_MAX / 2;
/// The most chunk names in a listing.
const LISTED_MAX: u32 = 16_384;
/// The most chunks that one request reads in full. The leader does nothing else meanwhile.
const VERIFIED_MAX: usize = 8;

/// Why a query has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Miss {
    /// An intent of this transaction blocks it.
    Blocked(TxnId),
    /// The call fails.
    Error(FsError),
    /// The inode's locks are delegated to another client.
    Delegated(Ino, Delegation),
    /// The query does not belong in this region.
    Refused(Refusal),
}

impl From<FsError> for Miss {
    fn from(error: FsError) -> Self {
        Self::Error(error)
    }
}

/// A query in progress. It reads the old values under the intents of the transactions in `past`.
struct Reader<'a> {
    state: &'a dyn KvRead,
    places: Places,
    past: &'a [TxnId],
    session: SessionId,
}

type Replied<T> = Result<Result<T, Miss>, KvError>;

/// Runs a query of a metadata region. The transactions in `past` are taken to be undecided, so their old values are read
/// (P7). Any other intent yields [`Miss::Blocked`].
///
/// # Errors
/// If the state cannot be read. The inner error explains why there is no reply.
pub fn meta(
    state: &dyn KvRead,
    query: &MetaQuery,
    past: &[TxnId],
    session: SessionId,
) -> Replied<MetaReply> {
    let places = record::descriptor(state)?.places;
    Reader {
        state,
        places,
        past,
        session,
    }
    .answer(query)
}

impl Reader<'_> {
    fn answer(&self, query: &MetaQuery) -> Replied<MetaReply> {
        match query {
            MetaQuery::Lookup {
                dir, salt, name, ..
            } => self.lookup(*dir, *salt, name),
            MetaQuery::GetAttr { ino } => Ok(self
                .attr(*ino)?
                .map(|attr| MetaReply::Inode { attr, grant: None })),
            MetaQuery::Open { ino, .. } => {
                // The orphan is no longer kept for this session, and could be freed while it is open (P9).
                if orphan::is_closed_by(self.state, *ino, self.session)? {
                    return Ok(Err(FsError::NotFound.into()));
                }
                let attr = self.attr(*ino)?;
                Ok(attr.map(|attr| MetaReply::Inode { attr, grant: None }))
            }
            MetaQuery::Map { ino, from } => {
                let runs = runs::list(self.state, *ino, *from, u64::MAX, RUNS_PER_GRANT)?;
                let complete = runs.len() < RUNS_PER_GRANT;
                Ok(Ok(MetaReply::Map { runs, complete }))
            }
            MetaQuery::ReadLink { ino } => self.read_link(*ino),
            MetaQuery::ReadDir {
                dir,
                cookie,
                limit,
                plus,
            } => self.read_dir(*dir, *cookie, *limit, *plus),
            MetaQuery::GetXattr { ino, name } => self.on_inode(*ino, |state| {
                Ok(acl::read_xattr(state, *ino, name)?
                    .map(MetaReply::Bytes)
                    .ok_or(FsError::NoData))
            }),
            MetaQuery::ListXattr { ino } => self.on_inode(*ino, |state| {
                Ok(Ok(MetaReply::Names(xattr::names(state, *ino)?)))
            }),
            MetaQuery::TestLock { ino, owner, lock } => {
                if let Err(miss) = self.attr(*ino)? {
                    return Ok(Err(miss));
                }
                let owner = (self.session, *owner);
                Ok(match lock::test(self.state, *ino, owner, *lock)? {
                    lock::Outcome::Replied(reply) => reply.map_err(Miss::from),
                    lock::Outcome::Elsewhere(by) => Err(Miss::Delegated(*ino, by)),
                })
            }
            MetaQuery::Clone(query) if !self.places.contains(query.place()) => {
                Ok(Err(Miss::Refused(Refusal::NoRegion)))
            }
            MetaQuery::Clone(query) => {
                Ok(
                    super::clone::export::respond(self.state, self.places, query)?
                        .ok_or(Miss::Error(FsError::NotFound)),
                )
            }
            MetaQuery::Part { dir } => self.part(*dir),
            // Only a leader grants leases and views.
            MetaQuery::PrefetchFiles { .. }
            | MetaQuery::PrefetchDir { .. }
            | MetaQuery::PrefetchEntries { .. } => Ok(Err(FsError::Invalid.into())),
            // Only a leader starts and renews change logs.
            MetaQuery::Feed(_) => Ok(Err(FsError::Invalid.into())),
            // Only a leader knows its log.
            MetaQuery::Committed { .. } => Ok(Err(FsError::Invalid.into())),
            MetaQuery::Named { chunks } => self.named(chunks),
            MetaQuery::Audit {
                from,
                to,
                limit,
                keys_only,
            } => self.audit(from, to, *limit, *keys_only),
        }
    }

    fn audit(&self, from: &[u8], to: &[u8], limit: u32, keys_only: bool) -> Replied<MetaReply> {
        let limit = usize::try_from(limit.min(AUDIT_MAX)).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let mut records = Vec::new();
        for (key, mut value) in self.state.scan(from, to, limit)? {
            if keys_only {
                value.clear();
            }
            bytes += key.len() + value.len();
            if bytes > AUDIT_BYTES_MAX && !records.is_empty() {
                break;
            }
            records.push((key, value));
        }
        Ok(Ok(MetaReply::Records(records)))
    }

    /// Turns a blocking transaction into a miss.
    fn blocked(&self, found: Result<Option<TxnId>, KvError>) -> Replied<()> {
        Ok(found?.map_or(Ok(()), |txn| Err(Miss::Blocked(txn))))
    }

    fn attr(&self, ino: Ino) -> Replied<Attr> {
        if !self.places.contains(ino.place()) {
            return Ok(Err(Miss::Refused(Refusal::NoRegion)));
        }
        if let Err(miss) = self.blocked(intent::blocks_inode(self.state, ino, self.past))? {
            return Ok(Err(miss));
        }
        let Some(inode) = inode::get(self.state, ino)? else {
            return Ok(Err(FsError::NotFound.into()));
        };
        if inode.kind == FileKind::Directory
            && let Err(miss) = self.blocked(intent::blocks_listing(
                self.state,
                self.places,
                ino,
                self.past,
            ))?
        {
            return Ok(Err(miss));
        }
        Ok(Ok(inode::attr(self.state, self.places, ino, &inode)?))
    }

    fn lookup(
        &self,
        dir: Ino,
        salt: polyfs_schema::place::Salt,
        name: &[u8],
    ) -> Replied<MetaReply> {
        if name.len() > NAME_BYTES_MAX {
            return Ok(Err(FsError::NameTooLong.into()));
        }
        if let Err(miss) =
            self.blocked(intent::blocks_name(self.state, dir, salt, name, self.past))?
        {
            return Ok(Err(miss));
        }
        if entry::fragment(self.state, self.places, dir)?.is_none() {
            return Ok(Err(FsError::NotFound.into()));
        }
        let Some((_, found)) = entry::find(self.state, dir, salt, name)? else {
            return Ok(Err(FsError::NotFound.into()));
        };
        if !self.places.contains(found.child.place()) {
            let seen = Seen {
                ino: found.child,
                kind: found.kind,
            };
            return Ok(Ok(MetaReply::Elsewhere { seen }));
        }
        Ok(self
            .attr(found.child)?
            .map(|attr| MetaReply::Inode { attr, grant: None }))
    }

    fn part(&self, dir: Ino) -> Replied<MetaReply> {
        let Some(places) = self.places.overlap(dir.bucket().places()) else {
            return Ok(Err(Miss::Refused(Refusal::NoRegion)));
        };
        if let Some(txn) = intent::blocks_fragment(self.state, places, dir, self.past)? {
            return Ok(Err(Miss::Blocked(txn)));
        }
        let Some(fragment) = entry::fragment(self.state, places, dir)? else {
            return Ok(Err(FsError::NotFound.into()));
        };
        Ok(Ok(MetaReply::Part(DirPart {
            dir,
            places,
            entries: fragment.entries,
            mtime: fragment.mtime,
            ctime: fragment.ctime,
        })))
    }

    fn read_link(&self, ino: Ino) -> Replied<MetaReply> {
        self.on_inode(ino, |state| {
            let inode = inode::expect(state, ino)?;
            if inode.kind != FileKind::Symlink {
                return Ok(Err(FsError::Invalid));
            }
            let target = state.get(&key::of_inode(Kind::Inline, ino))?;
            Ok(Ok(MetaReply::Bytes(target.unwrap_or_default().into())))
        })
    }

    fn read_dir(
        &self,
        dir: Ino,
        cookie: polyfs_schema::place::Cookie,
        limit: u32,
        plus: bool,
    ) -> Replied<MetaReply> {
        if let Err(miss) = self.blocked(intent::blocks_listing(
            self.state,
            self.places,
            dir,
            self.past,
        ))? {
            return Ok(Err(miss));
        }
        // A removed directory that is still open reads as empty.
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).max(1);
        let found = entry::list(self.state, self.places, dir, cookie, limit)?;
        let end = found.len() < limit;
        let mut entries = Vec::with_capacity(found.len());
        for (cookie, entry) in found {
            let attr = if plus && self.places.contains(entry.child.place()) {
                match self.attr(entry.child)? {
                    Ok(attr) => Some(attr),
                    Err(Miss::Blocked(txn)) => return Ok(Err(Miss::Blocked(txn))),
                    Err(Miss::Error(_) | Miss::Refused(_) | Miss::Delegated(..)) => None,
                }
            } else {
                None
            };
            let entry::Entry { name, child, kind } = entry;
            entries.push(DirEntry {
                cookie,
                name,
                ino: child,
                kind,
                attr,
            });
        }
        Ok(Ok(MetaReply::Entries { entries, end }))
    }

    fn named(&self, chunks: &[ChunkName]) -> Replied<MetaReply> {
        let mut named = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            // Another region's map may contain it, and a negative reply would make it garbage.
            if !self.places.contains(chunk.ino.place()) {
                return Ok(Err(Miss::Refused(Refusal::NoRegion)));
            }
            let runs = runs::list(self.state, chunk.ino, chunk.number, chunk.number + 1, 1)?;
            named.push(
                runs.iter()
                    .any(|run| run.version == chunk.version && run.first <= chunk.number),
            );
        }
        Ok(Ok(MetaReply::Named(named)))
    }

    /// Reads from an inode, if it exists and no intent blocks it.
    fn on_inode(
        &self,
        ino: Ino,
        read: impl FnOnce(&dyn KvRead) -> Result<Result<MetaReply, FsError>, KvError>,
    ) -> Replied<MetaReply> {
        if let Err(miss) = self.attr(ino)? {
            return Ok(Err(miss));
        }
        Ok(read(self.state)?.map_err(Miss::from))
    }
}

/// Whether the directory exists and has a fragment in this region.
pub(super) fn is_directory_here(state: &dyn KvRead, dir: Ino) -> Result<bool, KvError> {
    let places = record::descriptor(state)?.places;
    Ok(entry::fragment(state, places, dir)?.is_some())
}

/// The contents of a lease grant. `None` if the inode is gone or is not a regular file.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn grant(
    state: &dyn KvRead,
    ino: Ino,
    kind: LeaseKind,
    serial: LeaseSerial,
) -> Result<Option<Grant>, KvError> {
    let Some(inode) = inode::get(state, ino)? else {
        return Ok(None);
    };
    if inode.kind != FileKind::Regular {
        return Ok(None);
    }
    let map = runs::list(state, ino, 0, u64::MAX, RUNS_PER_GRANT)?;
    let map_complete = map.len() < RUNS_PER_GRANT;
    let inline = content::inline(state, ino, &inode)?;
    let (attr, cut, content) = (inode.attr(ino, None), inode.cut, inode.content);
    Ok(Some(Grant {
        kind,
        serial,
        attr,
        content,
        inline,
        map,
        map_complete,
        cut,
    }))
}

/// Runs a query of a data region.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn data(state: &dyn KvRead, query: &DataQuery) -> Result<DataFound, KvError> {
    match query {
        DataQuery::Read {
            chunk,
            fence,
            offset,
            len,
            absent_is_hole,
            led: _,
        }
        | DataQuery::ReadAt {
            read:
                ChunkRead {
                    chunk,
                    fence,
                    offset,
                    len,
                    absent_is_hole,
                },
            ..
        } => {
            let places = record::descriptor(state)?.places;
            if !places.contains(chunk.place()) {
                return Ok(DataFound::Refused(Refusal::NoRegion));
            }
            read(state, chunk, *fence, (*offset, *len), *absent_is_hole)
        }
        // They are valid only at a snapshot.
        DataQuery::ReadBorrowed { .. }
        | DataQuery::Changed { .. }
        | DataQuery::StoredPages { .. } => Ok(DataFound::Error(FsError::Invalid)),
        DataQuery::List { after, limit } => {
            let places = record::descriptor(state)?.places;
            let limit = usize::try_from((*limit).min(LISTED_MAX)).unwrap_or(usize::MAX);
            let after = after.as_ref().map(|(_, name)| name);
            let names = data::list(state, places, after, limit)?;
            Ok(DataFound::Reply(DataReply::Chunks(names), Bytes::new()))
        }
        DataQuery::Erasure(query) => sealed::reads::query(state, query),
        DataQuery::TailEnd { chunk, fence } => tail_end(state, chunk, *fence),
        DataQuery::VerifyOld { after } => {
            let states = super::snapshot::old_pages::verify(state, after.as_ref())?;
            Ok(DataFound::Reply(
                DataReply::VerifiedOld(states),
                Bytes::new(),
            ))
        }
        DataQuery::Verify { chunks } => {
            let looked_at = chunks.iter().take(VERIFIED_MAX);
            let states = looked_at.map(|chunk| verify(state, chunk)).collect();
            Ok(DataFound::Reply(DataReply::Verified(states), Bytes::new()))
        }
    }
}

/// The end is final only once the chunk refuses the writer's fence (P17).
fn tail_end(state: &dyn KvRead, name: &ChunkName, fence: Fence) -> Result<DataFound, KvError> {
    if !record::descriptor(state)?.places.contains(name.place()) {
        return Ok(DataFound::Refused(Refusal::NoRegion));
    }
    let is_fenced = data::chunk(state, name)?.is_some_and(|it| it.fence >= fence)
        || state.get(&key::chunk(Kind::Tombstone, name))?.is_some();
    if !is_fenced {
        let chunk = *name;
        return Ok(DataFound::RaiseFence { chunk, fence });
    }
    let stored = state.get(&key::tail_end(name))?.unwrap_or_default();
    Ok(DataFound::Reply(DataReply::Done, stored.into()))
}

/// Reads a whole chunk. If the store is entirely unreadable, the next entry reports that.
fn verify(state: &dyn KvRead, chunk: &ChunkName) -> ChunkState {
    // Whether the missed ranges matter depends on the file's size, so fsck follows up with a read.
    let whole = || match lost::MissedRanges::of(state, chunk) {
        Ok(None) => ChunkState::Whole,
        Ok(Some(_)) => ChunkState::Absent,
        Err(_) => ChunkState::Damaged,
    };
    match state.verify_chunk(chunk) {
        Ok(true) => whole(),
        // The holders verify a sealed chunk's shards.
        Ok(false) => match sealed::block(state, chunk) {
            Ok(Some(block)) if block.layout.is_some() && block.deleted.is_none() => whole(),
            Ok(_) => ChunkState::Absent,
            Err(_) => ChunkState::Damaged,
        },
        Err(_) => ChunkState::Damaged,
    }
}

fn read(
    state: &dyn KvRead,
    name: &ChunkName,
    fence: Fence,
    (offset, len): (u32, u32),
    absent_is_hole: bool,
) -> Result<DataFound, KvError> {
    if !ChunkName::has_room_for(offset, len) {
        return Ok(DataFound::Error(FsError::Invalid));
    }
    if !lost::ranges(state, name, None, offset..offset + len)?.is_empty() {
        return Ok(DataFound::Error(FsError::Io));
    }
    let chunk = data::chunk(state, name)?;
    let seen = chunk.map_or(Fence(0), |chunk| chunk.fence);
    // fsck reads chunks with lost bytes without a lease. After a recovery, every lease has a fence above 0.
    if fence < seen && !(fence == Fence(0) && lost::is_affected(state, name)?) {
        return Ok(DataFound::Refused(Refusal::Fenced));
    }
    if fence > seen {
        return Ok(DataFound::RaiseFence {
            chunk: *name,
            fence,
        });
    }
    let bytes = match chunk {
        Some(chunk) if chunk.stage == Stage::Sealed => {
            return sealed::reads::live(state, *name, (offset, len));
        }
        Some(chunk) if chunk.written => state.read_chunk(name, offset, len)?,
        Some(_) | None => None,
    };
    let size = usize::try_from(len).unwrap_or(usize::MAX);
    Ok(match bytes {
        Some(bytes) => DataFound::Reply(DataReply::Done, bytes),
        None if absent_is_hole => DataFound::Reply(DataReply::Done, alloc::vec![0; size].into()),
        // The chunk map marks it as written, so its data was lost.
        None => DataFound::Error(FsError::Io),
    })
}
