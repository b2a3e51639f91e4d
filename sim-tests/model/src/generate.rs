//! Generates random calls, most of which address something that exists.
//!
//! A workload learns existing inodes from outcomes and picks among those, so that few steps are wasted. It uses few
//! names, so that clients conflict.

use std::collections::VecDeque;

use bytes::Bytes;
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{FileKind, MODE_SGID, NewInode, SetAttr, SetTime};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{
    AllocateMode, Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, Outcome, RenameMode,
    Reply, XattrMode,
};
use rand::{Rng, RngExt as _};

use crate::calls;

/// The number of distinct names.
const NAMES: u32 = 6;
/// The most directories that a workload tracks.
const DIRS_MAX: usize = 6;
/// The most open files at a time.
const OPEN_MAX: usize = 6;

/// An open file, and how it was opened.
type Opened = (Ino, Handle, OpenFlags);

/// The focus of a workload. With a uniform mix, similar calls rarely conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mix {
    /// Some of everything.
    Even,
    /// Creating, linking, renaming and removing names.
    Names,
    /// Moving directories into each other.
    Directories,
    /// The content of open files.
    Content,
}

impl Mix {
    /// Chooses a mix from a random number; half of all numbers give [`Self::Even`].
    #[must_use]
    pub const fn draw(random: u64) -> Self {
        match random % 6 {
            0 => Self::Names,
            1 => Self::Directories,
            2 => Self::Content,
            _ => Self::Even,
        }
    }
}

/// The call generator of one client.
#[derive(Clone, Debug)]
pub struct Workload {
    dirs: Vec<Ino>,
    files: Vec<Ino>,
    open: Vec<Opened>,
    /// The largest file size in bytes. Small files stay inline; larger ones have chunks.
    size_max: u64,
    mix: Mix,
    sets_directories: bool,
    uses_extensions: bool,
    unpacks: bool,
    /// The file that is being unpacked, its directory, and the number of steps taken.
    unpacking: Option<(Opened, Ino, u8)>,
    /// The rest of the current run of appends, if it makes any.
    appends: Option<VecDeque<Call>>,
    rewrites: bool,
    /// The rest of the current tree walk, if it makes any.
    walk: Option<VecDeque<Call>>,
}

impl Workload {
    /// A workload that knows only the root.
    #[must_use]
    pub fn new(root: Ino, size_max: u64) -> Self {
        Self {
            dirs: vec![root],
            files: Vec::new(),
            open: Vec::new(),
            size_max,
            mix: Mix::Even,
            sets_directories: false,
            uses_extensions: false,
            unpacks: false,
            unpacking: None,
            appends: None,
            rewrites: false,
            walk: None,
        }
    }

    /// Sets the mix.
    #[must_use]
    pub fn of(self, mix: Mix) -> Self {
        Self { mix, ..self }
    }

    /// If `sets`, also changes the attributes of directories, and lists them more often.
    #[must_use]
    pub fn setting_directories(self, sets: bool) -> Self {
        Self {
            sets_directories: sets,
            ..self
        }
    }

    /// If `uses`, adds ACLs, temporary files and whiteouts.
    #[must_use]
    pub fn using_extensions(self, uses: bool) -> Self {
        Self {
            uses_extensions: uses,
            ..self
        }
    }

    /// If `unpacks`, writes, changes and closes new files in a row, as tar does.
    #[must_use]
    pub fn unpacking(self, unpacks: bool) -> Self {
        Self { unpacks, ..self }
    }

    /// If `appends`, makes runs of synced appends, as a database does to its log.
    #[must_use]
    pub fn appending(self, appends: bool) -> Self {
        Self {
            appends: appends.then(VecDeque::new),
            ..self
        }
    }

    /// If `rewrites`, often opens files with O_TRUNC, and appends enough that they outgrow their inline content.
    #[must_use]
    pub fn rewriting(self, rewrites: bool) -> Self {
        let appends = self.appends.is_some() || rewrites;
        Self { rewrites, ..self }.appending(appends)
    }

