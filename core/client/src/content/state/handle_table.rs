//! The open handles of a mount, indexed so that the work for one file does not grow with the number of others.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Handle;

use super::cache::OpenHandle;

/// A handle's inode never changes.
#[derive(Debug, Default)]
pub(in crate::content) struct HandleTable {
    all: SortedMap<Handle, OpenHandle>,
    by_ino: SortedSet<(Ino, Handle)>,
}

fn handles_of(by_ino: &SortedSet<(Ino, Handle)>, ino: Ino) -> impl Iterator<Item = &Handle> {
    let range = by_ino.range((ino, Handle(0))..=(ino, Handle(u64::MAX)));
    range.map(|(_, handle)| handle)
}

impl HandleTable {
    pub(in crate::content) fn insert(&mut self, handle: Handle, opened: OpenHandle) {
        self.remove(handle);
        self.by_ino.insert((opened.ino, handle));
        self.all.insert(handle, opened);
    }

    pub(in crate::content) fn remove(&mut self, handle: Handle) -> Option<OpenHandle> {
        let opened = self.all.remove(&handle)?;
        self.by_ino.remove(&(opened.ino, handle));
        Some(opened)
    }

    pub(in crate::content) fn get(&self, handle: Handle) -> Option<&OpenHandle> {
        self.all.get(&handle)
    }

    pub(in crate::content) fn get_mut(&mut self, handle: Handle) -> Option<&mut OpenHandle> {
        self.all.get_mut(&handle)
    }

    pub(in crate::content) fn iter(&self) -> impl Iterator<Item = (&Handle, &OpenHandle)> {
        self.all.iter()
    }

    pub(in crate::content) fn values_mut(&mut self) -> impl Iterator<Item = &mut OpenHandle> {
        self.all.values_mut()
    }

    /// The handles of one inode.
    pub(in crate::content) fn of(&self, ino: Ino) -> impl Iterator<Item = &OpenHandle> {
        handles_of(&self.by_ino, ino).map(|handle| &self.all[handle])
    }

    /// Changes the handles of one inode.
    pub(super) fn update(&mut self, ino: Ino, mut change: impl FnMut(Handle, &mut OpenHandle)) {
        for handle in handles_of(&self.by_ino, ino) {
            change(*handle, self.all.get_mut(handle).expect("it is indexed"));
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::vfs::OpenFlags;

    use super::*;

    #[test]
    fn the_work_for_one_file_visits_only_its_handles() {
        for files in [500, 5000] {
            let mut table = HandleTable::default();
            for number in 0..3 * files {
                let opened = OpenHandle {
                    ino: Ino(number % files),
                    flags: OpenFlags::READ_WRITE,
                    directory: false,
                    revoked: false,
                    generation: 0,
                    error: None,
                    error_at_close: None,
                    out_of_space: false,
                };
                table.insert(Handle(number), opened);
            }
            table.remove(Handle(7));
            let mut visits = 0;
            table.update(Ino(7), |_, _| visits += 1);
            assert_eq!((visits, table.of(Ino(7)).count()), (2, 2));
            assert_eq!(table.of(Ino(8)).count(), 3);
        }
    }
}
