//! The system calls that make the kernel raise each event. They run on an isolated thread, which must not log.
//!
//! A change is repeated only on descriptors that are proven to be this mount's. Anywhere else it would be real.

use std::cell::RefCell;
use std::ffi::{CString, OsStr};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use fuser::INodeNo;
use polyfs_change_feed::notices::Touch;
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::limits::NAME_BYTES_MAX;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Statx, StatxFlags, Timespec, Timestamps};
use rustix::io::Errno;

use super::script::{Found, Lookup, Script};
use crate::notify::refresh::OwnMount;

const PATH: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A name in a directory.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) dir: INodeNo,
    /// From the mount's root to `dir`.
    pub(super) path: Vec<Name>,
    pub(super) name: Name,
}

/// One event, or two for a move.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Create(Entry, FileKind),
    Delete(Entry, FileKind),
    /// A missing entry is outside what the kernel can watch.
    Move(Option<Entry>, Option<Entry>, FileKind),
    /// Moves a directory that the kernel holds, with the mounts and working directories in it.
    MoveDirectory(Entry, Entry, INodeNo),
    /// Without an entry, it is for the mount's root.
    Touch(Option<Entry>, Touch),
    /// For the watchers of a file whose directories the kernel does not hold.
    TouchSelf(INodeNo, FileKind, Touch),
    /// For those of an inode that has lost a name.
    UnlinkSelf(INodeNo, FileKind),
    /// For those of a file that was renamed.
    MoveSelf(INodeNo, FileKind),
}

/// Why a step raised no event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The mount or the cluster is unavailable.
    Unavailable,
    /// A directory is not at its path.
    Moved,
    /// The kernel holds the name with its current inode, or does not permit the call.
    Refused,
    ReadOnly,
}

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::NOMEM | Errno::IO | Errno::INTR | Errno::CONNABORTED | Errno::NOTCONN => {
                Self::Unavailable
            }
            Errno::ROFS => Self::ReadOnly,
            _ => Self::Refused,
        }
    }
}

type Outcome = Result<(), Failure>;

/// The mount's root, for the duration of some steps.
pub(super) struct Replay<'a> {
    script: &'a Script,
    root: OwnedFd,
    /// `root` is not a private copy, so an unmount fails with EBUSY.
    pub(super) keeps_busy: bool,
    device: (u32, u32),
    /// The directory of the previous step, which saves a walk to it.
    last_dir: RefCell<Option<(INodeNo, OwnedFd)>>,
}

/// A name in an open directory of this mount.
struct Opened {
    fd: OwnedFd,
    dir: INodeNo,
    name: Name,
}

impl Opened {
    fn name(&self) -> &OsStr {
        OsStr::from_bytes(&self.name)
    }

    fn finds(&self, found: Found) -> Lookup {
        let (dir, name) = (self.dir, self.name.clone());
        Lookup { dir, name, found }
    }
}

fn cached_stat(fd: &OwnedFd) -> Result<Statx, Errno> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    fs::statx(fd, "", flags, StatxFlags::BASIC_STATS)
}

/// A private copy of the mount has no submounts, and does not keep the original from being unmounted.
#[expect(unsafe_code, reason = "open_tree(2) has no safe wrapper here")]
fn clone_mount(path: &Path) -> Option<OwnedFd> {
    const OPEN_TREE_CLONE: libc::c_int = 1;
    let (path, flags) = (
        CString::new(path.as_os_str().as_bytes()).ok()?,
        OPEN_TREE_CLONE | libc::O_CLOEXEC,
    );
    // SAFETY: the kernel only reads the string, which outlives the call.
    let fd = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) };
    let fd = RawFd::try_from(fd).ok().filter(|fd| *fd >= 0)?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Some(unsafe { OwnedFd::from_raw_fd(fd) })
}

impl<'a> Replay<'a> {
    /// The device rules out a filesystem that is stacked on this one. The request rules out a later mount with the same
    /// device, and the descriptor then keeps that from being reused.
    pub(super) fn open(script: &'a Script, mount: &OwnMount) -> Result<Self, Failure> {
        let copy = clone_mount(&mount.path);
        let keeps_busy = copy.is_none();
        let root = copy.or_else(|| fs::open(&mount.path, PATH, Mode::empty()).ok());
        let root = root.ok_or(Failure::Unavailable)?;
        let stat = cached_stat(&root).map_err(|_| Failure::Unavailable)?;
        let device = (stat.stx_dev_major, stat.stx_dev_minor);
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        let stat_again = || _ = fs::statx(&root, "", flags, StatxFlags::BASIC_STATS);
        let is_own = mount.device == Some(format!("{}:{}", device.0, device.1))
            && script.receives_getattr(INodeNo::ROOT, stat_again);
        is_own
            .then_some(Self {
                script,
                root,
                keeps_busy,
                device,
                last_dir: RefCell::default(),
            })
            .ok_or(Failure::Unavailable)
    }