    /// If `walks`, reads the files that it lists, like `grep -r`.
    #[must_use]
    pub fn walking(self, walks: bool) -> Self {
        Self {
            walk: walks.then(VecDeque::new),
            ..self
        }
    }

    /// Updates the known inodes and handles from a call's outcome.
    pub fn learn(&mut self, call: &Call, outcome: &Outcome) {
        if let (Some(walk), Ok(Reply::Entries(entries))) = (&mut self.walk, outcome) {
            // Other names belong to programs whose calls are not in the history.
            for entry in entries.iter().rev().filter(|it| it.name.starts_with(b"n")) {
                let (ino, flags) = (
                    entry.ino,
                    OpenFlags {
                        read: true,
                        ..OpenFlags::default()
                    },
                );
                match entry.kind {
                    FileKind::Regular => walk.push_front(Call::Open { ino, flags }),
                    FileKind::Directory => walk.push_front(list(ino)),
                    _ => {}
                }
            }
        }
        match (call, outcome) {
            (_, Ok(Reply::Created(attr, handle))) => {
                self.know(attr.ino, attr.kind);
                // A create may find a symbolic link, which the kernel does not return to its caller.
                if attr.kind == FileKind::Regular {
                    let flags = match call {
                        Call::Create { flags, .. } => *flags,
                        _ => OpenFlags::default(),
                    };
                    let opened = (attr.ino, *handle, flags);
                    match call {
                        Call::Create { dir, .. } if self.unpacks && self.unpacking.is_none() => {
                            self.unpacking = Some((opened, *dir, 0))
                        }
                        _ => self.open.push(opened),
                    }
                }
            }
            (Call::Lookup { .. } | Call::Make { .. }, Ok(Reply::Attr(attr))) => {
                self.know(attr.ino, attr.kind);
            }
            (Call::Open { ino, flags }, Ok(Reply::Opened(handle))) => {
                self.open.push((*ino, *handle, *flags));
            }
            _ => {}
        }
    }

    fn know(&mut self, ino: Ino, kind: FileKind) {
        let (known, max) = match kind {
            FileKind::Directory => (&mut self.dirs, DIRS_MAX),
            FileKind::Regular => (&mut self.files, 16),
            // The kernel opens all other file types itself, without the filesystem.
            _ => return,
        };
        if !known.contains(&ino) {
            known.push(ino);
            if known.len() > max {
                // The root stays.
                known.remove(1);
            }
        }
    }

    /// The next call.
    pub fn next(&mut self, random: &mut impl Rng) -> Call {
        if let Some(call) = self.unpack(random).or_else(|| self.append(random)) {
            return call;
        }
        if self.open.len() > OPEN_MAX {
            let (ino, handle, _) = self.open.remove(0);
            return calls::release((ino, handle));
        }
        if let Some(walk) = &mut self.walk
            && random.random_ratio(1, 2)
        {
            match walk.pop_front() {
                Some(call) => return call,
                None if random.random_ratio(1, 16) => return list(self.dirs[0]),
                None => {}
            }
        }
        if self.sets_directories && random.random_ratio(1, 12) {
            return self.on_directory(random);
        }
        if self.uses_extensions && random.random_ratio(1, 3) {
            return self.on_extensions(random);
        }
        match self.mix {
            Mix::Directories => return self.on_directories(random),
            Mix::Names if random.random_ratio(2, 3) => return self.on_names(random),
            Mix::Content if !self.open.is_empty() && random.random_ratio(2, 3) => {
                return self.on_open_file(random);
            }
            Mix::Even | Mix::Names | Mix::Content => {}
        }
        if !self.open.is_empty() && random.random_ratio(1, 2) {
            return self.on_open_file(random);
        }
        if !self.files.is_empty() && random.random_ratio(1, 4) {
            return self.on_file(random);
        }
        if random.random_ratio(1, 3) {
            return self.look(random);
        }
        self.on_names(random)
    }

