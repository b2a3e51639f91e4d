//! The crash rule: what happens to the handles of a worker that has died.
//!
//! A handle that can write fails with EIO, because its program may rely on locks or writes that were lost, on any file. So
//! does each handle of an inode that had locks or unsaved writes. Other file handles are reopened, which keeps
//! programs running whose code is on the mount. Directory handles keep working.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;

use parking_lot::Mutex;
use polyfs_client::{QueueUpdate, Unconfirmed};
use polyfs_driver::CrashJournal;
use polyfs_schema::ids::SessionId;
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::Era;
use polyfs_schema::vfs::{Call, Handle, Outcome, Reply};

use super::journal::{Journal, OpenFile};

/// The bits of a handle above these count the crashes before it was opened.
const GENERATION_SHIFT: u32 = 44;

/// What to do with a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Pass,
    /// Reply EIO.
    Fail,
    /// Reply EIO to a page that was changed through a mapping, and report the loss by fsync.
    Lose(Ino),
    /// Make the call for its side effects, then reply EIO.
    PassAndFail,
    /// Open the inode for reading, call [`OpenFiles::reopened`], and ask again.
    Reopen(Ino, Handle),
}

/// What a crash has affected.
#[derive(Debug)]
pub(crate) struct Damage {
    /// Inodes that lost writes.
    pub(crate) lost: Vec<Ino>,
    /// Inodes that may have lost locks.
    pub(crate) locked: BTreeSet<Ino>,
    /// All open files, and whether each is writable. No lease covers their cached pages any more.
    pub(crate) open: Vec<(Ino, Handle, bool)>,
    /// Handles that can be reopened.
    pub(crate) readers: Vec<(Ino, Handle)>,
    /// Open directories that use the kernel's cached listing.
    pub(crate) listings: Vec<(Ino, Handle)>,
}

/// Keeps the journal up to date, and checks each call against it.
#[derive(Debug)]
pub(crate) struct OpenFiles {
    /// Lower handles belong to workers that have crashed.
    pub(crate) first_handle: Handle,
    /// The client calls in under its own lock, so never call the client under this one.
    journal: Mutex<Journal>,
}

impl CrashJournal for OpenFiles {
    fn set_unsaved(&self, ino: Ino, is_unsaved: bool) {
        self.journal.lock().set_unsaved(ino, is_unsaved);
    }

    fn update_queue(&self, update: QueueUpdate) {
        self.journal.lock().update_queue(&update);
    }

    fn set_unconfirmed(&self, all: &[Unconfirmed]) {
        self.journal.lock().set_unconfirmed(all);
    }
}

impl OpenFiles {
    pub(crate) fn load(journal: &File, generation: u32) -> io::Result<Self> {
        let first = u64::from(generation).checked_mul(1 << GENERATION_SHIFT);
        Ok(Self {
            first_handle: Handle(
                first.ok_or_else(|| {
                    io::Error::other("too many workers have crashed; mount again")
                })?,
            ),
            journal: Mutex::new(Journal::load(journal)?),
        })
    }

    /// Applies a crash to the journal. It can be repeated if this worker dies halfway.
    pub(crate) fn recover(&self) -> Damage {
        let mut journal = self.journal.lock();
        let (files, lost) = (journal.files(), journal.unsaved());
        let locked: BTreeSet<Ino> = files
            .iter()
            .filter(|(_, file)| file.locked)
            .map(|(_, file)| file.ino)
            .collect();
        let mut readers = Vec::new();
        for &(handle, mut file) in &files {
            file.damaged |= locked.contains(&file.ino) || lost.binary_search(&file.ino).is_ok();
            file.reopened = None;
            if !file.damaged && !file.writable {
                readers.push((file.ino, handle));
            }
            journal.put_file(handle, file);
        }
        let open = files
            .iter()
            .map(|(handle, file)| (file.ino, *handle, file.writable))
            .collect();
        Damage {
            lost,
            locked,
            open,
            readers,
            listings: journal.listings(),
        }
    }

    /// For the entries that no crash rule concerns.
    pub(crate) fn with_journal<T>(&self, work: impl FnOnce(&mut Journal) -> T) -> T {
        work(&mut self.journal.lock())
    }

    pub(crate) fn has_unreported_loss(&self) -> bool {
        self.journal.lock().has_unreported_loss()
    }

    pub(crate) fn set_unreported_loss(&self, is_unreported: bool) {
        self.journal.lock().set_unreported_loss(is_unreported);
    }

    /// Call before the kernel learns that this handle may use its cached listing.
    pub(crate) fn add_listing(&self, dir: Ino, handle: Handle) {
        self.journal.lock().add_listing(dir, handle);
    }

