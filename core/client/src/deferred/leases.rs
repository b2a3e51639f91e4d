//! The mount's directory leases, from request to return, and the names known under them.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::Name;
use polyfs_schema::deferred::{DirLease, ReturnedLease};
use polyfs_schema::place::{Bucket, Ino};
use polyfs_schema::request::Seen;
use polyfs_schema::time::Instant;

/// The most directories for which a backoff is remembered.
const BACKOFFS_MAX: usize = 4096;

/// A directory whose lease is in use.
#[derive(Debug)]
pub(super) struct LeasedDir {
    pub(super) lease: DirLease,
    /// The next unused inode number.
    pub(super) next: u32,
    pub(super) last_change: Instant,
    pub(super) changes: u64,
    /// Names that are being looked up for a waiting change.
    pub(super) lookups: SortedSet<Name>,
    names: SortedMap<Name, Option<Seen>>,
    /// A name that is not listed does not exist.
    is_complete: bool,
}

impl LeasedDir {
    pub(super) fn new(lease: DirLease, names: Option<Vec<(Name, Seen)>>, now: Instant) -> Self {
        Self {
            lease,
            next: lease.first,
            last_change: now,
            changes: 0,
            lookups: SortedSet::new(),
            is_complete: names.is_some(),
            names: names
                .into_iter()
                .flatten()
                .map(|(name, seen)| (name, Some(seen)))
                .collect(),
        }
    }

    /// A known entry; `Some(None)` if the name does not exist.
    pub(super) fn name(&self, name: &Name) -> Option<Option<Seen>> {
        self.names
            .get(name)
            .copied()
            .or(self.is_complete.then_some(None))
    }

    pub(super) fn set_name(&mut self, name: &Name, seen: Option<Seen>) {
        if seen.is_none() && self.is_complete {
            self.names.remove(name);
        } else {
            self.names.insert(name.clone(), seen);
        }
    }
}

/// A request for a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acquiring {
    pub(super) grant: u64,
    /// The response may be outdated or the lease recalled, so it is returned on arrival.
    pub(super) is_cancelled: bool,
}

/// A lease that is no longer used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Returning {
    pub(super) lease: ReturnedLease,
    /// The queue must first commit up to here.
    pub(super) after: u64,
    pub(super) is_sent: bool,
}

#[derive(Debug, Default)]
pub(super) struct Leases {
    pub(super) held: SortedMap<Bucket, LeasedDir>,
    pub(super) acquiring: SortedMap<Ino, Acquiring>,
    /// By directory and grant.
    pub(super) returning: SortedMap<(Ino, u64), Returning>,
    /// Leases for future directories.
    pub(super) spares: Vec<DirLease>,
    /// The number of a running request for spares.
    pub(super) reserving: Option<u64>,
    pub(super) reserve_after: Instant,
    pub(super) spares_used: Instant,
    pub(super) last_grant: u64,
    backoffs: SortedMap<Ino, Instant>,
}

impl Leases {
    pub(super) fn is_idle(&self) -> bool {
        self.held.is_empty()
            && self.acquiring.is_empty()
            && self.returning.is_empty()
            && self.spares.is_empty()
            && self.reserving.is_none()
    }

    pub(super) fn dir(&self, dir: Ino) -> Option<&LeasedDir> {
        self.held
            .get(&dir.bucket())
            .filter(|it| it.lease.dir == dir)
    }

    pub(super) fn dir_mut(&mut self, dir: Ino) -> Option<&mut LeasedDir> {
        self.held
            .get_mut(&dir.bucket())
            .filter(|it| it.lease.dir == dir)
    }

    pub(super) fn covers(&self, ino: Ino) -> bool {
        self.held.contains_key(&ino.bucket())
    }

    pub(super) fn name_count(&self) -> usize {
        self.held.values().map(|dir| dir.names.len()).sum()
    }

    /// Records the result of a lookup that began under this grant. A local change takes precedence.
    pub(super) fn learn_name(&mut self, (dir, grant): (Ino, u64), name: &Name, seen: Option<Seen>) {
        if let Some(dir) = self.dir_mut(dir).filter(|it| it.lease.grant == grant) {
            dir.lookups.remove(name);
            if dir.name(name).is_none() {
                dir.set_name(name, seen);
            }
        }
    }

    pub(super) fn give_back(&mut self, (dir, grant): (Ino, u64), unused: Option<u32>, after: u64) {
        let lease = ReturnedLease { dir, grant, unused };
        self.returning.entry((dir, grant)).or_insert(Returning {
            lease,
            after,
            is_sent: false,
        });
    }

    pub(super) fn give_back_unused(&mut self, lease: DirLease) {
        self.give_back((lease.dir, lease.grant), Some(lease.first), 0);
    }

    pub(super) fn give_back_spares(&mut self) {
        for spare in core::mem::take(&mut self.spares) {
            self.give_back_unused(spare);
        }
    }

    pub(super) fn is_returning(&self, dir: Ino) -> bool {
        self.returning
            .range((dir, 0)..=(dir, u64::MAX))
            .next()
            .is_some()
    }

    /// Whether files with discarded writes have yet to be fenced.
    pub(super) fn is_abandoning(&self) -> bool {
        self.returning
            .values()
            .any(|it| it.lease.unused.is_none() && it.after > 0)
    }

    /// Changes in this directory take the ordinary path until then.
    pub(super) fn back_off(&mut self, dir: Ino, until: Instant) {
        if self.backoffs.len() >= BACKOFFS_MAX {
            self.backoffs.clear();
        }
        let known = self.backoffs.entry(dir).or_default();
        *known = until.max(*known);
    }

    pub(super) fn is_backing_off(&self, dir: Ino, now: Instant) -> bool {
        self.backoffs.get(&dir).is_some_and(|until| now < *until)
    }
}