    fn append(&mut self, random: &mut impl Rng) -> Option<Call> {
        let calls = self.appends.as_mut()?;
        let has_space = self.open.len() <= OPEN_MAX;
        if self.rewrites && has_space && !self.files.is_empty() && random.random_ratio(1, 16) {
            let ino = self.files[random.random_range(0..self.files.len())];
            let flags = OpenFlags {
                truncate: true,
                ..OpenFlags::READ_WRITE
            };
            return Some(Call::Open { ino, flags });
        }
        let len_max = if self.rewrites { 16_000 } else { 3000 };
        if calls.is_empty() && !self.open.is_empty() && random.random_ratio(1, 8) {
            let (ino, handle, flags) = self.open[random.random_range(0..self.open.len())];
            for _ in (0..random.random_range(2..6)).filter(|_| flags.write) {
                let len = random.random_range(1..len_max);
                calls.push_back(calls::write((ino, handle), None, bytes(random, len)));
                calls.push_back(Call::Sync {
                    ino,
                    handle: Some(handle),
                    data_only: random.random(),
                });
            }
        }
        calls.pop_front()
    }

    fn unpack(&mut self, random: &mut impl Rng) -> Option<Call> {
        let (opened, dir, step) = self.unpacking.take()?;
        let (ino, handle, flags) = opened;
        if step < 3 {
            self.unpacking = Some((opened, dir, step + 1));
        } else {
            self.open.push(opened);
        }
        let name = name_of(random.random_range(0..4 * NAMES));
        Some(match step {
            0 => Call::Write {
                ino,
                handle,
                offset: (!flags.append).then(|| random.random_range(0..8192)),
                data: bytes(random, 99),
                mapped: false,
            },
            1 if random.random() => {
                let set = SetAttr {
                    mode: Some(random.random_range(0..0o777)),
                    ..SetAttr::default()
                };
                calls::set_attr(ino, set)
            }
            1 => Call::Unlink { dir, name },
            2 => calls::flush((ino, handle), LockOwner(handle.0)),
            _ if random.random_ratio(1, 4) => return None,
            _ => Call::Create {
                dir,
                name,
                new: new(FileKind::Regular, random),
                flags,
            },
        })
    }

    /// The most common calls of programs: repeated lookups and stats in a few directories.
    fn look(&self, random: &mut impl Rng) -> Call {
        let dir = self.dir(random);
        match random.random_range(0..4) {
            0 | 1 => Call::Lookup {
                dir,
                name: name(random),
            },
            2 => Call::GetAttr { ino: dir },
            _ if self.files.is_empty() => Call::GetAttr { ino: dir },
            _ => Call::GetAttr {
                ino: pick(&self.files, random),
            },
        }
    }

    /// A call that involves all parts of a split directory.
    fn on_directory(&self, random: &mut impl Rng) -> Call {
        let (ino, mut set) = (self.dir(random), SetAttr::default());
        match random.random_range(0..6) {
            0 => {
                set.mode = Some(if random.random() {
                    0o755 | MODE_SGID
                } else {
                    0o755
                })
            }
            1 => set.gid = Some(random.random_range(20..23)),
            2 => set.mtime = Some(SetTime::Now),
            _ => {
                let (handle, cookie) = (Handle(0), Cookie::START);
                return Call::ReadDir {
                    ino,
                    handle,
                    cookie,
                    limit: 1000,
                    plus: false,
                };
            }
        }
        calls::set_attr(ino, set)
    }

    fn on_extensions(&self, random: &mut impl Rng) -> Call {
        let (dir, to_dir, to_name) = (self.dir(random), self.dir(random), name(random));
        let file = self.files.last().copied();
        let (ino, kind) = match (random.random_range(0..4), file) {
            (0 | 1, Some(file)) => (file, AclKind::Access),
            (2, _) => (dir, AclKind::Access),
            _ => (dir, AclKind::Default),
        };
        let name = kind.xattr().to_vec();
        match (random.random_range(0..12), file) {
            (0 | 1, _) => {
                let flags = OpenFlags {
                    exclusive: random.random_ratio(1, 4),
                    ..OpenFlags::READ_WRITE
                };
                Call::Create {
                    dir,
                    name: Vec::new(),
                    new: new(FileKind::Regular, random),
                    flags,
                }
            }
            (2 | 3, Some(ino)) => Call::Link {
                ino,
                to_dir,
                to_name,
            },
            (4, _) => {
                let mode = RenameMode::Whiteout {
                    replace: random.random(),
                    owner: (1, 7),
                };
                Call::Rename {
                    dir,
                    name: self::name(random),
                    to_dir,
                    to_name,
                    mode,
                    victim: None,
                }
            }
            (5, _) => Call::Unlink { dir, name: to_name },
            (6 | 7, _) => Call::SetXattr {
                ino,
                name,
                value: acl(random),
                mode: XattrMode::Set,
            },
            (8, _) => Call::RemoveXattr { ino, name },
            _ => Call::GetXattr { ino, name },
        }
    }

