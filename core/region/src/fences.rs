//! Issues a region's fences, and records which inodes are in doubt (P8).
//!
//! Every takeover takes the next fence from one counter, and a new inode starts with the latest. If a session ends while no
//! leader knows its leases, every inode with a fence issued so far is *in doubt*: uncommitted bytes may lie beyond its end,
//! or still arrive. The next grant is preceded by a takeover, which lifts that inode above the threshold. This costs one
//! log entry per inode, once, and no per-inode record.

use polyfs_schema::ids::Fence;
use polyfs_schema::kv::{Kv, KvError, KvRead};
pub(super) use polyfs_schema::records::FenceRecord as Record;
use polyfs_schema::records::key;

use super::record;

fn record(state: &dyn KvRead) -> Result<Record, KvError> {
    Ok(record::read(state, "fences", &key::fences())?.unwrap_or_default())
}

/// The latest fence issued. No inode has a higher one.
pub(super) fn last(state: &dyn KvRead) -> Result<Fence, KvError> {
    Ok(record(state)?.last)
}

/// An inode with a lower fence than this is in doubt.
pub(super) fn trusted_from(state: &dyn KvRead) -> Result<Fence, KvError> {
    Ok(record(state)?.sure_from)
}

/// Issues a fence that is higher than all before it.
pub(super) fn next(state: &mut dyn Kv) -> Result<Fence, KvError> {
    let mut record = record(state)?;
    record.last.0 += 1;
    record::write(state, &key::fences(), &record)?;
    Ok(record.last)
}

/// Puts every existing inode in doubt.
pub(super) fn doubt_all(state: &mut dyn Kv) -> Result<(), KvError> {
    doubt_all_above(state, Fence(0))
}

/// As [`doubt_all`], and all later fences are higher than `floor`.
pub(super) fn doubt_all_above(state: &mut dyn Kv, floor: Fence) -> Result<(), KvError> {
    let last = Fence(last(state)?.max(floor).0 + 1);
    let sure_from = last;
    record::write(state, &key::fences(), &Record { last, sure_from })
}
