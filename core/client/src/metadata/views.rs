//! Views: attributes, directory entries and directory parts cached under a leader's lease (P8).
//!
//! A view ends when it is recalled, when this mount begins to change it, when the lease expires, or when another leader
//! is known. A late response must not undo any of these: it is ignored for items changed since its request was sent,
//! and entirely if its grant predates a recall.
//!
//! A directory that was seen empty or fully listed is *complete* for as long as its view lasts: a name that is not
//! cached does not exist.
//!
//! A directory that spans regions has one part in each (P4). The region map may be stale, so a change invalidates every
//! part that overlaps its cells.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::attr::{Attr, DirPart, FileKind, Name};
use polyfs_schema::ids::{Epoch, GroupId};
use polyfs_schema::limits::{ATTR_KEPT, CLOCK_DRIFT_PPM, VIEW_LIFE, VIEWS_MAX};
use polyfs_schema::place::{Cookie, Ino, Places, Salt};
use polyfs_schema::planted;
use polyfs_schema::request::{self, Aside, Leadership, LeaseSerial, Seen};
use polyfs_schema::time::Instant;

use super::kernel_attrs::{KernelAttrs, LATE};
use super::name_filters::{NameFilters, ViewTerm};
use crate::port::MessageId;
use crate::routing::{Route, term_end};

/// `FIRST` and `LAST` bound all ranges of cells.
const FIRST: Places = Places { start: 0, end: 0 };
const LAST: Places = Places {
    start: u32::MAX,
    end: u32::MAX,
};
/// The most cached names, negative ones included, from which a listing is served. Each page of it scans them all.
const LISTED_MAX: usize = 1024;

/// Identifies a cached item.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ViewKey {
    /// An inode's attributes.
    Attr(Ino),
    /// A directory entry.
    Name(Ino, Name),
    /// A directory's entry count and times in these cells.
    Part(Ino, Places),
}

/// A cached item.
#[derive(Debug)]
struct Item<T> {
    value: Option<T>,
    /// The inode has no extended attribute. Unlike the value, this outlasts local writes and attribute changes.
    no_xattrs: bool,
    /// The value predates a running write-back, and is current only together with the buffered writes.
    is_writing_back: bool,
    /// Only responses to later messages may update it.
    after: MessageId,
    /// The region that granted it.
    group: GroupId,
    /// That region's [`RegionLease::age`] at the time.
    age: u64,
    /// When its request was sent.
    requested: Instant,
}

impl<T> Item<T> {
    const fn unknown(after: MessageId) -> Self {
        Self {
            value: None,
            no_xattrs: false,
            is_writing_back: false,
            after,
            group: GroupId(0),
            age: 0,
            requested: Instant(0),
        }
    }

    fn learn(&mut self, value: T, route: &Route, age: u64) {
        self.value = Some(value);
        self.is_writing_back = false;
        self.group = route.group;
        self.age = age;
        self.requested = route.sent;
    }
}

/// The lease on all views from a region's latest known leader.
#[derive(Clone, Copy, Debug)]
struct RegionLease {
    term: u64,
    epoch: Epoch,
    /// When it expires.
    until: Instant,
    /// Grants up to this number are ignored: they may have been recalled in flight.
    floor: u64,
    /// Incremented to invalidate all the region's views.
    age: u64,
}

impl RegionLease {
    const fn new(term: u64, age: u64) -> Self {
        Self {
            term,
            epoch: Epoch(0),
            until: Instant(0),
            floor: 0,
            age,
        }
    }

    /// Invalidates expired views, so that a later confirmation cannot revive them.
    fn lapse(&mut self, now: Instant) {
        if now.0 >= self.until.0 {
            self.age += 1;
        }
    }

    fn at_epoch(&mut self, epoch: Epoch) {
        if self.epoch < epoch {
            self.epoch = epoch;
            self.age += 1;
        }
    }
}

/// All views.
#[derive(Debug)]
pub(crate) struct Views {
    /// Incremented by [`Self::invalidate_all`].
    generation: u64,
    groups: SortedMap<GroupId, RegionLease>,
    attrs: SortedMap<Ino, Item<Attr>>,
    names: SortedMap<(Ino, Name), Item<Option<Seen>>>,
    parts: SortedMap<(Ino, Places), Item<DirPart>>,
    /// Insertion order, for eviction.
    order: VecDeque<ViewKey>,
    /// The number of running local mutations that affect each item.
    aside: SortedMap<ViewKey, u32>,
    /// Responses to messages up to this one are not cached.
    not_before: MessageId,
    kernel: KernelAttrs,
    /// Directories of which all names are known.
    complete: CompleteDirs,
    pub(crate) filters: NameFilters,
}

