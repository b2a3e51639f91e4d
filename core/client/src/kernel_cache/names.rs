//! Tracks the names of directories that the kernel may cache.
//!
//! A cached name cannot be invalidated safely: that takes the parent's lock and can detach submounts. Instead, the mount
//! withholds the parent's attributes, which stops every path walk through it, until each such name has been verified or
//! has expired.
//!
//! The kernel starts a timeout when the calling thread wakes up, not when the reply is written. That thread's next request
//! proves that it has.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::attr::Name;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use super::DirVersion;

/// The entry timeout that the kernel is given.
pub const TIMEOUT: Duration = Duration::from_millis(30);
/// The timeout plus four ticks of the slowest kernel clock, which rounds up and can lag.
pub const LIFE: Duration = Duration::from_millis(70);
/// How long after its reply a name may be cached if the caller sends no further request.
pub const LIFE_UNCONFIRMED: Duration = Duration::from_millis(570);
/// How long a directory's names stay uncached after one has delayed a walk.
pub const BACKOFF: Duration = Duration::from_secs(10);
/// With this many directories in backoff, no name is cached.
const BACKOFFS_MAX: usize = 4;
/// A name is cached from this many lookups in a row, each within [`STREAK_GAP`] of the last one or its timeout. Caching
/// costs a GETATTR, which rarer use would not repay.
const STREAK: u32 = 4;
const STREAK_GAP: Duration = Duration::from_millis(15);
const GRANTS_MAX: usize = 256;
/// Bounds the lookups that one change of a directory causes.
const GRANTS_PER_DIR_MAX: usize = 48;
const HISTORY_MAX: usize = 4096;

/// A name in a directory.
pub type Entry = (Ino, Name);

/// A calling thread. It has one request at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Thread(pub u32);

/// Identifies a reply that carries [`TIMEOUT`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantId(u64);

#[derive(Clone, Debug)]
struct Grant {
    id: GrantId,
    entry: Entry,
    child: Ino,
    /// `None` until the reply has been written.
    expires: Option<Instant>,
    /// The thread that may not have started the timeout yet.
    caller: Option<Thread>,
    /// The thread whose running rename would move the kernel's entry here.
    mover: Option<Thread>,
    /// The thread that removes the kernel's entry when it wakes up.
    remover: Option<Thread>,
}

#[derive(Debug, Default)]
struct History {
    streak: u32,
    streak_ends: Instant,
    granted: Option<Ino>,
    verified: Option<(DirVersion, Ino)>,
}

/// The cached names that hold back one report of a directory's attributes.
#[derive(Clone, Debug)]
pub struct Check {
    dir: Ino,
    version: Option<DirVersion>,
    /// Later grants are newer than the attributes.
    upto: GrantId,
    names: Vec<(Name, Ino)>,
}

impl Check {
    /// The directory.
    #[must_use]
    pub const fn dir(&self) -> Ino {
        self.dir
    }

    /// The names to look up for [`KernelNames::verify`].
    #[must_use]
    pub fn names(&self) -> Vec<Name> {
        self.names.iter().map(|(name, _)| name.clone()).collect()
    }

    fn covers(&self, grant: &Grant) -> bool {
        let is_it = |(name, child): &(Name, Ino)| *name == grant.entry.1 && *child == grant.child;
        grant.entry.0 == self.dir && grant.id <= self.upto && self.names.iter().any(is_it)
    }
}

/// One mount's cached names.
#[derive(Debug)]
pub struct KernelNames {
    streak: u32,
    grants: Vec<Grant>,
    last: GrantId,
    /// The directories of running lookups that no check or change has overtaken.
    lookups: SortedMap<Thread, Ino>,
    /// The entries of running renames and removals.
    changes: SortedMap<Thread, Vec<Entry>>,
    history: SortedMap<Entry, History>,
    backoffs: SortedMap<Ino, Instant>,
}

impl Default for KernelNames {
    fn default() -> Self {
        Self::caching_from(STREAK)
    }
}

