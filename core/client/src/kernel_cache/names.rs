//! Tracks the names that the kernel may cache: those of directories, those of other files, and absent ones.
//!
//! A recall cannot wait for the invalidation of a name, which takes the parent's lock. Instead, the mount withholds the
//! parent's attributes, which stops every path walk through it, until each cached name in it has been verified or has expired.
//! Where the kernel allows it, the mount makes a name expire early.
//!
//! The kernel starts a timeout when the calling thread wakes up, not when the reply is written. That thread's next request
//! proves that it has.

use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Outcome, RenameMode, Reply};

use super::DirVersion;
use super::former_names::{FormerName, FormerNames};
use super::name_policy::{Activity, NamePolicy, TIMEOUT_MAX};
use crate::metadata::kernel_attrs::{ATTR_KEPT_MAX, LATE};

/// Four ticks of the slowest kernel clock, which rounds up and can lag.
pub(super) const TICKS: Duration = Duration::from_millis(40);
/// How long after its reply the kernel may cache any name or attribute.
pub const LIFE_MAX: Duration = LATE.saturating_add(TIMEOUT_MAX).saturating_add(TICKS);
const _: () = assert!(ATTR_KEPT_MAX.as_nanos() <= TIMEOUT_MAX.as_nanos());

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Beyond this many directories, those without a cached name are forgotten.
const DIRS_MAX: usize = 4096;

/// A name in a directory.
pub type Entry = (Ino, Name);

/// A calling thread. It has one request at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Thread(pub u32);

/// What a name leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Found {
    /// The name is absent.
    Nothing,
    /// A directory.
    Directory(Ino),
    /// Any other inode.
    File(Ino),
}

impl Found {
    /// The result of a lookup, unless it has failed.
    #[must_use]
    pub fn of(outcome: &Outcome) -> Option<Self> {
        match outcome {
            Ok(Reply::Attr(attr)) if attr.kind == FileKind::Directory => {
                Some(Self::Directory(attr.ino))
            }
            Ok(Reply::Attr(attr)) => Some(Self::File(attr.ino)),
            Err(FsError::NotFound) => Some(Self::Nothing),
            _ => None,
        }
    }

    /// The inode, if there is one.
    #[must_use]
    pub const fn ino(self) -> Option<Ino> {
        match self {
            Self::Nothing => None,
            Self::Directory(ino) | Self::File(ino) => Some(ino),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GrantId(u64);

/// A reply that carries an entry timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Granted {
    /// The timeout.
    pub timeout: Duration,
    id: GrantId,
    thread: Thread,
}

#[derive(Clone, Debug)]
struct Grant {
    id: GrantId,
    /// A copy under another name has the reply of its original.
    reply: Granted,
    found: Found,
    /// When the kernel starts the timeout at the latest; `None` until the reply has been written.
    starts: Option<Instant>,
    /// The caller has started the timeout.
    is_confirmed: bool,
    /// The version of the directory that is known to have this entry.
    verified: Option<DirVersion>,
    /// The thread whose running rename would move the kernel's entry here.
    mover: Option<Thread>,
    /// The thread that removes or replaces the kernel's entry when it wakes up.
    remover: Option<Thread>,
}

impl Grant {
    fn is_live(&self, now: Instant) -> bool {
        (self.starts).is_none_or(|starts| now < starts + self.reply.timeout + TICKS)
    }

    /// Whether the kernel cannot start the timeout after a notification that is sent now. The notification takes the
    /// directory's lock, which the lookup of an absent name holds, but not one that revalidates an entry.
    fn is_expirable(&self, now: Instant) -> bool {
        (self.starts).is_some_and(|starts| starts <= now || self.found == Found::Nothing)
    }
}

#[derive(Debug, Default)]
struct Dir {
    activity: Activity,
    grants: SortedMap<Name, Vec<Grant>>,
}

impl Dir {
    fn retain(&mut self, keep: impl Fn(&Grant) -> bool) {
        self.grants.retain(|_, grants| {
            grants.retain(&keep);
            !grants.is_empty()
        });
    }
}

/// The cached names that hold back one report of a directory's attributes, or one replay.
#[derive(Clone, Debug)]
pub struct Check {
    dir: Ino,
    version: Option<DirVersion>,
    /// Later grants are newer than the attributes.
    upto: GrantId,
    names: SortedSet<(Name, Found)>,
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
        let mut names: Vec<_> = self.names.iter().map(|(name, _)| name.clone()).collect();
        names.dedup();
        names
    }
}

/// Names that the kernel is told to expire, by a notification that is sent after this was made.
#[derive(Debug)]
pub struct Expiry {
    dir: Ino,
    grants: Vec<(Name, GrantId)>,
}

impl Expiry {
    /// The directory.
    #[must_use]
    pub const fn dir(&self) -> Ino {
        self.dir
    }

