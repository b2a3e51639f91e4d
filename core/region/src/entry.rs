//! Directory entries and fragments (P4).
//!
//! Finds, inserts and lists names. A fragment counts a directory's entries in one region.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{Cookie, Ino, NameHash, Place, Places, Salt};
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
pub(super) use polyfs_schema::records::{Entry, Fragment};
use polyfs_schema::stored::Stored;

use super::record;

/// The most names with the same hash: the tie number has 7 bits.
const TIES: usize = 128;
/// The entries that are held in memory at a time during a count.
const COUNTED_AT_ONCE: usize = 4096;

pub(super) fn fragment(
    state: &dyn KvRead,
    places: Places,
    dir: Ino,
) -> Result<Option<Fragment>, KvError> {
    if places.overlap(dir.bucket().places()).is_none() {
        return Ok(None);
    }
    record::read(state, "fragment", &key::fragment(dir, places))
}

pub(super) fn put_fragment(
    state: &mut dyn Kv,
    places: Places,
    dir: Ino,
    fragment: &Fragment,
) -> Result<(), KvError> {
    record::write(state, &key::fragment(dir, places), fragment)
}

/// Splits the fragments of a region that holds `places`. Each directory in a bucket that `at` divides gets a second
/// fragment, and each of the two counts its own entries (P4).
pub(super) fn split_fragments(
    state: &mut dyn Kv,
    places: Places,
    at: Place,
) -> Result<(), KvError> {
    let bucket = places.overlap(at.bucket().places());
    let Some(bucket) = bucket.filter(|_| at.cuts_bucket()) else {
        return Ok(());
    };
    let right = Places {
        start: at.0,
        ..bucket
    };
    let counts = count(state, right)?;
    let (from, to) = key::kind_in(Kind::Fragment, bucket);
    for (key, value) in state.scan(&from, &to, usize::MAX)? {
        let dir = Ino(dir_in(&key)?);
        let mut fragment = Fragment::from_stored(&value)?;
        let (all, moved) = (fragment.entries, counts.get(&dir.0).copied().unwrap_or(0));
        fragment.entries = all.saturating_sub(moved);
        put_fragment(state, places, dir, &fragment)?;
        fragment.entries = if planted!("split_miscounts") {
            0
        } else {
            moved
        };
        put_fragment(state, right, dir, &fragment)?;
    }
    Ok(())
}

/// How many entries each directory has in these places.
pub(super) fn count(state: &dyn KvRead, places: Places) -> Result<SortedMap<u64, u64>, KvError> {
    let (mut from, to) = key::kind_in(Kind::Entry, places);
    let mut counts = SortedMap::new();
    loop {
        let mut pairs = state.scan(&from, &to, COUNTED_AT_ONCE)?;
        for (key, _) in &pairs {
            *counts.entry(dir_in(key)?).or_default() += 1;
        }
        let Some((last, _)) = pairs.pop() else {
            return Ok(counts);
        };
        from = last;
        from.push(0);
    }
}

fn dir_in(key: &[u8]) -> Result<u64, KvError> {
    key::number(key, 0).ok_or_else(|| KvError::Corrupt("key has no directory".into()))
}

/// Finds a name.
pub(super) fn find(
    state: &dyn KvRead,
    dir: Ino,
    salt: Salt,
    name: &[u8],
) -> Result<Option<(Cookie, Entry)>, KvError> {
    let same_hash = of_hash(state, dir, NameHash::of(salt, name))?;
    Ok(same_hash.into_iter().find(|(_, entry)| entry.name == name))
}

fn of_hash(state: &dyn KvRead, dir: Ino, hash: NameHash) -> Result<Vec<(Cookie, Entry)>, KvError> {
    let from = key::entry(dir, hash.cookie(0));
    let mut to = key::entry(dir, hash.cookie(127));
    to.push(0);
    decode(state.scan(&from, &to, TIES)?)
}

/// Decodes scanned entries.
pub(super) fn decode(pairs: Vec<polyfs_schema::kv::Pair>) -> Result<Vec<(Cookie, Entry)>, KvError> {
    let mut entries = Vec::with_capacity(pairs.len());
    for (key, value) in pairs {
        let cookie = key::cookie_of_entry(&key)
            .ok_or_else(|| KvError::Corrupt("an entry has no cookie".into()))?;
        entries.push((cookie, Stored::from_stored(&value)?));
    }
    Ok(entries)
}

/// Adds an entry under the lowest free tie number. Returns false if there is none.
pub(super) fn insert(
    state: &mut dyn Kv,
    dir: Ino,
    salt: Salt,
    entry: &Entry,
) -> Result<bool, KvError> {
    let hash = NameHash::of(salt, &entry.name);
    let taken = of_hash(state, dir, hash)?;
    let free = (0..128).find(|tie| taken.iter().all(|(cookie, _)| *cookie != hash.cookie(*tie)));
    let Some(tie) = free else { return Ok(false) };
    record::write(state, &key::entry(dir, hash.cookie(tie)), entry)?;
    Ok(true)
}

/// Up to `limit` entries of `dir` in `places` whose cookie is above `after`, in order.
pub(super) fn list(
    state: &dyn KvRead,
    places: Places,
    dir: Ino,
    after: Cookie,
    limit: usize,
) -> Result<Vec<(Cookie, Entry)>, KvError> {
    let Some(here) = places.overlap(dir.bucket().places()) else {
        return Ok(Vec::new());
    };
    let first_of = |place: u32| Cookie(u64::from(place & 0xff) << 55);
    let beyond = |cookie| [&key::entry(dir, cookie)[..], &[0]].concat();
    let last_of = |place| Cookie(first_of(place).0 | ((1 << 55) - 1));
    let end = beyond(last_of(here.end - 1));
    let mut found = Vec::new();
    // Most cells of most directories are empty. Those before this place are known to be, and need no scan.
    let mut next = here.start;
    for place in (here.start..here.end).filter(|place| after < last_of(*place)) {
        if found.len() >= limit {
            break;
        }
        if place < next {
            continue;
        }
        let to = beyond(last_of(place));
        let from = match first_of(place) {
            first if after < first => key::entry(dir, first),
            _ => beyond(after),
        };
        let pairs = state.scan(&from, &to, limit - found.len())?;
        if pairs.is_empty() && to < end {
            let Some((cookie, _)) = decode(state.scan(&to, &end, 1)?)?.pop() else {
                break;
            };
            // The entry may belong to another directory in this bucket.
            next = cookie.place(dir).0;
        }
        found.extend(decode(pairs)?);
    }
    Ok(found)
}