    fn dir(&self, random: &mut impl Rng) -> Ino {
        // The root is as likely as all others together, because clients conflict there.
        if random.random_ratio(1, 2) {
            self.dirs[0]
        } else {
            pick(&self.dirs, random)
        }
    }

    /// Uses a few shared directories and fewer names, so that two renames may form a cycle that neither forms alone.
    fn on_directories(&self, random: &mut impl Rng) -> Call {
        let mut place = || (pick(&self.dirs, random), name_of(random.random_range(0..2)));
        let ((dir, name), (to_dir, to_name)) = (place(), place());
        let mode = match random.random_range(0..10) {
            0..3 if self.dirs.len() < DIRS_MAX - 1 => {
                let new = new(FileKind::Directory, random);
                return Call::Make { dir, name, new };
            }
            3..5 => return Call::Lookup { dir, name },
            5 => RenameMode::Exchange,
            _ => RenameMode::NoReplace,
        };
        let victim = None;
        Call::Rename {
            dir,
            name,
            to_dir,
            to_name,
            mode,
            victim,
        }
    }

    fn on_names(&self, random: &mut impl Rng) -> Call {
        let (dir, name) = (self.dir(random), name(random));
        match random.random_range(0..100) {
            0..25 => {
                let exclusive = random.random_ratio(1, 3);
                let flags = OpenFlags {
                    read: true,
                    write: true,
                    exclusive,
                    ..open_flags(random)
                };
                Call::Create {
                    dir,
                    name,
                    new: new(FileKind::Regular, random),
                    flags,
                }
            }
            25..40 => Call::Lookup { dir, name },
            40..50 => Call::Make {
                dir,
                name,
                new: new(FileKind::Directory, random),
            },
            50..54 => Call::Make {
                dir,
                name,
                new: new(FileKind::Symlink, random),
            },
            54..68 => Call::Unlink { dir, name },
            68..74 => Call::RemoveDir {
                dir,
                name,
                victim: None,
            },
            74..90 => {
                let mode = match random.random_range(0..6) {
                    0 => RenameMode::NoReplace,
                    1 => RenameMode::Exchange,
                    _ => RenameMode::Replace,
                };
                let (to_dir, to_name) = (self.dir(random), self::name(random));
                Call::Rename {
                    dir,
                    name,
                    to_dir,
                    to_name,
                    mode,
                    victim: None,
                }
            }
            90..95 if !self.files.is_empty() => Call::Link {
                ino: pick(&self.files, random),
                to_dir: dir,
                to_name: name,
            },
            _ => {
                let (handle, cookie) = (Handle(0), Cookie::START);
                Call::ReadDir {
                    ino: dir,
                    handle,
                    cookie,
                    limit: 1000,
                    plus: random.random(),
                }
            }
        }
    }

    fn on_file(&self, random: &mut impl Rng) -> Call {
        let ino = pick(&self.files, random);
        match random.random_range(0..10) {
            0..4 => Call::GetAttr { ino },
            4 => {
                let mode = Some(random.random_range(0..0o1000));
                let set = SetAttr {
                    mode,
                    ..SetAttr::default()
                };
                calls::set_attr(ino, set)
            }
            5 => {
                let (name, mode) = (b"user.x".to_vec(), XattrMode::Set);
                Call::SetXattr {
                    ino,
                    name,
                    value: bytes(random, 8),
                    mode,
                }
            }
            6 => Call::GetXattr {
                ino,
                name: b"user.x".to_vec(),
            },
            7 => Call::ListXattr { ino },
            _ => {
                let to_read = OpenFlags {
                    read: true,
                    ..OpenFlags::default()
                };
                let flags = if random.random() {
                    to_read
                } else {
                    OpenFlags {
                        read: true,
                        write: true,
                        ..open_flags(random)
                    }
                };
                Call::Open { ino, flags }
            }
        }
    }

