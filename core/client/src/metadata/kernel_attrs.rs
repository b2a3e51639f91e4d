//! Tracks the attributes that the kernel may cache briefly (P11).
//!
//! They are invalidated before a recall is acknowledged and before this mount sends a change. Cached names and
//! listings depend on that ([`crate::kernel_cache`]).

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::limits::KEPT_MAX;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::time::Instant;

/// The longest delay between a reply and the start of the kernel's cache timeout.
pub(crate) const LATE: Duration = Duration::from_millis(500);

/// The inodes whose attributes the kernel may cache.
#[derive(Debug, Default)]
pub(super) struct KernelAttrs {
    /// When each was returned.
    told: SortedMap<Ino, Instant>,
    /// Pending invalidations.
    outdated: Vec<Ino>,
}

impl KernelAttrs {
    pub(super) fn tell(&mut self, ino: Ino, now: Instant) -> bool {
        if self.told.len() >= KEPT_MAX {
            self.told.retain(|_, told| now < *told + LATE);
        }
        let room = self.told.len() < KEPT_MAX;
        if room {
            self.told.insert(ino, now);
        }
        room
    }

    pub(super) fn drop(&mut self, ino: Ino) {
        if self.told.remove(&ino).is_some() && !planted!("kept_not_dropped") {
            self.outdated.push(ino);
        }
    }

    pub(super) fn drop_all(&mut self) {
        let told = core::mem::take(&mut self.told);
        self.outdated.extend(told.into_keys());
    }

    pub(super) fn outdated(&mut self) -> Option<Ino> {
        self.outdated.pop()
    }
}
