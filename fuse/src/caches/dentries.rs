//! Where the kernel believes each directory to be.
//!
//! A directory has one place in the kernel's tree of names. When another mount has moved it, the kernel moves it too as soon as
//! it finds it elsewhere, but not in the middle of rename(2): that fails with ESTALE for as long as the old name is in the way
//! (`d_splice_alias`). So the old name is dropped. Owns what the kernel was told of directories, bounded, and which name is in
//! the way; deliberately tells the kernel nothing itself.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use fuser::INodeNo;
use parking_lot::Mutex;

/// More than this are not remembered: then it starts anew.
const DIRECTORIES_MAX: usize = 1 << 16;

/// A name in a directory.
pub(crate) type Place = (INodeNo, OsString);

#[derive(Debug, Default)]
pub(crate) struct Dentries(Mutex<Tree>);

#[derive(Debug, Default)]
struct Tree {
    places: HashMap<u64, (u64, OsString)>,
    /// The same the other way round.
    directories: HashMap<(u64, OsString), u64>,
    /// What each thread's last LOOKUP has found, if that was a directory.
    last: HashMap<u32, (Place, INodeNo)>,
}

impl Dentries {
    /// The kernel is told that a directory is here. Where it has it still, if that is elsewhere.
    pub(crate) fn found(&self, directory: INodeNo, dir: INodeNo, name: &OsStr) -> Option<Place> {
        let mut tree = self.0.lock();
        let here = (dir.0, name.to_owned());
        if tree.places.get(&directory.0) == Some(&here) {
            return None;
        }
        if tree.places.len() >= DIRECTORIES_MAX {
            *tree = Tree::default();
        }
        let old = tree.put(directory.0, here);
        old.map(|(dir, name)| (INodeNo(dir), name))
    }

    /// rename(2) through this mount: the kernel does the same in its tree.
    pub(crate) fn renamed(&self, from: Place, to: Place, exchange: bool) {
        let mut tree = self.0.lock();
        let (from, to) = ((from.0.0, from.1), (to.0.0, to.1));
        let moved = tree.clear(&from);
        let there = tree.clear(&to);
        if let Some(moved) = moved {
            tree.put(moved, to);
        }
        if let Some(there) = there.filter(|_| exchange) {
            tree.put(there, from);
        }
    }

    /// A thread's LOOKUP has found a directory.
    pub(crate) fn shown(&self, tid: u32, directory: INodeNo, place: Place) {
        let last = &mut self.0.lock().last;
        if last.len() >= DIRECTORIES_MAX {
            last.clear();
        }
        last.insert(tid, (place, directory));
    }

    /// It has found none.
    pub(crate) fn shown_none(&self, tid: u32, (dir, name): Place) {
        let mut tree = self.0.lock();
        tree.last.remove(&tid);
        tree.clear(&(dir.0, name));
    }

    /// The directory that a thread's RMDIR or RENAME is about to give up: what it has just looked up, whatever other threads
    /// have found since, and whatever FORGET came late.
    pub(crate) fn meant(&self, tid: u32, place: &Place) -> Option<INodeNo> {
        self.looked_up(tid, place)
            .or_else(|| self.at(place.0, &place.1))
    }

    /// Takes what a thread's last LOOKUP has found, if that was of this name.
    pub(crate) fn looked_up(&self, tid: u32, place: &Place) -> Option<INodeNo> {
        let (at, directory) = self.0.lock().last.remove(&tid)?;
        (at == *place).then_some(directory)
    }

    /// The directory that the kernel takes to be at a name, as far as it was told.
    pub(crate) fn at(&self, dir: INodeNo, name: &OsStr) -> Option<INodeNo> {
        let tree = self.0.lock();
        let directory = tree.directories.get(&(dir.0, name.to_owned()));
        directory.copied().map(INodeNo)
    }

    /// The kernel is told that no directory is at a name.
    pub(crate) fn none_at(&self, (dir, name): Place) {
        self.0.lock().clear(&(dir.0, name));
    }

    /// Each directory with its parent and name, for the next worker.
    pub(crate) fn export(&self) -> Vec<(u64, u64, Vec<u8>)> {
        let places = self.0.lock().places.clone().into_iter();
        places
            .map(|(directory, (dir, name))| (directory, dir, name.into_vec()))
            .collect()
    }