impl Views {
    /// An inode's attributes, if they are known.
    pub(crate) fn attr(&self, ino: Ino, now: Instant) -> Option<&Attr> {
        self.known(self.attrs.get(&ino)?, now)
    }

    /// A cached entry; `Some(None)` if the name does not exist.
    pub(crate) fn name(&self, dir: Ino, name: &Name, now: Instant) -> Option<Option<Seen>> {
        let item = self.names.get(&(dir, name.clone()))?;
        self.known(item, now).copied()
    }

    fn known<'a, T>(&self, item: &'a Item<T>, now: Instant) -> Option<&'a T> {
        item.value
            .as_ref()
            .filter(|_| !item.is_writing_back && self.is_leased(item, now))
    }

    /// A file's attributes, if nothing but its running write-back can have changed them.
    pub(crate) fn attr_before_write_back(&self, ino: Ino, now: Instant) -> Option<&Attr> {
        let item = self.attrs.get(&ino)?;
        item.value
            .as_ref()
            .filter(|_| item.is_writing_back && self.is_leased(item, now))
    }

    fn is_leased<T>(&self, item: &Item<T>, now: Instant) -> bool {
        self.groups.get(&item.group).is_some_and(|lease| {
            now < lease.until && item.age == lease.age && now < item.requested + life()
        })
    }

    /// Whether an inode is known to have no extended attribute.
    pub(crate) fn has_no_xattrs(&self, ino: Ino, now: Instant) -> bool {
        let item = self.attrs.get(&ino);
        item.is_some_and(|item| item.no_xattrs && self.is_leased(item, now))
    }

    /// A mutation begins that may give these inodes extended attributes, or remove the inodes.
    pub(crate) fn forget_xattrs(&mut self, keys: &[ViewKey]) {
        for view_key in keys {
            if let ViewKey::Attr(ino) = view_key
                && let Some(item) = self.attrs.get_mut(ino)
            {
                item.no_xattrs = false;
            }
        }
    }

    /// Records a leader. Views from earlier terms are invalidated, as any reassertion to it implies.
    pub(crate) fn led(&mut self, by: Leadership) {
        let lease = self.lease(by);
        if lease.term < by.term {
            self.kernel.drop_all();
            let lease = self.lease(by);
            let age = lease.age + 1;
            if planted!("view_kept_by_assertion") {
                (lease.term, lease.floor) = (by.term, 0);
            } else {
                *lease = RegionLease::new(by.term, age);
            }
        }
    }

    fn lease(&mut self, by: Leadership) -> &mut RegionLease {
        let fresh = RegionLease::new(by.term, 0);
        self.groups.entry(by.group).or_insert(fresh)
    }

    /// Extends a region's views after its leader confirmed a frame sent at `sent`.
    pub(crate) fn confirmed(&mut self, by: Leadership, epoch: Epoch, sent: Instant, now: Instant) {
        self.led(by);
        let lease = self.lease(by);
        if lease.term == by.term {
            let age = lease.age;
            lease.lapse(now);
            lease.at_epoch(epoch);
            lease.until = lease.until.max(term_end(sent));
            if lease.age != age {
                self.kernel.drop_all();
            }
        }
    }

    /// Caches the views that came with a response.
    pub(crate) fn granted(&mut self, route: &Route, views: request::Views, now: Instant) {
        let by = Leadership {
            group: route.group,
            term: views.serial.term,
        };
        self.led(by);
        let not_before = self.not_before;
        let lease = self.lease(by);
        if lease.term != by.term || route.epoch < lease.epoch {
            return;
        }
        let before = lease.age;
        lease.lapse(now);
        lease.at_epoch(route.epoch);
        lease.until = lease.until.max(term_end(route.sent));
        let age = lease.age;
        if age != before {
            self.kernel.drop_all();
        }
        let lease = self.lease(by);
        // A leader drops expired views without a recall.
        let is_late = now >= term_end(route.sent);
        if views.serial.number <= lease.floor || route.message <= not_before || is_late {
            return;
        }
        if let Some(view) = views.names.first() {
            let until = route.sent + life();
            self.filters
                .renew(view.dir, route, ViewTerm { age, until }, now);
        }
        for view in views.names {
            let view_key = ViewKey::Name(view.dir, view.name.clone());
            if self.accepts(&view_key, route.message) {
                let item = self.names.entry((view.dir, view.name)).or_insert_with(|| {
                    self.order.push_back(view_key);
                    Item::unknown(MessageId(0))
                });
                item.learn(view.seen, route, age);
            }
        }
        for mut attr in views.attrs {
            let view_key = ViewKey::Attr(attr.ino);
            if self.accepts(&view_key, route.message) {
                self.update_complete(&attr, route, age, now);
                let item = self.attrs.entry(attr.ino).or_insert_with(|| {
                    self.order.push_back(view_key);
                    Item::unknown(MessageId(0))
                });
                item.no_xattrs = attr.mode & request::Views::NO_XATTRS != 0;
                attr.mode &= !request::Views::NO_XATTRS;
                item.learn(attr, route, age);
            }
        }
        for part in views.parts {
            self.learn_part(part, route, age);
        }
        self.bound();
    }

    /// Whether the response to this message may update an item.
    fn accepts(&self, view_key: &ViewKey, message: MessageId) -> bool {
        let after = match view_key {
            ViewKey::Attr(ino) => self.attrs.get(ino).map(|item| item.after),
            ViewKey::Name(dir, name) => {
                let item = self.names.get(&(*dir, name.clone()));
                item.map(|item| item.after)
            }
            ViewKey::Part(dir, cells) => self.part_changed(*dir, *cells),
        };
        let late = after.is_some_and(|after| message <= after);
        !self.aside.contains_key(view_key) && !late
    }

    /// Invalidates an inode's views. Returns false if the recalling leader is deposed.
    pub(crate) fn recall(&mut self, group: GroupId, ino: Ino, serial: LeaseSerial) -> bool {
        self.kernel.drop(ino);
        let by = Leadership {
            group,
            term: serial.term,
        };
        self.led(by);
        let lease = self.lease(by);
        if lease.term != by.term {
            return false;
        }
        lease.floor = lease.floor.max(serial.number);
        if !planted!("whole_kept_at_recall") {
            self.complete.remove(&ino);
        }
        self.filters.remove(ino);
        // A recall may be a late duplicate. Keep rejecting the responses that the removed items rejected.
        let mut after = self.attrs.remove(&ino).map(|item| item.after);
        after = after.max(self.forget_parts(ino));
        let of_dir: Vec<Name> = self
            .names
            .range((ino, Name::new())..)
            .take_while(|((dir, _), _)| *dir == ino)
            .map(|((_, name), _)| name.clone())
            .collect();
        for name in of_dir {
            let gone = self.names.remove(&(ino, name));
            after = after.max(gone.map(|item| item.after));
        }
        self.not_before = self.not_before.max(after.unwrap_or(MessageId(0)));
        true
    }

    /// Invalidates everything, including responses up to `last`. Needed when a mutation with an unknown outcome may still
    /// apply.
    pub(crate) fn invalidate_all(&mut self, last: MessageId) {
        self.kernel.drop_all();
        self.complete.clear();
        self.filters = NameFilters::default();
        self.attrs.clear();
        self.names.clear();
        self.parts.clear();
        self.order.clear();
        self.not_before = last;
        self.generation += 1;
    }

    /// The leaders with unexpired views, and the current generation.
    pub(crate) fn in_use(&self, now: Instant) -> (Vec<Leadership>, u64) {
        let used = |(group, lease): (&GroupId, &RegionLease)| {
            let (group, term) = (*group, lease.term);
            (now < lease.until).then_some(Leadership { group, term })
        };
        (
            self.groups.iter().filter_map(used).collect(),
            self.generation,
        )
    }

    /// Whether a leader of the region has responded to this client.
    pub(crate) fn has_heard(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group)
    }

    /// Invalidates everything: an ended session receives no recalls.
    pub(crate) fn forget_session(&mut self, last: MessageId) {
        self.invalidate_all(last);
        self.groups.clear();
    }

    /// The next inode whose attributes the kernel must drop.
    pub(crate) fn outdated(&mut self) -> Option<Ino> {
        self.kernel.outdated()
    }

    pub(crate) fn invalidate_kernel_attr(&mut self, ino: Ino) {
        self.kernel.drop(ino);
    }

    /// Evicts the oldest items beyond the limit.
    fn bound(&mut self) {
        while self.order.len() > 2 * VIEWS_MAX {
            let after = match self.order.pop_front() {
                Some(ViewKey::Attr(ino)) => self.attrs.remove(&ino).map(|item| item.after),
                Some(ViewKey::Name(dir, name)) => {
                    let gone = self.names.remove(&(dir, name));
                    // Without a name that may exist, the directory is incomplete.
                    if gone.as_ref().is_some_and(|item| item.value != Some(None)) {
                        self.complete.remove(&dir);
                    }
                    gone.map(|item| item.after)
                }
                Some(ViewKey::Part(dir, cells)) => {
                    self.parts.remove(&(dir, cells)).map(|item| item.after)
                }
                None => None,
            };
            // Keep rejecting the responses that the evicted item rejected.
            self.not_before = self.not_before.max(after.unwrap_or(MessageId(0)));
        }
    }

    /// Invalidates the items that a mutation affects, until it ends.
    pub(crate) fn begin_mutation(&mut self, keys: &[ViewKey]) {
        for view_key in keys {
            *self.aside.entry(view_key.clone()).or_default() += 1;
            match view_key {
                ViewKey::Attr(ino) => {
                    self.kernel.drop(*ino);
                    self.forget_attr(*ino);
                }
                ViewKey::Part(dir, cells) => self.invalidate_parts(*dir, *cells),
                ViewKey::Name(dir, name) => {
                    if let Some(item) = self.names.get_mut(&(*dir, name.clone())) {
                        item.value = None;
                    }
                }
            }
        }
    }

    /// [`Self::begin_mutation`] for a step of a file's write-back, which keeps [`Self::attr_before_write_back`].
    pub(crate) fn begin_write_back(&mut self, ino: Ino, keys: &[ViewKey]) {
        let before = self.attrs.get_mut(&ino).and_then(|item| item.value.take());
        self.begin_mutation(keys);
        if let Some(item) = self.attrs.get_mut(&ino) {
            (item.value, item.is_writing_back) = (before, true);
        }
    }

    /// A mutation is about to change an inode's attributes.
    pub(crate) fn forget_attr(&mut self, ino: Ino) {
        if let Some(item) = self.attrs.get_mut(&ino) {
            item.value = None;
        }
    }

    /// Allows a finished mutation's own response to be cached. [`Self::changed`] must follow.
    pub(crate) fn end_mutation(&mut self, keys: &[ViewKey]) {
        for view_key in keys {
            if let ViewKey::Attr(ino) = view_key {
                self.forget_attr(*ino);
            }
            if let Some(count) = self.aside.get_mut(view_key) {
                *count -= 1;
                if *count == 0 {
                    self.aside.remove(view_key);
                }
            }
        }
    }

    /// Rejects responses up to `last` for these items.
    pub(crate) fn changed(&mut self, keys: &[ViewKey], last: MessageId) {
        for view_key in keys {
            let is_new = match view_key {
                ViewKey::Attr(ino) => {
                    let is_new = !self.attrs.contains_key(ino);
                    let item = self.attrs.entry(*ino).or_insert(Item::unknown(last));
                    item.after = item.after.max(last);
                    is_new
                }
                ViewKey::Part(dir, cells) => {
                    let item = self.part_item(*dir, *cells);
                    item.after = item.after.max(last);
                    false
                }
                ViewKey::Name(dir, name) => {
                    self.filters.add_name(*dir, name);
                    let key = (*dir, name.clone());
                    let is_new = !self.names.contains_key(&key);
                    let item = self.names.entry(key).or_insert(Item::unknown(last));
                    item.after = item.after.max(last);
                    is_new
                }
            };
            if is_new {
                self.order.push_back(view_key.clone());
            }
        }
        self.bound();
    }

    /// The header field that names the views which a request has already invalidated.
    pub(crate) fn aside(&self, keys: &[ViewKey]) -> Aside {
        let inos = keys.iter().filter_map(|view_key| match view_key {
            ViewKey::Attr(ino) | ViewKey::Part(ino, _) => Some(*ino),
            ViewKey::Name(..) => None,
        });
        let mut inos: Vec<Ino> = inos.collect();
        inos.sort_unstable();
        inos.dedup();
        Aside {
            generation: self.generation,
            inos,
        }
    }

    /// How long the kernel may cache `attr`. `cut` has the cells of each part of a directory that spans regions.
    pub(crate) fn keep(&mut self, attr: &Attr, cut: &[Places], now: Instant) -> Duration {
        // The view must outlast the kernel's delay.
        let shown = self.over_parts(attr.ino, cut, now + LATE).as_ref() == Some(attr);
        self.keep_if(shown, attr.ino, now)
    }

    /// How long the kernel may cache an inode's attributes, if a lease keeps them current.
    pub(crate) fn keep_if(&mut self, is_current: bool, ino: Ino, now: Instant) -> Duration {
        if is_current && self.kernel.tell(ino, now) {
            ATTR_KEPT
        } else {
            Duration::ZERO
        }
    }

    /// A directory's part in exactly these cells, if it is known.
    pub(crate) fn part(&self, dir: Ino, cells: Places, now: Instant) -> Option<DirPart> {
        self.known(self.parts.get(&(dir, cells))?, now).copied()
    }

    /// An inode's cached attributes, combined with its parts in the cells `cut`.
    fn over_parts(&self, ino: Ino, cut: &[Places], now: Instant) -> Option<Attr> {
        let attr = self.attr(ino, now)?.clone();
        if cut.is_empty() {
            return Some(attr);
        }
        let parts: Option<Vec<DirPart>> = cut
            .iter()
            .map(|cells| self.part(ino, *cells, now))
            .collect();
        Some(attr.over(&parts?))
    }

    fn learn_part(&mut self, part: DirPart, route: &Route, age: u64) {
        let (dir, cells) = (part.dir, part.places);
        let mut aside = self
            .aside
            .range(ViewKey::Part(dir, FIRST)..=ViewKey::Part(dir, LAST));
        let changes = aside.any(
            |(view_key, _)| matches!(view_key, ViewKey::Part(_, other) if other.overlap(cells).is_some()),
        );
        if !changes && self.accepts(&ViewKey::Part(dir, cells), route.message) {
            self.part_item(dir, cells).learn(part, route, age);
        }
    }

    fn part_item(&mut self, dir: Ino, cells: Places) -> &mut Item<DirPart> {
        self.parts.entry((dir, cells)).or_insert_with(|| {
            self.order.push_back(ViewKey::Part(dir, cells));
            Item::unknown(MessageId(0))
        })
    }

    /// The last message whose response is rejected for these cells.
    fn part_changed(&self, dir: Ino, cells: Places) -> Option<MessageId> {
        let parts = self.parts.range(all_of(dir));
        let parts = parts.filter(|((_, other), _)| other.overlap(cells).is_some());
        parts.map(|(_, item)| item.after).max()
    }

    /// Invalidates the parts that overlap these cells.
    fn invalidate_parts(&mut self, dir: Ino, cells: Places) {
        self.kernel.drop(dir);
        for ((_, other), item) in self.parts.range_mut(all_of(dir)) {
            if other.overlap(cells).is_some() {
                item.value = None;
            }
        }
    }

    /// Removes a directory's parts. Returns the last message that any of them rejected.
    fn forget_parts(&mut self, dir: Ino) -> Option<MessageId> {
        let gone = self.parts.remove_if(all_of(dir), |_, _| true);
        gone.map(|(_, item)| item.after).max()
    }

    /// Whether a region's part of a directory has no such name.
    pub(super) fn absent(&self, dir: Ino, name: &Name, group: GroupId, now: Instant) -> bool {
        let key = (dir, name.clone());
        let is_filtered = |lease: &RegionLease| {
            now < lease.until && self.filters.excludes((dir, group), name, lease.age, now)
        };
        let was_absent = (self.is_complete(dir, group, now) && !self.names.contains_key(&key))
            || self.groups.get(&group).is_some_and(is_filtered);
        was_absent && !self.aside.contains_key(&ViewKey::Name(key.0, key.1))
    }

    /// A query has found no such name. Returns where to continue the listing for the directory's filter, if that is due.
    pub(crate) fn missed(
        &mut self,
        (dir, salt, name): (Ino, Salt, &Name),
        route: &Route,
        last: MessageId,
        now: Instant,
    ) -> Option<Cookie> {
        let item = self.names.get(&(dir, name.clone()))?;
        if item.group != route.group || self.groups.get(&item.group)?.epoch != route.epoch {
            return None;
        }
        self.known(item, now)?;
        let view = ViewTerm {
            age: item.age,
            until: item.requested + life(),
        };
        self.filters.missed((dir, salt), route, view, last, now)
    }

    fn is_complete(&self, dir: Ino, group: GroupId, now: Instant) -> bool {
        let complete = self
            .complete
            .get(&dir)
            .filter(|complete| complete.group == group);
        complete.is_some_and(|complete| {
            self.groups.get(&group).is_some_and(|lease| {
                now < lease.until && complete.age == lease.age && now < complete.requested + life()
            })
        })
    }

    /// All entries in a region's part of a directory, if they are cached and none is being changed.
    pub(super) fn listing(
        &self,
        dir: Ino,
        group: GroupId,
        now: Instant,
    ) -> Option<Vec<(&Name, Seen)>> {
        let mut changing = self.aside.range(ViewKey::Name(dir, Name::new())..);
        let changes = |view_key: &ViewKey| matches!(view_key, ViewKey::Name(of, _) if *of == dir);
        if !self.is_complete(dir, group, now)
            || changing
                .next()
                .is_some_and(|(view_key, _)| changes(view_key))
        {
            return None;
        }
        let mut listing = Vec::new();
        let names = self.names.range((dir, Name::new())..);
        let names = names.take_while(|((of, _), _)| *of == dir);
        for (passed, ((_, name), item)) in names.enumerate() {
            if passed >= LISTED_MAX {
                return None;
            }
            // A negative entry stays valid at any age: creating the name would have caused a recall.
            if !matches!(item.value, Some(None)) {
                listing.push((name, (*self.known(item, now)?)?));
            }
        }
        Some(listing)
    }

    /// Marks a directory in one region complete if as many names are cached as it has entries, and returns them.
    pub(super) fn mark_complete(&mut self, dir: Ino, now: Instant) -> Option<Vec<(&Name, Seen)>> {
        let item = self.attrs.get(&dir)?;
        let entries = self.known(item, now)?.size;
        let (group, age, requested) = (item.group, item.age, item.requested);
        let all = (dir, Name::new())..(Ino(dir.0.checked_add(1)?), Name::new());
        let exists = |item: &Item<Option<Seen>>| {
            let is_leased = (item.group, item.age) == (group, age) && now < item.requested + life();
            item.value.flatten().filter(|_| is_leased)
        };
        let cached = self
            .names
            .range(all.clone())
            .filter_map(|(_, item)| exists(item));
        if cached.count() as u64 != entries {
            return None;
        }
        self.complete.insert(
            dir,
            CompleteDir {
                group,
                age,
                requested,
            },
        );
        let names = self.names.range(all);
        Some(
            names
                .filter_map(|((_, name), item)| Some((name, exists(item)?)))
                .collect(),
        )
    }

    /// Updates a directory's completeness from newly granted attributes.
    fn update_complete(&mut self, attr: &Attr, route: &Route, age: u64, now: Instant) {
        if attr.kind != FileKind::Directory {
            return;
        }
        let fresh = CompleteDir {
            group: route.group,
            age,
            requested: route.sent,
        };
        // The previous view is still valid, so this one continues it.
        let continues = |complete: &CompleteDir| {
            complete.group == fresh.group
                && complete.age == age
                && now < complete.requested + life()
        };
        if attr.size == 0 || self.complete.get(&attr.ino).is_some_and(continues) {
            self.complete.insert(attr.ino, fresh);
        } else {
            self.complete.remove(&attr.ino);
        }
        while self.complete.len() > VIEWS_MAX {
            self.complete.pop_first();
        }
    }

    pub(crate) const fn generation(&self) -> u64 {
        self.generation
    }

    /// Continues a predecessor's numbering, so that a late return of its views does not cover new ones.
    pub(crate) const fn set_generation(&mut self, generation: u64) {
        self.generation = generation;
    }
}

impl Default for Views {
    fn default() -> Self {
        Self {
            generation: 1,
            groups: SortedMap::new(),
            attrs: SortedMap::new(),
            names: SortedMap::new(),
            parts: SortedMap::new(),
            order: VecDeque::new(),
            aside: SortedMap::new(),
            not_before: MessageId(0),
            kernel: KernelAttrs::default(),
            complete: CompleteDirs::new(),
            filters: NameFilters::default(),
        }
    }
}

/// Marks that all of a directory's names in one region are cached.
#[derive(Clone, Copy, Debug)]
struct CompleteDir {
    group: GroupId,
    age: u64,
    /// When the request for the latest view was sent.
    requested: Instant,
}

type CompleteDirs = SortedMap<Ino, CompleteDir>;

/// How long a view may be used after its request was sent.
fn life() -> Duration {
    VIEW_LIFE - VIEW_LIFE * CLOCK_DRIFT_PPM / 1_000_000
}

const fn all_of(dir: Ino) -> RangeInclusive<(Ino, Places)> {
    (dir, FIRST)..=(dir, LAST)
}
