//! What the replaying thread's current system call may get as replies, and the dummy inodes in them.
//!
//! The kernel looks up each name of a call before it sends the change. The change succeeds only if each of those
//! lookups got its scripted reply. Nothing in a reply is cached, so any other thread's lookup replaces it with the truth.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use fuser::{FileAttr, FileHandle, INodeNo};
use parking_lot::Mutex;
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::place::PLACES;

use crate::protocol::convert::file_type;

/// The handle of each repeated open.
pub(crate) const HANDLE: FileHandle = FileHandle(0xfffe << 48);

/// A dummy has one of these cells and the number 0, which only a volume's root has, in cell 0.
const FILE_CELL: u64 = 0xfe << 32;
const DIRECTORY_CELL: u64 = 0xff << 32;
const BUCKET_SHIFT: u32 = 40;
const BUCKETS: u64 = PLACES as u64 >> 8;

/// The kind of a dummy inode; `None` for a real one.
pub(crate) const fn dummy_kind(number: INodeNo) -> Option<FileKind> {
    match number.0 & !((BUCKETS - 1) << BUCKET_SHIFT) {
        FILE_CELL => Some(FileKind::Regular),
        DIRECTORY_CELL => Some(FileKind::Directory),
        _ => None,
    }
}

/// The attributes of a dummy or a deleted inode, which this process owns.
pub(crate) fn empty_attr(number: INodeNo, kind: FileKind) -> FileAttr {
    FileAttr {
        ino: number,
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: file_type(kind),
        perm: 0o700,
        nlink: 1,
        uid: nix::unistd::geteuid().as_raw(),
        gid: nix::unistd::getegid().as_raw(),
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

/// The reply to a scripted LOOKUP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Nothing,
    Dummy(INodeNo),
    /// The name's inode if the kernel has that, and otherwise a dummy with its size and links. The kernel's cache thus
    /// gains no real inode.
    StandIn,
    /// A directory that the kernel still holds under this, its former name.
    Moved(INodeNo),
    /// A real inode in a dummy directory, where its events reach only its own watchers. With `is_unlinked`, it has lost its last name.
    Alias {
        number: INodeNo,
        kind: FileKind,
        is_unlinked: bool,
    },
}

/// A name that the current call looks up.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) dir: INodeNo,
    pub(crate) name: Name,
    pub(crate) found: Found,
}

#[derive(Debug, Default)]
struct State {
    /// Each with whether its latest LOOKUP got the scripted reply.
    lookups: Vec<(Lookup, bool)>,
    is_refused: bool,
    last_getattr: Option<INodeNo>,
}

#[derive(Debug, Default)]
pub(crate) struct Script {
    state: Mutex<State>,
    dummies: AtomicU64,
}

impl Script {
    /// A dummy that the kernel does not cache.
    pub(crate) fn dummy(&self, kind: FileKind) -> INodeNo {
        let bucket = self.dummies.fetch_add(1, Ordering::Relaxed) % BUCKETS;
        let is_directory = kind == FileKind::Directory;
        INodeNo(
            bucket << BUCKET_SHIFT
                | if is_directory {
                    DIRECTORY_CELL
                } else {
                    FILE_CELL
                },
        )
    }

    /// Makes a system call under this script. Also returns whether a lookup had to get the true reply.
    pub(super) fn run<T>(&self, lookups: Vec<Lookup>, call: impl FnOnce() -> T) -> (T, bool) {
        *self.state.lock() = State {
            lookups: lookups.into_iter().map(|it| (it, false)).collect(),
            ..State::default()
        };
        let result = call();
        (result, std::mem::take(&mut *self.state.lock()).is_refused)
    }

    /// Whether `call` makes the kernel ask this worker for the attributes of the inode.
    pub(super) fn receives_getattr(&self, number: INodeNo, call: impl FnOnce()) -> bool {
        self.state.lock().last_getattr = None;
        call();
        self.state.lock().last_getattr == Some(number)
    }

    pub(crate) fn note_getattr(&self, number: INodeNo) {
        self.state.lock().last_getattr = Some(number);
    }

    pub(crate) fn find(&self, dir: INodeNo, name: &[u8]) -> Option<Lookup> {
        let state = self.state.lock();
        let found = state
            .lookups
            .iter()
            .find(|(it, _)| it.dir == dir && it.name == name);
        found.map(|(lookup, _)| lookup.clone())
    }

    /// The new name of the current rename.
    pub(crate) fn destination(&self) -> Option<Lookup> {
        Some(self.state.lock().lookups.get(1)?.0.clone())
    }

    /// Records whether a LOOKUP is about to get its scripted reply.
    pub(crate) fn note_reply(&self, lookup: &Lookup, is_scripted: bool) {
        let state = &mut *self.state.lock();
        state.is_refused |= !is_scripted;
        let is_same =
            |(it, _): &&mut (Lookup, bool)| it.dir == lookup.dir && it.name == lookup.name;
        if let Some((_, is_answered)) = state.lookups.iter_mut().find(is_same) {
            *is_answered = is_scripted;
        }
    }

    /// What the kernel has found for each name of a change, if it got all scripted replies.
    pub(crate) fn permits(&self, names: &[(INodeNo, &[u8])]) -> Option<Vec<Found>> {
        let state = self.state.lock();
        let found = |(dir, name): &(INodeNo, &[u8])| {
            let mut answered = state.lookups.iter().filter(|(_, is_answered)| *is_answered);
            let (lookup, _) = answered.find(|(it, _)| it.dir == *dir && it.name == *name)?;
            Some(lookup.found)
        };
        names.iter().map(found).collect()
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::place::{Bucket, Ino, Place};

    use super::*;

    #[test]
    fn no_real_inode_is_a_dummy() {
        let script = Script::default();
        for kind in [FileKind::Regular, FileKind::Directory, FileKind::Regular] {
            assert_eq!(dummy_kind(script.dummy(kind)), Some(kind));
        }
        for (cell, number) in [(0, 0), (0xfe, 1), (0xff, u32::MAX)] {
            let real = Ino::new(Place::new(Bucket(9), cell), number);
            assert_eq!(dummy_kind(INodeNo(real.0)), None);
        }
        assert_eq!(dummy_kind(INodeNo(1 << 63 | FILE_CELL)), None);
    }

    #[test]
    fn a_change_needs_the_scripted_reply_to_each_of_its_lookups() {
        let (script, dir) = (Script::default(), INodeNo(1));
        let [from, to] = ["a", "b"].map(|name| Lookup {
            dir,
            name: name.into(),
            found: Found::Nothing,
        });
        let names = [(dir, &b"a"[..]), (dir, &b"b"[..])];
        let ((), is_refused) = script.run(vec![from.clone(), to.clone()], || {
            script.note_reply(&from, true);
            assert_eq!(script.permits(&names), None);
            script.note_reply(&to, true);
            assert!(script.permits(&names).is_some());
            script.note_reply(&from, false);
            assert_eq!(script.permits(&names), None);
        });
        assert!(is_refused && script.permits(&names[1..]).is_none());
    }
}