    pub(crate) fn import(&self, places: &[(u64, u64, Vec<u8>)]) {
        for (directory, dir, name) in places {
            self.found(INodeNo(*directory), INodeNo(*dir), OsStr::from_bytes(name));
        }
    }

    /// FORGET.
    pub(crate) fn forgotten(&self, directory: INodeNo) {
        let mut tree = self.0.lock();
        if let Some(place) = tree.places.remove(&directory.0) {
            tree.directories.remove(&place);
        }
    }
}

impl Tree {
    /// Where it was. What was at its new place is nowhere: the kernel has seen that it is gone from there.
    fn put(&mut self, directory: u64, place: (u64, OsString)) -> Option<(u64, OsString)> {
        self.clear(&place);
        let old = self.places.insert(directory, place.clone());
        self.directories.insert(place, directory);
        old.inspect(|old| {
            self.directories.remove(old);
        })
    }

    fn clear(&mut self, place: &(u64, OsString)) -> Option<u64> {
        let directory = self.directories.remove(place)?;
        self.places.remove(&directory);
        Some(directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: INodeNo = INodeNo(1);

    fn at(name: &str) -> Place {
        (ROOT, name.into())
    }

    /// `mix` under `full`: the rename went ahead, and the kernel took the directory that had moved on for the replaced one.
    #[test]
    fn a_thread_means_the_directory_that_it_was_shown() {
        let (tree, directory) = (Dentries::default(), INodeNo(5));
        tree.found(directory, ROOT, "a".as_ref());
        tree.shown(7, directory, at("a"));
        tree.forgotten(directory);
        assert_eq!(tree.meant(8, &at("a")), None);
        assert_eq!(tree.meant(7, &at("a")), Some(directory));
        tree.shown(7, directory, at("a"));
        tree.shown_none(7, at("a"));
        assert_eq!(tree.meant(7, &at("a")), None);
    }

    #[test]
    fn the_old_name_of_what_others_moved_is_in_the_way() {
        let tree = Dentries::default();
        let found = |directory, name: &str| tree.found(INodeNo(directory), ROOT, name.as_ref());
        assert_eq!((found(5, "a"), found(5, "a")), (None, None));
        assert_eq!(found(5, "b"), Some(at("a")));
        assert_eq!(found(5, "b"), None, "said once");
        // Another one is there by now: dropping that name would drop what is mounted below it.
        assert_eq!(found(6, "b"), None);
        assert_eq!(found(5, "c"), None);
        tree.forgotten(INodeNo(5));
        assert_eq!(found(5, "d"), None);
    }

    #[test]
    fn what_this_mount_moves_the_kernel_moves_itself() {
        let tree = Dentries::default();
        let found = |directory, name: &str| tree.found(INodeNo(directory), ROOT, name.as_ref());
        found(5, "a");
        found(6, "b");
        tree.renamed(at("a"), at("b"), true);
        assert_eq!((found(5, "b"), found(6, "a")), (None, None));
        tree.renamed(at("a"), at("b"), false);
        assert_eq!(found(6, "c"), Some(at("b")));
        assert_eq!(found(5, "a"), None, "it was replaced");
    }

    #[test]
    fn the_kernel_takes_a_directory_to_be_where_it_was_last_told() {
        let tree = Dentries::default();
        let found = |directory, name: &str| tree.found(INodeNo(directory), ROOT, name.as_ref());
        let at = |name: &str| tree.at(ROOT, name.as_ref());
        found(5, "a");
        assert_eq!((at("a"), at("b")), (Some(INodeNo(5)), None));
        found(6, "a");
        assert_eq!(at("a"), Some(INodeNo(6)));
        tree.none_at(self::at("a"));
        assert_eq!(at("a"), None);
    }

    #[test]
    fn it_is_bounded() {
        let tree = Dentries::default();
        for number in 0..=DIRECTORIES_MAX as u64 {
            let name = number.to_string();
            assert_eq!(tree.found(INodeNo(number), ROOT, name.as_ref()), None);
        }
        let tree = tree.0.lock();
        assert!(
            tree.places.len() <= DIRECTORIES_MAX && tree.directories.len() == tree.places.len()
        );
    }
}