    /// The names.
    #[must_use]
    pub fn names(&self) -> Vec<Name> {
        let mut names: Vec<_> = self.grants.iter().map(|(name, _)| name.clone()).collect();
        names.dedup();
        names
    }
}

/// One mount's cached names.
#[derive(Debug)]
pub struct KernelNames {
    policy: NamePolicy,
    former: FormerNames,
    dirs: SortedMap<Ino, Dir>,
    last: GrantId,
    /// The directories of running lookups that no other version and no change has overtaken.
    lookups: SortedMap<Thread, Ino>,
    /// The entries of running changes and replays.
    changes: SortedMap<Thread, Vec<Entry>>,
    /// The entries with grants that wait for a thread to wake up.
    pending: SortedMap<Thread, Vec<Entry>>,
    next_sweep: Instant,
}

impl KernelNames {
    /// No name is cached yet.
    #[must_use]
    pub fn new(policy: NamePolicy) -> Self {
        Self {
            policy,
            former: FormerNames::default(),
            dirs: SortedMap::new(),
            last: GrantId(0),
            lookups: SortedMap::new(),
            changes: SortedMap::new(),
            pending: SortedMap::new(),
            next_sweep: Instant(0),
        }
    }

    fn grants(&self, dir: Ino, name: &[u8]) -> &[Grant] {
        let grants = self.dirs.get(&dir).and_then(|it| it.grants.get(name));
        grants.map_or(&[], Vec::as_slice)
    }

    /// Changes an entry's grants, and removes those for which `keep` returns false.
    fn update(&mut self, dir: Ino, name: &[u8], keep: impl FnMut(&mut Grant) -> bool) {
        if let Some(dir) = self.dirs.get_mut(&dir)
            && let Some(grants) = dir.grants.get_mut(name)
        {
            grants.retain_mut(keep);
            if grants.is_empty() {
                dir.grants.remove(name);
            }
        }
    }

    fn add(&mut self, entry: &Entry, grant: Grant) {
        if !grant.is_confirmed {
            let pending = self.pending.entry(grant.reply.thread).or_default();
            pending.push(entry.clone());
        }
        let dir = self.dirs.entry(entry.0).or_default();
        dir.grants.entry(entry.1.clone()).or_default().push(grant);
    }

    fn sweep(&mut self, now: Instant) {
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now + SWEEP_INTERVAL;
        let is_full = self.dirs.len() > DIRS_MAX;
        self.dirs.retain(|_, dir| {
            dir.retain(|grant| grant.is_live(now));
            !is_full || !dir.grants.is_empty() || dir.activity.is_shared(now)
        });
        let dirs = &self.dirs;
        let is_granted =
            |(dir, name): &Entry| dirs.get(dir).is_some_and(|it| it.grants.contains_key(name));
        self.pending
            .retain(|_, entries| entries.iter().any(is_granted));
        self.policy.sweep(now);
        self.former.sweep(now);
    }

    /// A thread has processed all earlier replies: it has sent another request, or exited.
    pub fn confirm(&mut self, thread: Thread, now: Instant) {
        for (dir, name) in self.pending.remove(&thread).unwrap_or_default() {
            self.update(dir, &name, |grant| {
                let is_live = grant.is_live(now);
                if grant.reply.thread == thread && !grant.is_confirmed {
                    (grant.starts, grant.is_confirmed) = (Some(now), true);
                }
                is_live && grant.remover != Some(thread)
            });
        }
    }

