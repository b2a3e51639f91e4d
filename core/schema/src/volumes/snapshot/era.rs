//! Which snapshots a region must assume to exist.

use super::{Era, RegionEra};
use crate::planted;

impl RegionEra {
    /// The newest snapshot that may exist and that the region's changes must not affect.
    #[must_use]
    pub fn newest_snapshot(&self) -> Option<Era> {
        if self.era > self.list.until || planted!("old_saved_without_snapshot") {
            return self.era.0.checked_sub(1).map(Era);
        }
        self.newest_before(self.era)
    }

    /// The newest snapshot before `end` that may exist.
    #[must_use]
    pub fn newest_before(&self, end: Era) -> Option<Era> {
        if end > self.list.until {
            return Some(Era(end.0 - 1));
        }
        self.list.kept.range(..end).next_back().copied()
    }

    /// Whether a snapshot in `from..to` may exist.
    #[must_use]
    pub fn is_read_between(&self, from: Era, to: Era) -> bool {
        self.newest_before(to) >= Some(from)
    }

    /// Whether this snapshot is known not to exist.
    #[must_use]
    pub fn is_removed(&self, snapshot: Era) -> bool {
        snapshot < self.list.until && !self.list.kept.contains(&snapshot)
    }
}
