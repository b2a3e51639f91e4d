//! Where flock(2) and fcntl(2) locks lie in a file's one lock table.
//!
//! The last lockable byte is reserved for flock, which makes the two kinds independent, as on a local disk.

use polyfs_schema::vfs::{LockKind, LockRange};

/// The last byte that Linux can lock (`OFFSET_MAX`); as the end of a range it means the end of the file.
pub const LAST_BYTE: u64 = i64::MAX.unsigned_abs();

/// The range that stands for a flock.
#[must_use]
pub const fn flock(kind: LockKind, pid: u32) -> LockRange {
    LockRange {
        start: LAST_BYTE,
        end: LAST_BYTE,
        kind,
        pid,
    }
}

/// The range that stands for an fcntl lock. A lock on the reserved byte moves to the byte before it.
#[must_use]
pub fn fcntl(lock: LockRange) -> LockRange {
    let (start, end) = (fcntl_offset(lock.start), fcntl_offset(lock.end));
    LockRange { start, end, ..lock }
}

/// The range that F_UNLCK clears. Its end is not moved: a worker of release 0.4.0 may have locked the reserved byte.
#[must_use]
pub fn fcntl_unlock(start: u64, end: u64) -> (u64, u64) {
    (fcntl_offset(start), end)
}

/// A stored range as F_GETLK reports it.
#[must_use]
pub fn reported(mut held: LockRange) -> LockRange {
    if held.end == fcntl_offset(LAST_BYTE) {
        held.end = LAST_BYTE;
    }
    held
}

fn fcntl_offset(offset: u64) -> u64 {
    offset.min(LAST_BYTE - 1)
}

#[cfg(test)]
mod tests {
    use polyfs_schema::locks::Locks;

    use super::*;

    const WHOLE: LockRange = LockRange {
        start: 0,
        end: LAST_BYTE,
        kind: LockKind::Exclusive,
        pid: 1,
    };

    fn conflict(held: LockRange, wanted: LockRange) -> bool {
        let mut locks = Locks::default();
        locks.set(1, held).unwrap();
        locks.set(2, wanted).is_err()
    }

    #[test]
    fn only_locks_of_one_kind_conflict() {
        let flock = flock(LockKind::Exclusive, 1);
        assert!(conflict(flock, flock));
        for start in [0, 7, LAST_BYTE] {
            let range = fcntl(LockRange { start, ..WHOLE });
            assert!(conflict(fcntl(WHOLE), range) && !conflict(flock, range));
        }
        assert_eq!(reported(fcntl(WHOLE)), WHOLE);
    }

    #[test]
    fn an_inherited_lock_on_the_reserved_byte_is_unlocked_whole() {
        let mut locks = Locks::default();
        locks.set(1, WHOLE).unwrap();
        let (start, end) = fcntl_unlock(0, LAST_BYTE);
        locks.unlock(1, start, end);
        assert!(locks.is_empty());
    }
}
