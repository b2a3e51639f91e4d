//! Notices an inode that another mount has moved between the two LOOKUPs of a rename(2).
//!
//! The kernel looks up the source and then the target. If both lead to one inode, it returns 0 and sends no RENAME. So a
//! rename that has lost a race for the same target would succeed too. After ESTALE the kernel repeats both lookups.

use std::collections::BTreeMap;

use fuser::INodeNo;
use parking_lot::Mutex;

use crate::caches::dentries::Place;

/// At least this many callers are remembered, and at most twice as many.
const CALLERS_MAX: usize = 1024;

/// Whose lookups follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Thread(u32),
    /// Threads outside the mount's PID namespace all have ID 0, so their lookups are matched by the result.
    Inode(INodeNo),
}

impl Key {
    const fn of(tid: u32, inode: INodeNo) -> Self {
        match tid {
            0 => Self::Inode(inode),
            _ => Self::Thread(tid),
        }
    }
}

#[derive(Debug)]
struct Lookup {
    inode: INodeNo,
    place: Place,
    /// Where the caller has found the inode since, and got ESTALE.
    refused: Option<Place>,
}

/// A caller has found the inode of its previous lookup under another name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SecondName {
    /// The name of the previous lookup.
    pub(crate) first: Place,
    /// The caller has just got ESTALE for the second name.
    is_repeated: bool,
}

impl SecondName {
    /// Whether the lookup must fail, given that the first name is gone and what procfs shows of the caller.
    ///
    /// The kernel ignores the ESTALE of a lookup that revalidates a cached name, and sends another. A rename therefore needs
    /// two. Any other call may have only two attempts, so a caller that is not known to be renaming gets at most one.
    pub(crate) fn is_refused(&self, is_rename_target: Option<bool>) -> bool {
        is_rename_target.unwrap_or(!self.is_repeated)
    }
}

/// Each caller's last lookup, in two generations.
#[derive(Debug, Default)]
pub(crate) struct RecentLookups(Mutex<[BTreeMap<Key, Lookup>; 2]>);

impl RecentLookups {
    /// Whether a lookup that has found `inode` at `place` may be the second of a rename.
    pub(crate) fn second_name(
        &self,
        tid: u32,
        inode: INodeNo,
        place: &Place,
    ) -> Option<SecondName> {
        let (generations, key) = (self.0.lock(), Key::of(tid, inode));
        let last = generations.iter().find_map(|it| it.get(&key))?;
        (last.inode == inode && last.place != *place).then(|| SecondName {
            first: last.place.clone(),
            is_repeated: last.refused.as_ref() == Some(place),
        })
    }

    /// The kernel is told that `inode` is at `place`.
    pub(crate) fn found(&self, tid: u32, inode: INodeNo, place: Place) {
        let [new, old] = &mut *self.0.lock();
        if new.len() >= CALLERS_MAX {
            *old = std::mem::take(new);
        }
        let lookup = Lookup {
            inode,
            place,
            refused: None,
        };
        new.insert(Key::of(tid, inode), lookup);
    }

    /// A lookup of `inode` at `place` gets ESTALE. A second one in a row ends the caller's attempt.
    pub(crate) fn refused(&self, tid: u32, inode: INodeNo, place: &Place) {
        let (mut generations, key) = (self.0.lock(), Key::of(tid, inode));
        let last = generations.iter_mut().find_map(|it| it.get_mut(&key));
        if last.is_some_and(|it| it.refused.replace(place.clone()).as_ref() == Some(place)) {
            generations.iter_mut().for_each(|it| _ = it.remove(&key));
        }
    }

    /// A thread's lookup has found nothing.
    pub(crate) fn missed(&self, tid: u32) {
        for generation in &mut *self.0.lock() {
            generation.remove(&Key::Thread(tid));
        }
    }

    /// This mount has renamed `from`. The kernel did so under the locks that any rename of it holds between its lookups.
    pub(crate) fn renamed(&self, from: &Place) {
        for generation in &mut *self.0.lock() {
            generation.retain(|_, it| it.place != *from);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: INodeNo = INodeNo(5);

    fn at(name: &str) -> Place {
        (INodeNo(1), name.into())
    }

    /// How many lookups of the second name fail in a row.
    fn refusals(tid: u32, is_rename_target: Option<bool>) -> usize {
        let recent = RecentLookups::default();
        recent.found(tid, FILE, at("a"));
        let attempts = (0..5).take_while(|_| {
            let second = recent.second_name(tid, FILE, &at("b"));
            second.is_some_and(|it| it.is_refused(is_rename_target))
        });
        attempts
            .map(|_| recent.refused(tid, FILE, &at("b")))
            .count()
    }

    #[test]
    fn only_a_known_rename_gets_estale_twice() {
        assert_eq!(refusals(7, Some(true)), 2);
        assert_eq!(refusals(7, Some(false)), 0);
        assert_eq!((refusals(7, None), refusals(0, None)), (1, 1));
    }

    #[test]
    fn only_consecutive_lookups_of_a_thread_can_be_a_rename() {
        let recent = RecentLookups::default();
        let first = |tid, name| Some(recent.second_name(tid, FILE, &at(name))?.first);
        recent.found(7, FILE, at("a"));
        assert_eq!(first(7, "b"), Some(at("a")));
        assert_eq!((first(7, "a"), first(8, "b")), (None, None));
        recent.found(7, INodeNo(6), at("c"));
        assert_eq!(first(7, "b"), None);
        recent.found(7, FILE, at("a"));
        recent.missed(7);
        assert_eq!(first(7, "b"), None);
    }

    #[test]
    fn invisible_callers_do_not_hide_each_others_renames() {
        let recent = RecentLookups::default();
        recent.found(0, FILE, at("a"));
        recent.found(0, INodeNo(6), at("c"));
        recent.missed(0);
        assert!(recent.second_name(0, FILE, &at("b")).is_some());
        recent.renamed(&at("a"));
        assert_eq!(recent.second_name(0, FILE, &at("b")), None);
    }

    #[test]
    fn it_is_bounded_and_keeps_the_latest() {
        let (recent, window) = (RecentLookups::default(), 1024);
        for tid in 1..5 * window {
            recent.found(tid, FILE, at("a"));
            let earlier = tid.saturating_sub(window).max(1);
            assert!(recent.second_name(earlier, FILE, &at("b")).is_some());
            assert!(recent.0.lock().iter().all(|it| it.len() <= CALLERS_MAX));
        }
    }
}
