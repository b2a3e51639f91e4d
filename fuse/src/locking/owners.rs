//! Who has locked through which open file.
//!
//! Owns what the kernel does not say with a RELEASE: whose locks end with it. Those of F_OFD_SETLK belong to the open file
//! itself, and no FLUSH names their owner (fcntl_locking(2)).
//!
//! The kernel names such an owner, and one of flock(2), by the address of its `struct file`, and close(2) does not wait for the
//! RELEASE. So the next open file may go by the same name, and its SETLK may be handled first. An owner's locks on an inode
//! therefore end with the last open file that has locked under that name: late rather than under somebody who relies on them.

use std::collections::BTreeSet;

use fuser::{FileHandle, INodeNo, LockOwner};
use parking_lot::Mutex;
use polyfs_collections::SortedMap;

/// By inode: open files, and owners that have locked through them and not closed since.
#[derive(Debug, Default)]
pub(crate) struct LockOwners(Mutex<SortedMap<u64, BTreeSet<(u64, u64)>>>);

impl LockOwners {
    /// A lock is about to be asked for.
    pub(crate) fn locks(&self, (ino, file): (INodeNo, FileHandle), owner: LockOwner) {
        let mut all = self.0.lock();
        all.entry(ino.0).or_default().insert((file.0, owner.0));
    }

    /// Each inode, open file and owner.
    pub(crate) fn export(&self) -> Vec<(u64, u64, u64)> {
        let all = self.0.lock();
        all.iter()
            .flat_map(|(&ino, lockers)| {
                lockers.iter().map(move |&(file, owner)| (ino, file, owner))
            })
            .collect()
    }

    /// A descriptor was closed by this owner: its process's locks are gone.
    pub(crate) fn flushed(&self, (ino, file): (INodeNo, FileHandle), owner: LockOwner) {
        if let Some(lockers) = self.0.lock().get_mut(&ino.0) {
            lockers.remove(&(file.0, owner.0));
            // An empty set goes with the RELEASE that follows.
        }
    }

    /// Whether an owner has locked through this open file and not closed it since.
    pub(crate) fn has_locked(&self, (ino, file): (INodeNo, FileHandle)) -> bool {
        let owners = (file.0, 0)..=(file.0, u64::MAX);
        self.0
            .lock()
            .get(&ino.0)
            .is_some_and(|lockers| lockers.range(owners).next().is_some())
    }

    /// An open file is gone, which the kernel may have `named` as an owner. `release` is told whose locks go with it, and
    /// hands that on before anybody can ask for another lock under that name.
    pub(crate) fn released(
        &self,
        (ino, file): (INodeNo, FileHandle),
        named: Option<LockOwner>,
        release: impl FnOnce(Option<LockOwner>),
    ) {
        let mut all = self.0.lock();
        let mut lockers = all.remove(&ino.0).unwrap_or_default();
        let left = lockers.range((file.0, 0)..=(file.0, u64::MAX)).next();
        let owner = left.map(|(_, owner)| LockOwner(*owner)).or(named);
        lockers.retain(|(through, _)| *through != file.0);
        let owner = owner.filter(|owner| lockers.iter().all(|(_, other)| *other != owner.0));
        if !lockers.is_empty() {
            all.insert(ino.0, lockers);
        }
        if owner.is_none() {
            drop(all);
        }
        release(owner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROCESS: LockOwner = LockOwner(1);
    const OPEN: LockOwner = LockOwner(2);

    const fn file(ino: u64, handle: u64) -> (INodeNo, FileHandle) {
        (INodeNo(ino), FileHandle(handle))
    }

    fn freed(
        lockers: &LockOwners,
        file: (INodeNo, FileHandle),
        named: Option<LockOwner>,
    ) -> Option<LockOwner> {
        let mut freed = None;
        lockers.released(file, named, |owner| freed = owner);
        freed
    }

    #[test]
    fn who_has_not_closed_leaves_its_locks_to_the_end_of_the_file() {
        let lockers = LockOwners::default();
        lockers.locks(file(5, 7), PROCESS);
        lockers.locks(file(5, 7), OPEN);
        lockers.locks(file(5, 8), PROCESS);
        lockers.flushed(file(5, 7), PROCESS);
        assert_eq!(freed(&lockers, file(5, 7), None), Some(OPEN));
        assert_eq!(freed(&lockers, file(5, 7), None), None);
        assert_eq!(freed(&lockers, file(5, 8), None), Some(PROCESS));
        assert!(lockers.0.lock().is_empty());
    }

    /// `locks` under `slow`: two mounts held one lock.
    #[test]
    fn a_late_release_frees_no_lock_of_the_next_file_of_that_name() {
        for named in [None, Some(OPEN)] {
            let lockers = LockOwners::default();
            for file in [file(5, 7), file(5, 8), file(6, 9)] {
                lockers.locks(file, OPEN);
            }
            assert_eq!(freed(&lockers, file(5, 7), named), None);
            assert_eq!(freed(&lockers, file(5, 8), named), Some(OPEN));
        }
    }

    #[test]
    fn nobody_locks_until_the_release_is_handed_on() {
        let lockers = LockOwners::default();
        lockers.locks(file(5, 7), OPEN);
        lockers.released(file(5, 7), None, |_| assert!(lockers.0.is_locked()));
    }
}