    /// Raises a step's events or, where the kernel holds a name, an event for that name's inode.
    pub(super) fn raise(&self, step: &Step) -> Outcome {
        let or_touch = |outcome, entry: Option<&Entry>| match (outcome, entry) {
            (Err(Failure::Refused), Some(entry)) => self.touch_or_parent(entry),
            (outcome, _) => outcome,
        };
        match step {
            Step::Create(entry, kind) => or_touch(self.create(entry, *kind), Some(entry)),
            Step::Delete(entry, kind) => or_touch(self.delete(entry, *kind), Some(entry)),
            Step::Move(from, to, kind) => {
                let (from, to) = (from.as_ref(), to.as_ref());
                match self.move_dummy(from, to, *kind) {
                    Err(Failure::Refused) if from.is_some() && to.is_some() => {
                        or_touch(self.move_dummy(from, None, *kind), from)?;
                        or_touch(self.move_dummy(None, to, *kind), to)
                    }
                    outcome => or_touch(outcome, from.or(to)),
                }
            }
            Step::MoveDirectory(from, to, number) => {
                match self.rename(&self.reach(from)?, &self.reach(to)?, Found::Moved(*number)) {
                    // A real lookup makes the kernel move the directory, which frees the old name.
                    Err(Failure::Refused) => {
                        match self.touch_or_parent(to) {
                            // A later record removes the new name.
                            Ok(()) | Err(Failure::Moved) => {}
                            failed => return failed,
                        }
                        or_touch(
                            self.move_dummy(Some(from), None, FileKind::Directory),
                            Some(from),
                        )
                    }
                    outcome => outcome,
                }
            }
            Step::Touch(entry, how) => self.touch(entry.as_ref(), *how),
            Step::TouchSelf(number, kind, how) => self.touch_self(*number, *kind, *how),
            Step::UnlinkSelf(number, kind) => {
                match self.unlink(&self.hidden("a")?, *kind, alias(*number, *kind, true)) {
                    // It has another name.
                    Err(Failure::Refused) if *kind != FileKind::Directory => {
                        self.touch_self(*number, *kind, Touch::Attributes)
                    }
                    outcome => outcome,
                }
            }
            Step::MoveSelf(number, kind) => {
                let from = self.hidden("a")?;
                let to = Opened {
                    fd: from.fd.try_clone().map_err(|_| Failure::Unavailable)?,
                    dir: from.dir,
                    name: "b".into(),
                };
                self.rename(&from, &to, alias(*number, *kind, false))
            }
        }
    }

    /// Opens a name with a real lookup, unless that leads to another filesystem.
    fn open_at(&self, dir: &OwnedFd, name: &[u8]) -> Result<(OwnedFd, Statx), Errno> {
        let fd = fs::openat(dir, OsStr::from_bytes(name), PATH, Mode::empty())?;
        let stat = cached_stat(&fd)?;
        match (stat.stx_dev_major, stat.stx_dev_minor) == self.device {
            true => Ok((fd, stat)),
            false => Err(Errno::XDEV),
        }
    }

    fn reach(&self, entry: &Entry) -> Result<Opened, Failure> {
        let fd = match self.last_dir.take() {
            Some((dir, fd)) if dir == entry.dir => fd,
            _ => self.walk(entry)?,
        };
        let (dir, name) = (entry.dir, entry.name.clone());
        self.last_dir
            .replace(fd.try_clone().ok().map(|it| (dir, it)));
        Ok(Opened { fd, dir, name })
    }

    fn walk(&self, entry: &Entry) -> Result<OwnedFd, Failure> {
        let mut fd = self.root.try_clone().map_err(|_| Failure::Unavailable)?;
        let mut dir = INodeNo::ROOT;
        for name in &entry.path {
            (fd, dir) = match self.open_at(&fd, name) {
                Ok((fd, stat)) => (fd, INodeNo(stat.stx_ino)),
                Err(Errno::NOENT | Errno::NOTDIR | Errno::STALE) => return Err(Failure::Moved),
                Err(errno) => return Err(errno.into()),
            };
        }
        (dir == entry.dir).then_some(fd).ok_or(Failure::Moved)
    }

    /// A name in a new dummy directory, whose own name is too long for any real one.
    fn hidden(&self, name: &str) -> Result<Opened, Failure> {
        let dir = self.script.dummy(FileKind::Directory);
        let lookup = Lookup {
            dir: INodeNo::ROOT,
            name: vec![b'.'; NAME_BYTES_MAX + 1],
            found: Found::Dummy(dir),
        };
        let long = lookup.name.clone();
        let (fd, _) = self.call(vec![lookup], || self.open_at(&self.root, &long))?;
        Ok(Opened {
            fd,
            dir,
            name: name.into(),
        })
    }

