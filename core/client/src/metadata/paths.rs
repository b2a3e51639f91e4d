//! The last known path of each recently used inode, for messages about unsaved data.
//!
//! Paths come from this mount's own lookups and renames, so they are available while the cluster is not. Only the
//! search for other mounts' changes beside a program's files depends on them (P22).

use alloc::format;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::Name;
use polyfs_schema::place::Ino;

/// Pruning keeps the inodes of this many most recent lookups, and runs after twice as many new inodes.
const RECENT: usize = 16_384;
/// Renames by other mounts can make the recorded parents form a cycle.
const DEPTH_MAX: usize = 256;

#[derive(Debug)]
struct Entry {
    dir: Ino,
    name: Name,
    used: u64,
}

/// The directory entry through which each inode was last reached.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    pub(crate) root: Option<Ino>,
    entries: SortedMap<Ino, Entry>,
    clock: u64,
    len_after_pruning: usize,
}

impl Paths {
    pub(crate) fn record(&mut self, ino: Ino, dir: Ino, name: &Name) {
        self.clock += 1;
        let used = self.clock;
        match self.entries.get_mut(&ino) {
            Some(entry) if entry.dir == dir && entry.name == *name => entry.used = used,
            Some(_) | None => {
                let name = name.clone();
                self.entries.insert(ino, Entry { dir, name, used });
            }
        }
    }

    pub(crate) fn dir_of(&self, ino: Ino) -> Option<Ino> {
        // A handover records whole paths under the root.
        let entry = self.entries.get(&ino).filter(|it| !it.name.contains(&b'/'));
        entry.map(|it| it.dir)
    }

    /// The path relative to the mount point. An unknown leading part is given as `<inode N>`.
    pub(crate) fn of(&self, mut ino: Ino) -> Vec<u8> {
        let mut names = Vec::new();
        while Some(ino) != self.root {
            let Some(entry) = self.entries.get(&ino).filter(|_| names.len() < DEPTH_MAX) else {
                names.push(format!("<inode {}>", ino.0).into_bytes());
                break;
            };
            names.push(entry.name.clone());
            ino = entry.dir;
        }
        names.reverse();
        names.join(&b'/')
    }

    pub(crate) fn needs_pruning(&self) -> bool {
        self.entries.len() > self.len_after_pruning + 2 * RECENT
    }

    /// Keeps the inodes `in_use`, recent ones, and their ancestors.
    pub(crate) fn prune(&mut self, mut in_use: Vec<Ino>) {
        let oldest = self.clock.saturating_sub(RECENT as u64);
        let recent = self.entries.iter().filter(|(_, entry)| entry.used > oldest);
        in_use.extend(recent.map(|(ino, _)| *ino));
        let mut kept = SortedSet::new();
        while let Some(ino) = in_use.pop() {
            if kept.insert(ino) {
                in_use.extend(self.entries.get(&ino).map(|entry| entry.dir));
            }
        }
        self.entries.retain(|ino, _| kept.contains(ino));
        self.len_after_pruning = self.entries.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_in_use_keeps_its_path_through_a_tree_walk() {
        let mut paths = Paths {
            root: Some(Ino(1)),
            ..Paths::default()
        };
        paths.record(Ino(2), Ino(1), &b"dir".to_vec());
        paths.record(Ino(3), Ino(2), &b"file".to_vec());
        for number in 4..40_000 {
            paths.record(Ino(number), Ino(1), &b"other".to_vec());
        }
        assert!(paths.needs_pruning());
        paths.prune(alloc::vec![Ino(3)]);
        assert_eq!(paths.of(Ino(3)), b"dir/file");
        assert_eq!(paths.of(Ino(4)), b"<inode 4>");
        assert_eq!(paths.of(Ino(39_999)), b"other");
    }
}