impl KernelNames {
    /// Caches a name from its `streak`th lookup in quick succession.
    #[must_use]
    pub const fn caching_from(streak: u32) -> Self {
        Self {
            streak,
            grants: Vec::new(),
            last: GrantId(0),
            lookups: SortedMap::new(),
            changes: SortedMap::new(),
            history: SortedMap::new(),
            backoffs: SortedMap::new(),
        }
    }

    /// A thread has processed all earlier replies: it has sent another request, or exited.
    pub fn confirm(&mut self, thread: Thread, now: Instant) {
        self.grants.retain_mut(|grant| {
            if grant.caller.take_if(|caller| *caller == thread).is_some() {
                grant.expires = Some(now + LIFE);
            }
            grant.remover != Some(thread) && grant.is_live(now)
        });
    }

    /// A lookup has arrived. [`Self::end_lookup`] must follow.
    pub fn begin_lookup(&mut self, thread: Thread, dir: Ino, now: Instant) {
        self.confirm(thread, now);
        self.lookups.insert(thread, dir);
    }

    /// Decides whether a lookup's reply carries [`TIMEOUT`]; if so, [`Self::replied`] must follow. `found` is the name and
    /// inode of a directory.
    pub fn end_lookup(
        &mut self,
        thread: Thread,
        found: Option<(&[u8], Ino)>,
        now: Instant,
    ) -> Option<GrantId> {
        let (dir, (name, child)) = self.lookups.remove(&thread).zip(found)?;
        let entry = (dir, name.to_vec());
        let is_allowed = self.allows(&entry, now);
        if self.history.len() >= HISTORY_MAX {
            let grants = &self.grants;
            self.history
                .retain(|entry, _| grants.iter().any(|grant| grant.entry == *entry));
        }
        let history = self.history.entry(entry.clone()).or_default();
        if now > history.streak_ends {
            history.streak = 0;
        }
        history.streak = history.streak.saturating_add(1);
        history.streak_ends = now + STREAK_GAP;
        if !is_allowed || history.streak < self.streak {
            return None;
        }
        history.granted = Some(child);
        history.streak_ends = now + TIMEOUT + STREAK_GAP;
        self.last.0 += 1;
        self.grants.push(Grant {
            id: self.last,
            entry,
            child,
            expires: None,
            caller: Some(thread),
            mover: None,
            remover: None,
        });
        Some(self.last)
    }

    fn allows(&mut self, entry: &Entry, now: Instant) -> bool {
        self.backoffs.retain(|_, until| now < *until);
        let in_dir = self.grants.iter().filter(|grant| grant.entry.0 == entry.0);
        self.backoffs.len() < BACKOFFS_MAX
            && !self.backoffs.contains_key(&entry.0)
            && self.grants.len() < GRANTS_MAX
            && in_dir.count() < GRANTS_PER_DIR_MAX
            && !self.changes.values().flatten().any(|other| other == entry)
    }

    /// The reply has been written. `now` must be read afterwards, since the mount may have been paused.
    pub fn replied(&mut self, id: GrantId, now: Instant) {
        for grant in self.grants.iter_mut().filter(|grant| grant.id == id) {
            grant.expires.get_or_insert(now + LIFE_UNCONFIRMED);
        }
    }

    /// The kernel is about to find a directory under a new name. It moves its entry, on which an earlier caller may still
    /// start a timeout.
    pub fn moved(&mut self, child: Ino, to: &Entry) {
        self.copy_to(to, None, |grant| {
            grant.child == child && grant.caller.is_some() && grant.entry != *to
        });
    }

    fn copy_to(&mut self, to: &Entry, mover: Option<Thread>, wanted: impl Fn(&Grant) -> bool) {
        let copy = |grant: &Grant| Grant {
            entry: to.clone(),
            mover,
            remover: None,
            ..grant.clone()
        };
        let originals = self.grants.iter().filter(|grant| wanted(grant));
        let copies: SortedMap<_, _> = originals.map(|grant| (grant.id, copy(grant))).collect();
        self.grants.extend(copies.into_values());
    }

    /// An rmdir has arrived. [`Self::end_change`] must follow.
    pub fn begin_removal(&mut self, thread: Thread, entry: Entry, now: Instant) {
        self.confirm(thread, now);
        self.changes.insert(thread, alloc::vec![entry]);
    }