    /// The snapshot of an inode in `.snapshots` that the kernel knows.
    pub(crate) fn snapshot_of(&self, ino: Ino) -> Option<Era> {
        Some(self.journal.lock().lookups(ino)?.0)
    }

    /// Call before the kernel receives such an inode. Returns false if another snapshot is using its number.
    pub(crate) fn add_lookup(&self, ino: Ino, era: Era) -> bool {
        let mut journal = self.journal.lock();
        let (known, count) = journal.lookups(ino).unwrap_or((era, 0));
        if known == era {
            journal.set_lookups(ino, era, count + 1);
        }
        known == era
    }

    /// FORGET.
    pub(crate) fn forget_lookups(&self, ino: Ino, forgotten: u64) {
        let mut journal = self.journal.lock();
        if let Some((era, count)) = journal.lookups(ino) {
            journal.set_lookups(ino, era, count.saturating_sub(forgotten));
        }
    }

    pub(crate) fn set_session(&self, session: SessionId) {
        self.journal.lock().set_session(session);
    }

    /// The inode that a call opens, and whether for writing.
    pub(crate) const fn opening(call: &Call) -> Option<(Ino, bool)> {
        match call {
            Call::Open { ino, flags } => Some((*ino, flags.write)),
            _ => None,
        }
    }

    /// Call before the kernel receives the outcome.
    pub(crate) fn completed(&self, opening: Option<(Ino, bool)>, outcome: &Outcome) {
        match (outcome, opening) {
            (Ok(Reply::Opened(handle)), Some((ino, writable))) => {
                self.opened(*handle, ino, writable)
            }
            (Ok(Reply::Created(attr, handle)), _) => self.opened(*handle, attr.ino, true),
            _ => {}
        }
    }

    fn opened(&self, handle: Handle, ino: Ino, writable: bool) {
        let file = OpenFile {
            ino,
            writable,
            locked: false,
            damaged: false,
            reopened: None,
        };
        self.journal.lock().put_file(handle, file);
    }

    /// Returns false if `new` is not needed, because a concurrent call was first.
    pub(crate) fn reopened(&self, old: Handle, new: Handle) -> bool {
        let mut journal = self.journal.lock();
        let file = journal.file(old).filter(|file| file.reopened.is_none());
        if let Some(file) = file {
            journal.put_file(
                old,
                OpenFile {
                    reopened: Some(new),
                    ..file
                },
            );
        }
        file.is_some()
    }

    /// Whether a lock request may use this handle. An unlock that fails tells a program that its lock was lost.
    pub(crate) fn admit_lock(&self, handle: Handle) -> bool {
        if handle < self.first_handle {
            return false;
        }
        let mut journal = self.journal.lock();
        if let Some(file) = journal.file(handle) {
            journal.put_file(
                handle,
                OpenFile {
                    locked: true,
                    ..file
                },
            );
        }
        true
    }

    /// Decides on a call, and replaces its handle if that was reopened.
    pub(crate) fn admit(&self, call: &mut Call) -> Verdict {
        let is_mapped = matches!(call, Call::Write { mapped: true, .. });
        match call {
            Call::Release { handle, .. } => {
                let file = self.journal.lock().remove_file(*handle);
                *handle = file.and_then(|file| file.reopened).unwrap_or(*handle);
                Verdict::Pass
            }
            Call::ReleaseDir { handle } => {
                self.journal.lock().remove_listing(*handle);
                Verdict::Pass
            }
            // It still frees the locks that the process has taken through newer descriptors.
            Call::Flush { handle, .. } => match self.inherited(*handle) {
                Some(file) if file.damaged => Verdict::PassAndFail,
                _ => Verdict::Pass,
            },
            Call::Revalidate { handle, .. }
            | Call::Read { handle, .. }
            | Call::Write { handle, .. }
            | Call::Allocate { handle, .. }
            | Call::Seek { handle, .. }
            | Call::SetAttr {
                handle: Some(handle),
                ..
            }
            | Call::Sync {
                handle: Some(handle),
                ..
            } => match self.inherited(*handle) {
                None => Verdict::Pass,
                Some(file) if is_mapped => Verdict::Lose(file.ino),
                Some(file) if file.damaged || file.writable => Verdict::Fail,
                Some(OpenFile {
                    reopened: Some(new),
                    ..
                }) => {
                    *handle = new;
                    Verdict::Pass
                }
                Some(file) => Verdict::Reopen(file.ino, *handle),
            },
            _ => Verdict::Pass,
        }
    }