    /// A lookup has arrived. [`Self::end_lookup`] must follow.
    pub fn begin_lookup(&mut self, thread: Thread, dir: Ino, now: Instant) {
        self.confirm(thread, now);
        self.lookups.insert(thread, dir);
    }

    /// Decides whether a lookup's reply carries an entry timeout; if so, [`Self::replied`] must follow. `found` is `None` if
    /// the reply cannot carry one.
    pub fn end_lookup(
        &mut self,
        thread: Thread,
        found: Option<(&[u8], Found)>,
        now: Instant,
    ) -> Option<Granted> {
        let (dir, (name, found)) = self.lookups.remove(&thread).zip(found)?;
        self.sweep(now);
        let (entry, of) = ((dir, name.to_vec()), self.dirs.entry(dir).or_default());
        let timeout = self.policy.look_up(&entry, &of.activity, found, now)?;
        if of.grants.len() >= self.policy.names_per_dir() {
            of.retain(|grant| grant.is_live(now));
        }
        let has_room = of.grants.len() < self.policy.names_per_dir();
        // The lookup began after this version was read, and no other has been reported since.
        let verified = of.activity.version();
        if !has_room || self.is_changing(&entry) || !self.former.allows(&entry, found, now) {
            return None;
        }
        self.policy.granted(&entry, timeout, now);
        self.former.granted(&entry, found, now);
        self.last.0 += 1;
        let id = self.last;
        let reply = Granted {
            timeout,
            id,
            thread,
        };
        let grant = Grant {
            id,
            reply,
            found,
            starts: None,
            is_confirmed: false,
            verified,
            mover: None,
            remover: None,
        };
        self.update(dir, name, |grant| grant.is_live(now));
        self.add(&entry, grant);
        Some(reply)
    }

    fn is_changing(&self, entry: &Entry) -> bool {
        self.changes.values().flatten().any(|other| other == entry)
    }

    /// The reply has been written. `now` must be read afterwards, since the mount may have been paused.
    pub fn replied(&mut self, reply: Granted, now: Instant) {
        for (dir, name) in self.pending.get(&reply.thread).cloned().unwrap_or_default() {
            self.update(dir, &name, |grant| {
                if grant.reply == reply {
                    grant.starts.get_or_insert(now + LATE);
                }
                true
            });
        }
    }

    /// The kernel is about to find a directory under a new name. It moves its entry, on which an earlier caller may still
    /// start a timeout.
    pub fn moved(&mut self, child: Ino, to: &Entry) {
        let elsewhere = self.pending.values().flatten().filter(|it| *it != to);
        let grants = elsewhere.flat_map(|(dir, name)| self.grants(*dir, name));
        let is_it = |grant: &&Grant| grant.found == Found::Directory(child) && !grant.is_confirmed;
        let originals = grants.filter(is_it).map(|it| (it.reply.id, it.clone()));
        let originals: SortedMap<_, _> = originals.collect();
        self.copy(originals.into_values().collect(), to, None);
    }

    fn copy(&mut self, originals: Vec<Grant>, to: &Entry, mover: Option<Thread>) {
        for original in originals {
            self.last.0 += 1;
            let copy = Grant {
                id: self.last,
                verified: None,
                mover,
                remover: None,
                ..original
            };
            self.add(to, copy);
        }
    }

    /// A call has arrived that may add, remove or move names. [`Self::end_change`] must follow. The kernel's entries keep
    /// their timeouts through a rename.
    pub fn begin_change(&mut self, thread: Thread, call: &Call, now: Instant) {
        self.confirm(thread, now);
        let entries = changed_entries(call);
        if let (Call::Rename { mode, .. }, [from, to]) = (call, &entries[..]) {
            let [forth, back] = [from, to].map(|(dir, name)| {
                let grants = self.grants(*dir, name).iter();
                let moving = grants.filter(|it| it.is_live(now) && it.found != Found::Nothing);
                moving.cloned().collect()
            });
            self.copy(forth, to, Some(thread));
            if *mode == RenameMode::Exchange {
                self.copy(back, from, Some(thread));
            }
        }
        self.changes.insert(thread, entries);
    }

