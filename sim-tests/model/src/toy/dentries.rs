//! The names in a toy kernel's cache, and the adapter's checks of them.

use polyfs_client::Client;
use polyfs_client::kernel_cache::DirVersion;
use polyfs_client::kernel_cache::name_policy::NamePolicy;
use polyfs_client::kernel_cache::names::{
    Check, Entry, Found, KernelNames, Thread, changed_entries,
};
use polyfs_client::port::CallId;
use polyfs_collections::SortedMap;
use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Outcome, RenameMode};

/// What a name leads to, and when the entry expires.
type Dentry = (Found, Instant);

pub(super) struct Dentries {
    names: KernelNames,
    cached: SortedMap<Entry, Dentry>,
    /// What each running change does to the cache if it succeeds.
    changes: SortedMap<Thread, Vec<(Entry, Option<Dentry>)>>,
    /// Withheld attributes, by the lookup that verifies their next name.
    withheld: SortedMap<CallId, (Attr, Check, Name)>,
    /// Counts down, to stay clear of the programs' calls.
    next_call: u64,
    pub(super) lookups: Vec<(CallId, Call)>,
}

impl Dentries {
    pub(super) fn new() -> Self {
        Self {
            names: KernelNames::new(NamePolicy::eager()),
            cached: SortedMap::new(),
            changes: SortedMap::new(),
            withheld: SortedMap::new(),
            next_call: u64::MAX,
            lookups: Vec::new(),
        }
    }

    pub(super) fn get(&self, dir: Ino, name: &Name, now: Instant) -> Option<Found> {
        let (child, expires) = self.cached.get(&(dir, name.clone()))?;
        (now < *expires).then_some(*child)
    }

    /// The entry that stays cached longest.
    pub(super) fn latest(&self, now: Instant) -> Option<(Entry, Found)> {
        let (entry, (child, expires)) = self.cached.iter().max_by_key(|(_, dentry)| dentry.1)?;
        (now < *expires).then(|| (entry.clone(), *child))
    }

    /// A call reaches the adapter.
    pub(super) fn begin(&mut self, thread: Thread, call: &Call, now: Instant) {
        let entries = changed_entries(call);
        if let Call::Lookup { dir, .. } = call {
            return self.names.begin_lookup(thread, *dir, now);
        } else if entries.is_empty() {
            return self.names.confirm(thread, now);
        }
        let present = |entry: &Entry| self.cached.get(entry).filter(|it| it.0 != Found::Nothing);
        let arrivals = match (call, &entries[..]) {
            (Call::Rename { mode, .. }, [from, to]) => {
                let back = present(to).filter(|_| *mode == RenameMode::Exchange);
                [back.copied(), present(from).copied()]
            }
            _ => [None, None],
        };
        self.changes
            .insert(thread, entries.into_iter().zip(arrivals).collect());
        self.names.begin_change(thread, call, now);
    }

    /// The adapter replies.
    pub(super) fn end(
        &mut self,
        client: &Client,
        thread: Thread,
        call: &Call,
        outcome: &Outcome,
        now: Instant,
    ) {
        if let Some(moves) = self.changes.remove(&thread) {
            self.names.end_change(thread, outcome.is_ok(), now);
            for (entry, dentry) in moves.into_iter().filter(|_| outcome.is_ok()) {
                self.cached.remove(&entry);
                self.cached.extend(dentry.map(|dentry| (entry, dentry)));
            }
        } else if let Call::Lookup { dir, name } = call {
            let found = Found::of(outcome).filter(|_| !client.spans_regions(*dir));
            let named = found.map(|found| (&name[..], found));
            if let Some((granted, found)) = self.names.end_lookup(thread, named, now).zip(found) {
                self.names.replied(granted, now);
                self.cached
                    .insert((*dir, name.clone()), (found, now + granted.timeout));
            }
        }
    }

    /// Whether the kernel may cache these attributes at once.
    pub(super) fn admits(&mut self, client: &Client, attr: &Attr, now: Instant) -> bool {
        let version = (!client.spans_regions(attr.ino)).then(|| DirVersion::of(attr));
        let is_directory = attr.kind == FileKind::Directory;
        let check = is_directory.then(|| self.names.check(attr.ino, version, now));
        let Some(check) = check.flatten() else {
            return true;
        };
        self.withhold(attr.clone(), check);
        false
    }

    fn withhold(&mut self, attr: Attr, check: Check) {
        let (dir, name) = (attr.ino, check.names().remove(0));
        self.next_call -= 1;
        let id = CallId(self.next_call);
        self.withheld.insert(id, (attr, check, name.clone()));
        self.lookups.push((id, Call::Lookup { dir, name }));
    }

    /// Whether this outcome of one of [`Self::lookups`] contradicts the kernel's cache.
    pub(super) fn is_stale(&self, id: CallId, outcome: &Outcome, now: Instant) -> bool {
        let cached = self
            .withheld
            .get(&id)
            .and_then(|(attr, _, name)| self.get(attr.ino, name, now));
        cached.is_some() && cached != Found::of(outcome)
    }

    pub(super) fn awaits(&self, id: CallId) -> bool {
        self.withheld.contains_key(&id)
    }

    /// Takes the outcome of one of [`Self::lookups`]. Returns the attributes that it releases.
    pub(super) fn verify(&mut self, id: CallId, outcome: &Outcome, now: Instant) -> Option<Attr> {
        let (attr, mut check, name) = self.withheld.remove(&id)?;
        let is_current = (self.names).verify(&mut check, &name, Found::of(outcome), now);
        // The notification would wait for a running change, which holds the directory's lock.
        let mut changing = self.changes.values().flatten();
        if !is_current
            && changing.all(|(entry, _)| entry.0 != attr.ino)
            && let Some(expiry) = self.names.expiry(&check, now)
        {
            for name in expiry.names() {
                self.cached.remove(&(attr.ino, name));
            }
            self.names.expired(&expiry);
        }
        if self.names.passes(&check, now) {
            return Some(attr);
        }
        // A name that is still listed has expired with another inode, and would be looked up for ever.
        if is_current && !check.names().contains(&name) {
            self.withhold(attr, check);
        }
        None
    }
}