    fn call<T>(
        &self,
        lookups: Vec<Lookup>,
        call: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Failure> {
        match self.script.run(lookups, call) {
            (Ok(value), false) => Ok(value),
            (Err(errno), false) => Err(errno.into()),
            (_, true) => Err(Failure::Refused),
        }
    }

    fn create(&self, entry: &Entry, kind: FileKind) -> Outcome {
        let at = self.reach(entry)?;
        self.call(vec![at.finds(Found::Nothing)], || match kind {
            FileKind::Directory => fs::mkdirat(&at.fd, at.name(), Mode::RWXU),
            _ => fs::mknodat(&at.fd, at.name(), FileType::RegularFile, Mode::RWXU, 0),
        })
    }

    fn delete(&self, entry: &Entry, kind: FileKind) -> Outcome {
        self.unlink(
            &self.reach(entry)?,
            kind,
            Found::Dummy(self.script.dummy(kind)),
        )
    }

    fn unlink(&self, at: &Opened, kind: FileKind, found: Found) -> Outcome {
        let flags = match kind {
            FileKind::Directory => AtFlags::REMOVEDIR,
            _ => AtFlags::empty(),
        };
        self.call(vec![at.finds(found)], || {
            fs::unlinkat(&at.fd, at.name(), flags)
        })
    }

    fn move_dummy(&self, from: Option<&Entry>, to: Option<&Entry>, kind: FileKind) -> Outcome {
        let open =
            |entry: Option<&Entry>| entry.map_or_else(|| self.hidden("a"), |it| self.reach(it));
        self.rename(
            &open(from)?,
            &open(to)?,
            Found::Dummy(self.script.dummy(kind)),
        )
    }

    fn rename(&self, from: &Opened, to: &Opened, found: Found) -> Outcome {
        let lookups = vec![from.finds(found), to.finds(Found::Nothing)];
        self.call(lookups, || {
            fs::renameat(&from.fd, from.name(), &to.fd, to.name())
        })
    }

    /// If the name is a mount point, only its directory can have an event.
    fn touch_or_parent(&self, entry: &Entry) -> Outcome {
        match self.touch(Some(entry), Touch::Modified) {
            Err(Failure::Refused) => set_times(&self.reach(entry)?.fd, true),
            outcome => outcome,
        }
    }

    fn touch(&self, entry: Option<&Entry>, how: Touch) -> Outcome {
        let Some(entry) = entry else {
            return set_times(&self.root, true);
        };
        let at = self.reach(entry)?;
        let lookups = vec![at.finds(Found::StandIn)];
        match self
            .script
            .run(lookups, || self.open_at(&at.fd, &at.name))
            .0
        {
            // A later record removes the name.
            Err(Errno::NOENT) => Err(Failure::Moved),
            opened => touch_opened(&opened?, how),
        }
    }

    fn touch_self(&self, number: INodeNo, kind: FileKind, how: Touch) -> Outcome {
        let at = self.hidden("a")?;
        let lookups = vec![at.finds(alias(number, kind, false))];
        touch_opened(&self.call(lookups, || self.open_at(&at.fd, &at.name))?, how)
    }
}

fn touch_opened((fd, stat): &(OwnedFd, Statx), how: Touch) -> Outcome {
    let is_file = FileType::from_raw_mode(stat.stx_mode.into()) == FileType::RegularFile;
    match how {
        // A further name for a file is not written.
        Touch::Filled | Touch::ClosedIfNew if stat.stx_nlink > 1 => Ok(()),
        Touch::Filled if stat.stx_size == 0 => Ok(()),
        Touch::Filled | Touch::Modified => set_times(fd, !is_file),
        // While a file is open for writing, executing it fails.
        Touch::Closed | Touch::ClosedIfNew if !is_file || stat.stx_mode & 0o111 != 0 => Ok(()),
        Touch::Closed | Touch::ClosedIfNew => {
            let flags = OFlags::NONBLOCK | OFlags::WRONLY | OFlags::CLOEXEC;
            Ok(fs::open(own_path(fd), flags, Mode::empty()).map(drop)?)
        }
        Touch::Attributes => set_times(fd, true),
    }
}

const fn alias(number: INodeNo, kind: FileKind, is_unlinked: bool) -> Found {
    Found::Alias {
        number,
        kind,
        is_unlinked,
    }
}

fn own_path(fd: &OwnedFd) -> String {
    format!("/proc/thread-self/fd/{}", fd.as_raw_fd())
}

/// A change of mtime alone raises IN_MODIFY, and one of both times IN_ATTRIB.
fn set_times(fd: &OwnedFd, both: bool) -> Outcome {
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps {
        last_access: time(if both { fs::UTIME_NOW } else { fs::UTIME_OMIT }),
        last_modification: time(fs::UTIME_NOW),
    };
    Ok(fs::utimensat(
        fs::CWD,
        own_path(fd),
        &times,
        AtFlags::empty(),
    )?)
}
