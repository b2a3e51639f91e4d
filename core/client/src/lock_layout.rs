//! Where flock(2) and fcntl(2) locks lie in a file's one lock table.
//!
//! From [`Level::RESILIENCE`] on, the last lockable byte is reserved for flock, which makes the two kinds independent. Below
//! that level a flock covers the whole file, that byte included. Locks of one kind therefore exclude each other whichever
//! layout each mount uses, and nothing is converted when the level is raised.

use polyfs_schema::level::Level;
use polyfs_schema::vfs::{LockKind, LockRange};

/// The last byte that Linux can lock (`OFFSET_MAX`); as the end of a range it means the end of the file.
pub const LAST_BYTE: u64 = i64::MAX.unsigned_abs();

/// How a mount maps the two kinds of lock to ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockLayout {
    /// A flock conflicts with fcntl locks.
    Combined,
    /// flock and fcntl locks are independent, as on a local disk.
    Independent,
}

impl LockLayout {
    /// The layout for a cluster that is known to be at least at `level`.
    #[must_use]
    pub fn at(level: Level) -> Self {
        if level >= Level::RESILIENCE {
            Self::Independent
        } else {
            Self::Combined
        }
    }

    /// The range that stands for a flock.
    #[must_use]
    pub fn flock(self, kind: LockKind, pid: u32) -> LockRange {
        let (start, end) = match self {
            Self::Combined => (0, LAST_BYTE),
            Self::Independent => (LAST_BYTE, LAST_BYTE),
        };
        LockRange {
            start,
            end,
            kind,
            pid,
        }
    }

    /// The range that stands for an fcntl lock. A lock on the reserved byte moves to the byte before it.
    #[must_use]
    pub fn fcntl(self, lock: LockRange) -> LockRange {
        let (start, end) = (self.fcntl_offset(lock.start), self.fcntl_offset(lock.end));
        LockRange { start, end, ..lock }
    }

    /// The range that F_UNLCK clears. Its end is not moved: the lock may date from before the level was raised.
    #[must_use]
    pub fn fcntl_unlock(self, start: u64, end: u64) -> (u64, u64) {
        (self.fcntl_offset(start), end)
    }

    /// A stored range as F_GETLK reports it.
    #[must_use]
    pub fn reported(self, mut held: LockRange) -> LockRange {
        if held.end == self.fcntl_offset(LAST_BYTE) {
            held.end = LAST_BYTE;
        }
        held
    }

    fn fcntl_offset(self, offset: u64) -> u64 {
        match self {
            Self::Combined => offset,
            Self::Independent => offset.min(LAST_BYTE - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LockLayout::{Combined, Independent};
    use super::*;
    use polyfs_schema::locks::Locks;

    const WHOLE: LockRange = LockRange {
        start: 0,
        end: LAST_BYTE,
        kind: LockKind::Exclusive,
        pid: 1,
    };

    fn flock(layout: LockLayout) -> LockRange {
        layout.flock(LockKind::Exclusive, 1)
    }

    fn conflict(held: LockRange, wanted: LockRange) -> bool {
        let mut locks = Locks::default();
        locks.set(1, held).unwrap();
        locks.set(2, wanted).is_err()
    }

    #[test]
    fn locks_of_one_kind_conflict_across_layouts() {
        for one in [Combined, Independent] {
            for other in [Combined, Independent] {
                assert!(conflict(flock(one), flock(other)), "two exclusive flocks");
                assert!(conflict(one.fcntl(WHOLE), other.fcntl(WHOLE)));
            }
        }
    }

    #[test]
    fn the_kinds_are_independent_from_level_3() {
        for (level, conflicts) in [(Level::SPLITS, true), (Level::RESILIENCE, false)] {
            let layout = LockLayout::at(level);
            for start in [0, 7, LAST_BYTE] {
                let range = layout.fcntl(LockRange { start, ..WHOLE });
                assert_eq!(conflict(flock(layout), range), conflicts);
            }
            assert_eq!(layout.reported(layout.fcntl(WHOLE)), WHOLE);
        }
    }

    #[test]
    fn a_lock_from_before_the_raise_is_unlocked_whole() {
        let mut locks = Locks::default();
        locks.set(1, Combined.fcntl(WHOLE)).unwrap();
        let (start, end) = Independent.fcntl_unlock(0, LAST_BYTE);
        locks.unlock(1, start, end);
        assert!(locks.is_empty());
    }
}