    fn on_open_file(&mut self, random: &mut impl Rng) -> Call {
        let at = random.random_range(0..self.open.len());
        let (ino, handle, flags) = self.open[at];
        let offset = random.random_range(0..self.size_max);
        let what = match random.random_range(0..100) {
            // The kernel refuses writes to a read-only handle.
            0..35 | 73..84 if !flags.write => 35,
            what => what,
        };
        match what {
            0..35 => {
                let len = random.random_range(1..=(self.size_max / 4).clamp(1, 4096));
                calls::write(
                    (ino, handle),
                    (!flags.append).then_some(offset),
                    bytes(random, len),
                )
            }
            35..65 => calls::read((ino, handle), offset, 4096),
            65..73 => Call::Sync {
                ino,
                handle: Some(handle),
                data_only: random.random(),
            },
            73..80 => {
                let size = Some(random.random_range(0..self.size_max));
                Call::SetAttr {
                    ino,
                    set: SetAttr::default(),
                    size,
                    handle: Some(handle),
                }
            }
            80..84 => {
                let mode = match random.random_range(0..3) {
                    0 => AllocateMode::Punch,
                    1 => AllocateMode::Zero,
                    _ => AllocateMode::Extend,
                };
                let len = random.random_range(1..=self.size_max);
                calls::allocate((ino, handle), offset, len, mode)
            }
            84..90 => {
                let (owner, lock) = (LockOwner(handle.0), lock(random));
                calls::set_lock(ino, owner, lock, false)
            }
            90..93 => {
                let start = random.random_range(0..8);
                calls::unlock(ino, LockOwner(handle.0), start, start + 4)
            }
            _ => {
                self.open.remove(at);
                Call::Release {
                    ino,
                    handle,
                    owner: Some(LockOwner(handle.0)),
                }
            }
        }
    }
}

fn pick(known: &[Ino], random: &mut impl Rng) -> Ino {
    known[random.random_range(0..known.len())]
}

const fn list(ino: Ino) -> Call {
    calls::read_dir(ino, Cookie::START, 1000)
}

fn name(random: &mut impl Rng) -> Vec<u8> {
    name_of(random.random_range(0..NAMES))
}

fn name_of(number: u32) -> Vec<u8> {
    format!("n{number}").into_bytes()
}

fn bytes(random: &mut impl Rng, len: u64) -> Bytes {
    (0..len).map(|_| random.random::<u8>()).collect()
}

/// A minimal ACL, or one with a named user and a mask.
fn acl(random: &mut impl Rng) -> Bytes {
    let tags: &[u8] = if random.random_ratio(1, 4) {
        &[1, 4, 32]
    } else {
        &[1, 2, 4, 16, 32]
    };
    let entries = tags
        .iter()
        .flat_map(|tag| [*tag, 0, random.random_range(0..8), 0, 9, 0, 0, 0]);
    [2, 0, 0, 0].into_iter().chain(entries).collect()
}

fn open_flags(random: &mut impl Rng) -> OpenFlags {
    OpenFlags {
        append: random.random_ratio(1, 6),
        truncate: random.random_ratio(1, 12),
        ..OpenFlags::default()
    }
}

fn new(kind: FileKind, random: &mut impl Rng) -> NewInode {
    let target = match kind {
        FileKind::Symlink => bytes(random, 9),
        _ => Bytes::new(),
    };
    NewInode {
        kind,
        mode: 0o644,
        uid: random.random_range(0..3),
        gid: 7,
        rdev: 0,
        target,
    }
}

fn lock(random: &mut impl Rng) -> LockRange {
    let start = random.random_range(0..8);
    let end = start + random.random_range(0..8);
    let kind = if random.random() {
        LockKind::Shared
    } else {
        LockKind::Exclusive
    };
    calls::range(start, end, kind)
}
