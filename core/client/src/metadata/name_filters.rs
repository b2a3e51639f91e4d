//! The hashes of a directory's names, which prove that a name is absent where the names themselves are not cached.
//!
//! The kernel looks up each name before it creates it. Without a filter, a create therefore takes two round trips once
//! its directory has outgrown the cache, or has lost its view in a split.
//!
//! A filter belongs to one region's part of a directory, and lasts as long as the view of that part (P8). It is filled by
//! listing the part. Each page must be earned by lookups of absent names, which bounds the waste.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::{Cookie, Ino, NameHash, Places, Salt};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::DirEntry;

use crate::port::MessageId;
use crate::routing::Route;

/// A page costs the leader about as much as this many lookups.
const MISSES_PER_PAGE: u32 = 16;
const FILTERS_MAX: usize = 256;
/// The most hashes in all filters, at four bytes each.
const HASHES_MAX: usize = 2 << 20;

/// The view that a filter depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct ViewTerm {
    /// The age of the region's lease, which rises when its views are invalidated.
    pub(super) age: u64,
    pub(super) until: Instant,
}

#[derive(Debug)]
struct Filter {
    view: ViewTerm,
    salt: Salt,
    /// The range of the region.
    places: Places,
    /// It may lack this mount's changes that ended before the message after this one was sent.
    started: MessageId,
    /// The message whose response last renewed the view.
    renewed_by: Option<MessageId>,
    /// It has every name up to this cookie, and some that no longer exist.
    listed: Cookie,
    hashes: SortedSet<u32>,
    /// Since the last page was due.
    misses: u32,
}

impl Filter {
    fn is_valid(&self, age: u64, now: Instant) -> bool {
        self.view.age == age && now < self.view.until
    }
}

fn short_hash(cookie: Cookie) -> u32 {
    u32::try_from(cookie.0 >> 32).expect("half of a u64")
}

/// The filters of the directories in which lookups have recently failed.
#[derive(Debug, Default)]
pub(crate) struct NameFilters {
    by_part: SortedMap<(Ino, GroupId), Filter>,
    /// The hashes added since it was last emptied.
    added: usize,
}

impl NameFilters {
    /// Whether a part lacks a name, unless this mount is changing it. `age` is that of the region's unexpired lease.
    pub(super) fn excludes(
        &self,
        part: (Ino, GroupId),
        name: &[u8],
        age: u64,
        now: Instant,
    ) -> bool {
        self.by_part.get(&part).is_some_and(|filter| {
            let cookie = NameHash::of(filter.salt, name).cookie(0);
            filter.is_valid(age, now)
                && filter.places.contains(cookie.place(part.0))
                && cookie <= filter.listed
                && !filter.hashes.contains(&short_hash(cookie))
        })
    }

    /// Records a query for an absent name. `last` is the latest message. Returns the start of a page if one is due.
    pub(super) fn missed(
        &mut self,
        (dir, salt): (Ino, Salt),
        route: &Route,
        view: ViewTerm,
        last: MessageId,
        now: Instant,
    ) -> Option<Cookie> {
        let part = (dir, route.group);
        if !self
            .by_part
            .get(&part)
            .is_some_and(|it| it.is_valid(view.age, now))
        {
            if self.by_part.len() >= FILTERS_MAX {
                self.by_part
                    .retain(|_, it| it.listed > Cookie::DOT_DOT && now < it.view.until);
            }
            if self.by_part.len() >= FILTERS_MAX {
                self.by_part.pop_first();
            }
            let filter = Filter {
                view,
                salt,
                places: route.places,
                started: last,
                renewed_by: None,
                listed: Cookie::DOT_DOT,
                hashes: SortedSet::new(),
                misses: 0,
            };
            self.by_part.insert(part, filter);
        }
        let filter = self.by_part.get_mut(&part)?;
        filter.misses = (filter.misses + 1) % MISSES_PER_PAGE;
        (filter.misses == 0 && filter.listed.0 < u64::MAX).then_some(filter.listed)
    }

    /// A response has granted a view of the directory, which continues one that is still valid.
    pub(super) fn renew(&mut self, dir: Ino, route: &Route, view: ViewTerm, now: Instant) {
        if let Some(filter) = self.by_part.get_mut(&(dir, route.group))
            && filter.is_valid(view.age, now)
        {
            filter.view.until = filter.view.until.max(view.until);
            filter.renewed_by = Some(route.message);
        }
    }

    /// Adds the entries that follow `after`. A page without a view is ignored: a transaction may be about to add a name.
    pub(crate) fn add_page(
        &mut self,
        (dir, after): (Ino, Cookie),
        route: &Route,
        entries: &[DirEntry],
        is_last: bool,
    ) {
        if let Some(filter) = self.by_part.get_mut(&(dir, route.group))
            && filter.renewed_by == Some(route.message)
            && filter.started < route.message
            && filter.listed == after
            && let Some(last) = entries.last()
        {
            filter
                .hashes
                .extend(entries.iter().map(|it| short_hash(it.cookie)));
            filter.listed = if is_last {
                Cookie(u64::MAX)
            } else {
                last.cookie
            };
            self.count(entries.len());
        }
    }

    /// This mount may have created a name.
    pub(super) fn add_name(&mut self, dir: Ino, name: &[u8]) {
        let mut added = 0;
        for (_, filter) in self
            .by_part
            .range_mut((dir, GroupId(0))..=(dir, GroupId(u64::MAX)))
        {
            let hash = NameHash::of(filter.salt, name);
            if filter.places.contains(hash.place(dir)) {
                added += usize::from(filter.hashes.insert(short_hash(hash.cookie(0))));
            }
        }
        self.count(added);
    }

    /// A view of the directory has been recalled.
    pub(super) fn remove(&mut self, dir: Ino) {
        self.by_part.retain(|(of, _), _| *of != dir);
    }

    fn count(&mut self, added: usize) {
        self.added += added;
        if self.added > HASHES_MAX {
            *self = Self::default();
        }
    }
}
