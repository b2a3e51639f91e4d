//! Where a region's fences come from, and which inodes are in doubt (P8).
//!
//! Owns one counter. Every takeover draws the next fence from it, a new inode begins with the last one drawn. A session may
//! end while nobody knows which leases it had: then everything here with a fence drawn so far is *in doubt*. Bytes may lie
//! beyond its end, or still come, that were never committed. Whoever is let in next has them shut out first, which lifts that
//! inode above the mark; so it costs an entry for each inode once, and no record of any.

use polyfs_schema::ids::Fence;
use polyfs_schema::key;
use polyfs_schema::kv::{Kv, KvError, KvRead};
pub(super) use polyfs_schema::records::FenceRecord as Record;

use super::record;

fn record(state: &dyn KvRead) -> Result<Record, KvError> {
    Ok(record::read(state, "fences", &key::fences())?.unwrap_or_default())
}

/// The last fence drawn: no inode has a higher one.
pub(super) fn last(state: &dyn KvRead) -> Result<Fence, KvError> {
    Ok(record(state)?.last)
}

/// An inode with a lower fence than this is in doubt.
pub(super) fn sure_from(state: &dyn KvRead) -> Result<Fence, KvError> {
    Ok(record(state)?.sure_from)
}

/// Draws a fence that is higher than all before it.
pub(super) fn draw(state: &mut dyn Kv) -> Result<Fence, KvError> {
    let mut record = record(state)?;
    record.last.0 += 1;
    record::write(state, &key::fences(), &record)?;
    Ok(record.last)
}

/// Every inode that there is is in doubt from now on.
pub(super) fn doubt_all(state: &mut dyn Kv) -> Result<(), KvError> {
    doubt_all_above(state, Fence(0))
}

/// The same, and all later fences are higher than `floor`.
pub(super) fn doubt_all_above(state: &mut dyn Kv, floor: Fence) -> Result<(), KvError> {
    let last = Fence(last(state)?.max(floor).0 + 1);
    let sure_from = last;
    record::write(state, &key::fences(), &Record { last, sure_from })
}