    /// Whether a crashed worker opened the handle.
    pub(crate) fn is_inherited(&self, handle: Handle) -> bool {
        self.inherited(handle).is_some()
    }

    fn inherited(&self, handle: Handle) -> Option<OpenFile> {
        (handle < self.first_handle).then(|| self.journal.lock().file(handle))?
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::vfs::LockOwner;

    use super::super::journal;
    use super::*;

    const INO: Ino = Ino(5);
    const READER: Handle = Handle(1);
    const WRITER: Handle = Handle(2);

    fn sync(handle: Handle) -> Call {
        Call::Sync {
            ino: INO,
            handle: Some(handle),
            data_only: false,
        }
    }

    fn restart(memory: &File, generation: u32) -> (OpenFiles, Damage) {
        let files = OpenFiles::load(memory, generation).unwrap();
        let damage = files.recover();
        (files, damage)
    }

    fn first_worker() -> (File, OpenFiles) {
        let memory = journal::create().unwrap();
        let files = OpenFiles::load(&memory, 0).unwrap();
        files.opened(READER, INO, false);
        files.opened(WRITER, INO, true);
        (memory, files)
    }

    #[test]
    fn a_snapshot_inode_is_known_across_crashes_until_every_lookup_is_forgotten() {
        let (memory, files) = first_worker();
        let added = [4, 4, 9, 4].map(|era| files.add_lookup(INO, Era(era)));
        assert_eq!(added, [true, true, false, true]);
        restart(&memory, 1).0.forget_lookups(INO, 2);
        let (files, _) = restart(&memory, 2);
        assert_eq!(files.snapshot_of(INO), Some(Era(4)));
        files.forget_lookups(INO, 1);
        assert_eq!(restart(&memory, 3).0.snapshot_of(INO), None);
    }

    #[test]
    fn a_cached_listing_is_tracked_across_crashes_until_it_is_closed() {
        let (memory, files) = first_worker();
        let (dir, handle) = (Ino(9), Handle(3));
        files.add_listing(dir, handle);
        assert_eq!(restart(&memory, 1).1.listings, [(dir, handle)]);
        let (files, damage) = restart(&memory, 2);
        assert_eq!(damage.listings, [(dir, handle)]);
        assert_eq!(files.admit(&mut Call::ReleaseDir { handle }), Verdict::Pass);
        assert_eq!(restart(&memory, 3).1.listings, []);
    }

    #[test]
    fn readers_of_a_saved_file_are_reopened_after_each_crash_and_writers_fail() {
        let (memory, files) = first_worker();
        files.set_unsaved(INO, true);
        files.set_unsaved(INO, false);
        for generation in 1..=2 {
            let (files, damage) = restart(&memory, generation);
            assert!(damage.lost.is_empty() && damage.open.contains(&(INO, READER, false)));
            assert_eq!(damage.readers, [(INO, READER)]);
            assert_eq!(files.admit(&mut sync(WRITER)), Verdict::Fail);
            assert_eq!(
                files.admit(&mut sync(Handle(3))),
                Verdict::Pass,
                "a directory"
            );
            let (mut call, new) = (sync(READER), files.first_handle);
            assert_eq!(files.admit(&mut call), Verdict::Reopen(INO, READER));
            assert!(files.reopened(READER, new) && !files.reopened(READER, Handle(u64::MAX)));
            let upgraded = OpenFiles::load(&memory, generation).unwrap();
            assert_eq!(upgraded.admit(&mut call), Verdict::Pass);
            assert_eq!(call, sync(new));
        }
    }

    #[test]
    fn a_loss_is_remembered_until_reported_and_its_handles_fail_for_good() {
        let (memory, files) = first_worker();
        files.set_unsaved(INO, true);
        restart(&memory, 1);
        let (files, damage) = restart(&memory, 2);
        assert_eq!(damage.lost, [INO]);
        files.set_unsaved(INO, false);
        let (files, damage) = restart(&memory, 3);
        assert!(damage.lost.is_empty());
        assert_eq!(files.admit(&mut sync(READER)), Verdict::Fail);
    }

    #[test]
    fn a_lost_lock_fails_every_handle_of_its_inode() {
        let (memory, files) = first_worker();
        assert!(files.admit_lock(WRITER));
        let (files, _) = restart(&memory, 1);
        assert!(!files.admit_lock(WRITER));
        assert_eq!(files.admit(&mut sync(READER)), Verdict::Fail);
        let mut close = Call::Flush {
            ino: INO,
            handle: READER,
            owner: LockOwner(1),
        };
        assert_eq!(files.admit(&mut close), Verdict::PassAndFail);
    }
}