    /// A change is about to be answered, or a replay has ended.
    pub fn end_change(&mut self, thread: Thread, succeeded: bool, now: Instant) {
        let entries = self.changes.remove(&thread).unwrap_or_default();
        self.lookups
            .retain(|_, dir| entries.iter().all(|entry| entry.0 != *dir));
        let mut arrived = Vec::new();
        for entry in &entries {
            let mut is_awaited = false;
            self.update(entry.0, &entry.1, |grant| {
                let is_copy = grant.mover.take_if(|mover| *mover == thread).is_some();
                if succeeded && is_copy {
                    arrived.push((entry, grant.found));
                } else if succeeded && grant.mover.is_none() {
                    (grant.remover, is_awaited) = (Some(thread), true);
                }
                succeeded || !is_copy
            });
            if is_awaited {
                self.pending.entry(thread).or_default().push(entry.clone());
            }
            if succeeded {
                self.former.removed(entry);
            }
        }
        for (entry, found) in arrived {
            self.former.granted(entry, found, now);
        }
    }

    /// A thread is about to repeat other mounts' changes of these names, for which the kernel must look them up. It must
    /// wait until the checks [pass](Self::passes), and they must not be verified. [`Self::end_change`] must follow.
    pub fn begin_replay(&mut self, thread: Thread, entries: &[Entry], now: Instant) -> Vec<Check> {
        self.changes.insert(thread, entries.to_vec());
        let check = |(dir, name): &Entry| {
            let live = self.grants(*dir, name).iter().filter(|it| it.is_live(now));
            let names: SortedSet<_> = live.map(|it| (name.clone(), it.found)).collect();
            (!names.is_empty()).then_some(Check {
                dir: *dir,
                version: None,
                upto: self.last,
                names,
            })
        };
        let checks: Vec<_> = entries.iter().filter_map(check).collect();
        for check in &checks {
            self.dirs.entry(check.dir).or_default().activity.share(now);
        }
        checks
    }

    /// The inode that a call means if it has used this name without a lookup.
    #[must_use]
    pub fn last_granted(&self, entry: &Entry) -> Option<Ino> {
        self.former.at(entry)
    }

    /// Whether the kernel has lately been allowed to cache a name of this inode.
    #[must_use]
    pub fn is_in_use(&self, child: Ino, now: Instant) -> bool {
        self.former
            .granted_at(child)
            .is_some_and(|at| now < at + LIFE_MAX)
    }

    /// Another name under which a thread's running call may have found this inode, without a lookup.
    #[must_use]
    pub fn former_name(&self, thread: Thread, child: Ino, entry: &Entry) -> Option<FormerName> {
        self.former.other(thread, child, entry)
    }

    /// The thread has found that the [former name](Self::former_name) is gone, so its later calls cannot use it.
    pub fn note_move(&mut self, thread: Thread, child: Ino, to: &Entry, now: Instant) {
        self.former.note_move(thread, child, to, now);
    }

    /// A directory's attributes have been read. If this returns a check, they must not reach the kernel as a GETATTR reply,
    /// or with a timeout, until it [passes](Self::passes).
    pub fn check(&mut self, dir: Ino, version: Option<DirVersion>, now: Instant) -> Option<Check> {
        self.sweep(now);
        let of = self.dirs.entry(dir).or_default();
        if of.activity.report(version, now) {
            // Their results may be older than these attributes.
            self.lookups.retain(|_, of| *of != dir);
        }
        let mut names = SortedSet::new();
        for (name, grants) in &of.grants {
            let unverified = grants.iter().filter(|it| is_in_doubt(it, version, now));
            names.extend(unverified.map(|grant| (name.clone(), grant.found)));
        }
        (!names.is_empty() && !planted!("cached_name_unchecked")).then_some(Check {
            dir,
            version,
            upto: self.last,
            names,
        })
    }

