//! The names in a toy kernel's cache, and the adapter's checks of them.

use polyfs_client::Client;
use polyfs_client::kernel_cache::DirVersion;
use polyfs_client::kernel_cache::names::{Check, Entry, KernelNames, TIMEOUT, Thread};
use polyfs_client::port::CallId;
use polyfs_collections::SortedMap;
use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Outcome, RenameMode, Reply};

/// An inode, and when the entry expires. Nothing invalidates it earlier.
type Dentry = (Ino, Instant);

pub(super) struct Dentries {
    names: KernelNames,
    cached: SortedMap<Entry, Dentry>,
    /// What each running rmdir or rename does to the cache if it succeeds.
    changes: SortedMap<Thread, Vec<(Entry, Option<Dentry>)>>,
    /// Withheld attributes, by the lookup that verifies their next name.
    withheld: SortedMap<CallId, (Attr, Check, Name)>,
    /// Counts down, to stay clear of the programs' calls.
    next_call: u64,
    pub(super) lookups: Vec<(CallId, Call)>,
}

impl Dentries {
    pub(super) const fn new() -> Self {
        Self {
            names: KernelNames::caching_from(1),
            cached: SortedMap::new(),
            changes: SortedMap::new(),
            withheld: SortedMap::new(),
            next_call: u64::MAX,
            lookups: Vec::new(),
        }
    }

    pub(super) fn get(&self, dir: Ino, name: &Name, now: Instant) -> Option<Ino> {
        let (child, expires) = self.cached.get(&(dir, name.clone()))?;
        (now < *expires).then_some(*child)
    }

    /// The entry that stays cached longest, and its inode.
    pub(super) fn latest(&self, now: Instant) -> Option<(Entry, Ino)> {
        let (entry, (child, expires)) = self.cached.iter().max_by_key(|(_, dentry)| dentry.1)?;
        (now < *expires).then(|| (entry.clone(), *child))
    }

    /// A call reaches the adapter.
    pub(super) fn begin(&mut self, thread: Thread, call: &Call, now: Instant) {
        match call {
            Call::Lookup { dir, .. } => self.names.begin_lookup(thread, *dir, now),
            Call::RemoveDir { dir, name, .. } => {
                self.changes
                    .insert(thread, vec![((*dir, name.clone()), None)]);
                self.names.begin_removal(thread, (*dir, name.clone()), now);
            }
            Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                mode,
                ..
            } => {
                let (from, to) = ((*dir, name.clone()), (*to_dir, to_name.clone()));
                let exchange = *mode == RenameMode::Exchange;
                let [source, target] = [&from, &to].map(|entry| self.cached.get(entry).copied());
                let moves = vec![
                    (from.clone(), target.filter(|_| exchange)),
                    (to.clone(), source),
                ];
                self.changes.insert(thread, moves);
                self.names.begin_rename(thread, [from, to], exchange, now);
            }
            _ => self.names.confirm(thread, now),
        }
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
            self.names.end_change(thread, outcome.is_ok());
            for (entry, dentry) in moves.into_iter().filter(|_| outcome.is_ok()) {
                self.cached.remove(&entry);
                self.cached.extend(dentry.map(|dentry| (entry, dentry)));
            }
        } else if let Call::Lookup { dir, name } = call {
            let child = directory(outcome).filter(|_| !client.spans_regions(*dir));
            let found = child.map(|child| (&name[..], child));
            if let Some((id, child)) = self.names.end_lookup(thread, found, now).zip(child) {
                self.names.replied(id, now);
                self.cached
                    .insert((*dir, name.clone()), (child, now + TIMEOUT));
            }
        }
    }

    /// Whether the kernel may cache these attributes at once.
    pub(super) fn admits(&mut self, client: &Client, attr: &Attr, now: Instant) -> bool {
        let version = (!client.spans_regions(attr.ino)).then(|| DirVersion::of(attr));
        let Some(check) = self.names.check(attr.ino, version, now) else {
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
        cached.is_some() && cached != directory(outcome)
    }

    pub(super) fn awaits(&self, id: CallId) -> bool {
        self.withheld.contains_key(&id)
    }

    /// Takes the outcome of one of [`Self::lookups`]. Returns the attributes that it releases.
    pub(super) fn verify(&mut self, id: CallId, outcome: &Outcome, now: Instant) -> Option<Attr> {
        let (attr, mut check, name) = self.withheld.remove(&id)?;
        let is_current = self.names.verify(&mut check, &name, directory(outcome));
        if self.names.passes(&check, now) {
            return Some(attr);
        }
        if is_current {
            self.withhold(attr, check);
        }
        None
    }
}

fn directory(outcome: &Outcome) -> Option<Ino> {
    match outcome {
        Ok(Reply::Attr(attr)) if attr.kind == FileKind::Directory => Some(attr.ino),
        _ => None,
    }
}
