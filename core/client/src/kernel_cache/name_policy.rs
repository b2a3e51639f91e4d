//! Which names the kernel caches, and for how long. No choice here affects coherence, only requests and waits.
//!
//! A stale name can delay a walk for as long as its timeout. So timeouts are long only where names rarely change.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;

use super::DirVersion;
use super::names::{Entry, Found};

/// The shortest entry timeout, and the only one on a kernel that cannot make a name expire.
pub const TIMEOUT_MIN: Duration = Duration::from_millis(30);
/// The longest entry timeout.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(1);
/// How long a directory's names stay uncached after one has delayed a walk.
pub const BACKOFF: Duration = Duration::from_secs(10);
/// How long a directory counts as shared after another mount has changed a cached name in it.
pub const SHARED: Duration = Duration::from_secs(600);
/// With this many directories in backoff, no name is cached.
const BACKOFFS_MAX: usize = 4;
/// A name is cached from this many lookups in a row, each within half a timeout of the last one or its expiry. Caching
/// costs a GETATTR, which rarer use would not repay.
const STREAK: u32 = 4;
const STREAKS_MAX: usize = 16_384;
/// One change of a directory causes at most this many lookups at once. More names are made to expire instead.
pub const VERIFIED_MAX: usize = 48;
const NAMES_PER_DIR_MAX: usize = 1024;

/// How a directory has changed lately.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The latest version reported, and since when.
    version: Option<(DirVersion, Instant)>,
    shared_until: Instant,
}

impl Activity {
    pub(super) fn version(&self) -> Option<DirVersion> {
        self.version.map(|(version, _)| version)
    }

    /// Returns whether the directory may have changed since the previous report.
    pub(super) fn report(&mut self, version: Option<DirVersion>, now: Instant) -> bool {
        let has_changed = version.is_none() || version != self.version();
        if has_changed {
            self.version = version.map(|version| (version, now));
        }
        has_changed
    }

    /// Another mount has changed a cached name.
    pub(super) fn share(&mut self, now: Instant) {
        self.shared_until = now + SHARED;
    }

    pub(super) fn is_shared(&self, now: Instant) -> bool {
        now < self.shared_until
    }

    /// How long the directory is expected to stay unchanged.
    fn calm(&self, now: Instant) -> Duration {
        let version = self.version.filter(|_| !self.is_shared(now));
        version.map_or(Duration::ZERO, |(_, since)| now.since(since) / 2)
    }
}

#[derive(Debug, Default)]
struct Streak {
    lookups: u32,
    ends: Instant,
}

/// One mount's choice of entry timeouts.
#[derive(Debug)]
pub struct NamePolicy {
    can_expire: bool,
    is_eager: bool,
    streaks: SortedMap<Entry, Streak>,
    backoffs: SortedMap<Ino, Instant>,
}

impl NamePolicy {
    /// `can_expire`: a notification can end an entry's timeout, and detaches no mount.
    #[must_use]
    pub const fn new(can_expire: bool) -> Self {
        Self {
            can_expire,
            is_eager: false,
            streaks: SortedMap::new(),
            backoffs: SortedMap::new(),
        }
    }

    /// For tests: caches every name from its first lookup, however often its directory changes.
    #[must_use]
    pub fn eager() -> Self {
        Self {
            is_eager: true,
            ..Self::new(true)
        }
    }

    pub(super) const fn can_expire(&self) -> bool {
        self.can_expire
    }

    pub(super) const fn names_per_dir(&self) -> usize {
        match self.can_expire {
            true => NAMES_PER_DIR_MAX,
            false => VERIFIED_MAX,
        }
    }

    fn timeout(&self, activity: &Activity, found: Found, now: Instant) -> Option<Duration> {
        let calm = activity.calm(now);
        let is_allowed = match found {
            // Every walk below it gains.
            Found::Directory(_) => true,
            Found::File(_) => calm >= TIMEOUT_MIN,
            // No GETATTR follows that shows when the timeout starts, so waiting it out would take long.
            Found::Nothing => calm >= TIMEOUT_MIN && self.can_expire,
        };
        (is_allowed || self.is_eager).then(|| match self.can_expire {
            true => calm.clamp(TIMEOUT_MIN, TIMEOUT_MAX),
            false => TIMEOUT_MIN,
        })
    }

    /// Counts a lookup. Returns the timeout if the name is worth caching.
    pub(super) fn look_up(
        &mut self,
        entry: &Entry,
        activity: &Activity,
        found: Found,
        now: Instant,
    ) -> Option<Duration> {
        let timeout = self.timeout(activity, found, now)?;
        if self.streaks.len() >= STREAKS_MAX && !self.streaks.contains_key(entry) {
            return None;
        }
        let streak = self.streaks.entry(entry.clone()).or_default();
        if now > streak.ends {
            streak.lookups = 0;
        }
        streak.lookups = streak.lookups.saturating_add(1);
        streak.ends = streak.ends.max(now + timeout / 2);
        self.backoffs.retain(|_, until| now < *until);
        let is_backing_off =
            self.backoffs.len() >= BACKOFFS_MAX || self.backoffs.contains_key(&entry.0);
        ((streak.lookups >= STREAK || self.is_eager) && !is_backing_off).then_some(timeout)
    }

    pub(super) fn granted(&mut self, entry: &Entry, timeout: Duration, now: Instant) {
        if let Some(streak) = self.streaks.get_mut(entry) {
            streak.ends = now + timeout + timeout / 2;
        }
    }

    pub(super) fn back_off(&mut self, dir: Ino, now: Instant) {
        self.backoffs.insert(dir, now + BACKOFF);
    }

    pub(super) fn sweep(&mut self, now: Instant) {
        self.streaks.retain(|_, streak| now <= streak.ends);
    }
}
