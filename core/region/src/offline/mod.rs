//! Reads and repairs region state without a leader, for `polyfs salvage` and `polyfs recover`.
//!
//! Surviving replicas may be from different moments, so nothing here assumes that regions agree with each other.

mod content;
mod held;
mod missed_clears;
mod missed_writes;
mod namespace;
mod paths;
mod repair;
mod resealed;
mod scan;
mod shard_list;
mod shards;
#[cfg(test)]
mod tests;
mod unwritten;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use polyfs_schema::attr::{Attr, Name};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::place::{Cookie, Ino, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, Run};
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Timestamp;
use polyfs_schema::txn::{Decision, TxnId};

pub use self::held::{extract, visit_held_ranges, written_length};
pub use self::missed_clears::TailClears;
pub use self::missed_writes::DataSurvivor;
pub use self::paths::{PathIndex, Paths};
pub use self::repair::{Draft, RepairContext, Repairs, Warnings, repair_spilling};
pub use self::resealed::{ResealedLayouts, is_resealed_shard, resealed_layout};
pub use self::scan::Scan;
pub use self::shard_list::ShardList;
pub use self::shards::SurvivingShards;
pub use super::clone::bases::origin;
pub use super::open_tail::{end as tail_end, get as open_tail};
use super::{data, entry, inode, intent, record, runs, session, txn, xattr};
pub use polyfs_overlay::Patch;
pub use polyfs_schema::recovery::{Edits, Extract};

/// Records read at a time.
const PAGE: usize = 256;

/// What a metadata region holds of one inode, apart from its entries and its chunk map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InodeRecord {
    /// Its attributes.
    pub attr: Attr,
    /// The target of a symlink, or the content of a small file, which takes precedence over chunk 0.
    pub inline: Vec<u8>,
    /// Its extended attributes.
    pub xattrs: Vec<(Name, Vec<u8>)>,
}

/// Reads an inode.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn inode(state: &dyn KvRead, ino: Ino) -> Result<Option<InodeRecord>, KvError> {
    let Some(stored) = inode::get(state, ino)? else {
        return Ok(None);
    };
    let mut xattrs = Vec::new();
    for name in xattr::names(state, ino)? {
        let value = super::acl::read_xattr(state, ino, &name)?.map(Vec::from);
        xattrs.push((name, value.unwrap_or_default()));
    }
    Ok(Some(InodeRecord {
        attr: inode::attr(state, record::descriptor(state)?.places, ino, &stored)?,
        inline: crate::inline::get(state, ino)?.unwrap_or_default(),
        xattrs,
    }))
}

/// The next page of inodes in `places`; empty at the end.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn inodes(state: &dyn KvRead, places: Places, after: Ino) -> Result<Vec<Attr>, KvError> {
    let (from, to) = key::kind_in(Kind::Inode, places);
    let from = from.max(key::of_inode(Kind::Inode, Ino(after.0 + 1)));
    let attr = |(key, value): &Pair| Ok(decode::<inode::Inode>(value)?.attr(ino_in(key)?, None));
    state.scan(&from, &to, PAGE)?.iter().map(attr).collect()
}

/// The next page of a directory's entries in `places`; empty at the end.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn entries(
    state: &dyn KvRead,
    places: Places,
    dir: Ino,
    after: Cookie,
) -> Result<Vec<(Cookie, Name, Ino)>, KvError> {
    let page = entry::list(state, places, dir, after, PAGE)?.into_iter();
    Ok(page
        .map(|(cookie, it)| (cookie, it.name, it.child))
        .collect())
}

/// The ctime and mtime of the part of a directory that this region holds.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn fragment_times(
    state: &dyn KvRead,
    dir: Ino,
) -> Result<Option<(Timestamp, Timestamp)>, KvError> {
    let fragment = entry::fragment(state, record::descriptor(state)?.places, dir)?;
    Ok(fragment.map(|it| (it.ctime, it.mtime)))
}

/// The next page of the runs that hold chunks `from..to` of a file; empty at the end.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn chunk_runs(state: &dyn KvRead, ino: Ino, from: u64, to: u64) -> Result<Vec<Run>, KvError> {
    runs::list(state, ino, from, to, PAGE)
}

/// Whether a data region holds content for a chunk.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn has_chunk(state: &dyn KvRead, chunk: &ChunkName) -> Result<bool, KvError> {
    Ok(data::chunk(state, chunk)?.is_some_and(|it| it.written))
}

/// The time of the last entry that a replica has stamped. Data regions stamp theirs from level 8.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn last_entry_time(state: &dyn KvRead) -> Result<Option<Timestamp>, KvError> {
    Ok(last_entry_stamp(state)?.map(crate::clock::time_of))
}

/// The stamp of that entry. Unlike its time, it orders the replicas of a region even if the clock was set back.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn last_entry_stamp(state: &dyn KvRead) -> Result<Option<Timestamp>, KvError> {
    crate::clock::last_stamp(state)
}

/// The decided transactions that `places` coordinate.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn decisions(state: &dyn KvRead, places: Places) -> Result<BTreeMap<TxnId, Decision>, KvError> {
    let records = txn::records(state, places)?.into_iter();
    Ok(records
        .filter_map(|it| Some((it.txn, it.decision?)))
        .collect())
}

/// Finishes all transactions in a region. Those without a surviving decision abort.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn finish_transactions(
    state: &mut dyn Kv,
    decided: &BTreeMap<TxnId, Decision>,
) -> Result<(), KvError> {
    let places = record::descriptor(state)?.places;
    for (_, value) in all(state, Kind::Intent, places)? {
        let id = decode::<intent::Intent>(&value)?.txn;
        let decision = decided.get(&id).copied().unwrap_or(Decision::Abort);
        super::snapshot::old_records::preserving(state, |state| {
            txn::finish(state, places, &id, decision, places)
        })?;
    }
    let records = all(state, Kind::Txn, places)?;
    records.iter().try_for_each(|(key, _)| state.delete(key))
}

/// The sessions that a region considers alive, and the highest one that it knows.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn sessions(state: &dyn KvRead) -> Result<(Vec<SessionId>, SessionId), KvError> {
    let (from, to) = key::all_of(Kind::Session);
    let last = state.scan(&from, &to, usize::MAX)?.pop();
    let highest = last.and_then(|(key, _)| key.last_chunk().copied());
    let highest = SessionId(highest.map_or(0, u64::from_be_bytes));
    Ok((session::alive(state)?, highest))
}

fn all(state: &dyn KvRead, kind: Kind, places: Places) -> Result<Vec<Pair>, KvError> {
    let (from, to) = key::kind_in(kind, places);
    state.scan(&from, &to, usize::MAX)
}

fn decode<T: Stored>(value: &[u8]) -> Result<T, KvError> {
    Ok(Stored::from_stored(value)?)
}

fn number_in(key: &[u8], index: usize) -> Result<u64, KvError> {
    key::number(key, index).ok_or_else(|| KvError::Corrupt("a key is too short".into()))
}

fn chunk_in(key: &[u8]) -> Result<ChunkName, KvError> {
    key::chunk_name(key).ok_or_else(|| KvError::Corrupt("truncated chunk key".into()))
}

fn ino_in(key: &[u8]) -> Result<Ino, KvError> {
    number_in(key, 0).map(Ino)
}