    /// A rename has arrived. The kernel's entries keep their timeouts under the new names. [`Self::end_change`] must follow.
    pub fn begin_rename(
        &mut self,
        thread: Thread,
        [from, to]: [Entry; 2],
        exchange: bool,
        now: Instant,
    ) {
        self.confirm(thread, now);
        let mover = Some(thread);
        self.copy_to(&to, mover, |grant| grant.entry == from);
        if exchange {
            self.copy_to(&from, mover, |grant| {
                grant.entry == to && grant.mover != mover
            });
        }
        self.changes.insert(thread, alloc::vec![from, to]);
    }

    /// An rmdir or rename is about to be answered.
    pub fn end_change(&mut self, thread: Thread, succeeded: bool) {
        let entries = self.changes.remove(&thread).unwrap_or_default();
        self.lookups
            .retain(|_, dir| entries.iter().all(|entry| entry.0 != *dir));
        self.grants.retain_mut(|grant| {
            if succeeded && grant.mover.is_none() && entries.contains(&grant.entry) {
                grant.remover = Some(thread);
            }
            let is_copy = grant.mover.take_if(|mover| *mover == thread).is_some();
            if is_copy && succeeded {
                self.history.entry(grant.entry.clone()).or_default().granted = Some(grant.child);
            }
            succeeded || !is_copy
        });
    }

    /// The directory that a call means if it has used this name without a lookup.
    #[must_use]
    pub fn last_granted(&self, entry: &Entry) -> Option<Ino> {
        self.history.get(entry)?.granted
    }

    /// A directory's attributes have been read. If this returns a check, they must not reach the kernel as a GETATTR reply,
    /// or with a timeout, until it [passes](Self::passes).
    pub fn check(&mut self, dir: Ino, version: Option<DirVersion>, now: Instant) -> Option<Check> {
        // Their results may be older than these attributes.
        self.lookups.retain(|_, of| *of != dir);
        let is_verified = |grant: &Grant| {
            let verified = self.history.get(&grant.entry).and_then(|it| it.verified);
            version.is_some_and(|version| verified == Some((version, grant.child)))
        };
        let mut names: Vec<_> = self
            .grants
            .iter()
            .filter(|grant| grant.entry.0 == dir && grant.is_live(now) && !is_verified(grant))
            .map(|grant| (grant.entry.1.clone(), grant.child))
            .collect();
        names.sort_unstable();
        names.dedup();
        (!names.is_empty() && !planted!("cached_name_unchecked")).then_some(Check {
            dir,
            version,
            upto: self.last,
            names,
        })
    }

    /// Takes the result of a lookup that began after the check. Returns false if the kernel may cache another inode.
    pub fn verify(&mut self, check: &mut Check, name: &Name, found: Option<Ino>) -> bool {
        if let Some(history) = self.history.get_mut(&(check.dir, name.clone())) {
            history.verified = check.version.zip(found);
        }
        check
            .names
            .retain(|(other, child)| other != name || Some(*child) != found);
        check.names.iter().all(|(other, _)| other != name)
    }

    /// Whether each of a check's names has been verified or has left the kernel's cache.
    #[must_use]
    pub fn passes(&self, check: &Check, now: Instant) -> bool {
        let mut live = self.grants.iter().filter(|grant| grant.is_live(now));
        !live.any(|grant| check.covers(grant))
    }

    /// The threads whose [confirmation](Self::confirm) would shorten a check.
    #[must_use]
    pub fn awaited_threads(&self, check: &Check) -> Vec<Thread> {
        let grants = self.grants.iter().filter(|grant| check.covers(grant));
        grants
            .flat_map(|grant| [grant.caller, grant.remover])
            .flatten()
            .collect()
    }

    /// A stale name has delayed a walk through this directory.
    pub fn back_off(&mut self, dir: Ino, now: Instant) {
        self.backoffs.insert(dir, now + BACKOFF);
    }

    /// Whether the kernel caches no name.
    #[must_use]
    pub fn is_empty(&self, now: Instant) -> bool {
        !self.grants.iter().any(|grant| grant.is_live(now))
    }
}

impl Grant {
    fn is_live(&self, now: Instant) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}
