//! Lists all directory entries of a volume in key order, for a consumer's name index.
//!
//! It ignores intents and directory leases: whatever they commit later is in the log.

use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::feed::{FeedQuery, FeedReply, Link, PAGE_BYTES, PAGE_RECORDS};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::{Bucket, Cookie, Ino, PLACES, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::stored::Stored as _;

use crate::entry::{Entry, Fragment};
use crate::inode;

/// Directories, of any volume, that one page examines.
const DIRECTORIES_MAX: usize = 512;

/// The buckets that the page covers, as far as the region holds them, and the volume's directories in them.
fn directories(
    state: &dyn KvRead,
    held: Places,
    query: &FeedQuery,
) -> Result<(Places, SortedSet<Ino>), KvError> {
    let scan = |places, limit| {
        let (from, to) = key::kind_in(Kind::Fragment, places);
        state.scan(&from, &to, limit)
    };
    let mut places = Places {
        start: held.start.max(query.place.bucket().places().start),
        ..held
    };
    let last = scan(places, DIRECTORIES_MAX)?
        .get(DIRECTORIES_MAX - 1)
        .and_then(|(key, _)| key::place_of(key));
    places.end = last.map_or(held.end, |it| held.end.min(it.bucket().places().end));
    let mut dirs = SortedSet::new();
    for (key, value) in scan(places, usize::MAX)? {
        if Fragment::from_stored(&value)?.volume == query.volume {
            dirs.extend(key::number(&key, 0).map(Ino));
        }
    }
    Ok((places, dirs))
}

pub(super) fn page(
    state: &dyn KvRead,
    held: Places,
    query: &FeedQuery,
    from: &[u8],
) -> Result<FeedReply, KvError> {
    let (places, dirs) = directories(state, held, query)?;
    let mut root = None;
    for dir in &dirs {
        if inode::get(state, *dir)?.is_some_and(|it| it.parent == *dir) {
            root = Some(*dir);
        }
    }
    let buckets: SortedSet<Bucket> = dirs.iter().map(|dir| dir.bucket()).collect();
    let (mut links, mut budget, mut bytes) = (Vec::new(), PAGE_RECORDS, 0);
    for cells in buckets.iter().filter_map(|it| places.overlap(it.places())) {
        let (start, end) = key::kind_in(Kind::Entry, cells);
        if from >= &end[..] {
            continue;
        }
        for (mut key, value) in state.scan(from.max(&start), &end, budget + 1)? {
            let dir = key::number(&key, 0).map(Ino).filter(|it| dirs.contains(it));
            if budget == 0 || bytes >= PAGE_BYTES {
                if dir.is_none() {
                    // This skips another volume's directory, and hides the hash of its name from a token.
                    key.truncate(key.len().saturating_sub(size_of::<Cookie>()));
                    key.extend([u8::MAX; size_of::<Cookie>() + 1]);
                }
                return Ok(FeedReply::Links {
                    links,
                    root,
                    next: Some(key),
                });
            }
            budget -= 1;
            if let Some(dir) = dir {
                let Entry { name, child, kind } = Entry::from_stored(&value)?;
                links.push(Link {
                    dir,
                    name,
                    child,
                    kind,
                });
                bytes += value.len();
            }
        }
    }
    let next = (places.end < PLACES).then(|| key::kind_in(Kind::Entry, places).1);
    Ok(FeedReply::Links { links, root, next })
}