    /// Takes the result of a lookup that began after the check. Returns false if the kernel may cache another one.
    pub fn verify(
        &mut self,
        check: &mut Check,
        name: &Name,
        found: Option<Found>,
        now: Instant,
    ) -> bool {
        let entry = (check.dir, name.clone());
        let (mut is_current, mut is_foreign) = (true, false);
        self.update(check.dir, name, |grant| {
            if grant.id <= check.upto && Some(grant.found) == found {
                grant.verified = check.version;
            } else if grant.id <= check.upto && grant.is_live(now) {
                is_current = false;
                is_foreign |= grant.remover.is_none();
            }
            true
        });
        if let Some(found) = found {
            if is_foreign && !self.is_changing(&entry) {
                self.dirs.entry(check.dir).or_default().activity.share(now);
            }
            self.former.verified(&entry, found);
            check.names.remove(&(entry.1, found));
        }
        is_current
    }

    /// The grants that a check still waits for.
    fn awaited<'a>(
        &'a self,
        check: &'a Check,
        now: Instant,
    ) -> impl Iterator<Item = (&'a Name, &'a Grant)> {
        check.names.iter().flat_map(move |(name, found)| {
            let is_it = move |it: &&Grant| {
                it.id <= check.upto && it.found == *found && is_in_doubt(it, check.version, now)
            };
            let grants = self.grants(check.dir, name).iter().filter(is_it);
            grants.map(move |grant| (name, grant))
        })
    }

    /// Whether each of a check's names has been verified or has left the kernel's cache.
    #[must_use]
    pub fn passes(&self, check: &Check, now: Instant) -> bool {
        self.awaited(check, now).next().is_none()
    }

    /// The names of a check that can be made to expire now. [`Self::expired`] follows once the kernel has done that.
    #[must_use]
    pub fn expiry(&self, check: &Check, now: Instant) -> Option<Expiry> {
        let grants = (self.awaited(check, now)).filter(|(_, grant)| grant.is_expirable(now));
        let grants: Vec<_> = grants.map(|(name, it)| (name.clone(), it.id)).collect();
        (self.policy.can_expire() && !grants.is_empty()).then_some(Expiry {
            dir: check.dir,
            grants,
        })
    }

    /// The kernel has expired these names, or did not have them.
    pub fn expired(&mut self, expiry: &Expiry) {
        for (name, id) in &expiry.grants {
            self.update(expiry.dir, name, |grant| grant.id != *id);
        }
    }

    /// The threads whose [confirmation](Self::confirm) would shorten a check, each with whether its reply is known to be written.
    #[must_use]
    pub fn awaited_threads(&self, check: &Check, now: Instant) -> Vec<(Thread, bool)> {
        let threads = self.awaited(check, now).flat_map(|(_, grant)| {
            let caller = (grant.reply.thread, grant.starts.is_some());
            let remover = grant.remover.map(|thread| (thread, false));
            [(!grant.is_confirmed).then_some(caller), remover]
        });
        threads.flatten().collect()
    }

    /// A stale name has delayed a walk through this directory.
    pub fn back_off(&mut self, dir: Ino, now: Instant) {
        self.policy.back_off(dir, now);
    }

    /// Whether the kernel caches no name.
    #[must_use]
    pub fn is_empty(&self, now: Instant) -> bool {
        let mut grants = self.dirs.values().flat_map(|dir| dir.grants.values());
        !grants.any(|grants| grants.iter().any(|grant| grant.is_live(now)))
    }
}

/// Whether the kernel may cache an entry that this version of its directory lacks.
fn is_in_doubt(grant: &Grant, version: Option<DirVersion>, now: Instant) -> bool {
    grant.is_live(now) && (version.is_none() || grant.verified != version)
}

/// The names that a call adds, removes or moves: for a rename, the source and then the target.
#[must_use]
pub fn changed_entries(call: &Call) -> Vec<Entry> {
    match call {
        Call::Make { dir, name, .. }
        | Call::Create { dir, name, .. }
        | Call::Unlink { dir, name }
        | Call::RemoveDir { dir, name, .. }
        | Call::Link {
            to_dir: dir,
            to_name: name,
            ..
        } => vec![(*dir, name.clone())],
        Call::Rename {
            dir,
            name,
            to_dir,
            to_name,
            ..
        } => vec![(*dir, name.clone()), (*to_dir, to_name.clone())],
        _ => Vec::new(),
    }
}
