//! The operations that sequences are made of. They are about things, not about names, so no two sequences differ in names
//! alone.
//!
//! Owns the list, and what each operation asks of the filesystem in a given state of the tree. Deliberately makes no call.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_model::calls;
use polyfs_model::history::ClientId;
use polyfs_model::reference::Tree;
use polyfs_schema::attr::{FileKind, Name, NewInode, SetAttr};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{AllocateMode, Call, Handle, OpenFlags, Outcome, RenameMode};

use self::Operation::{
    Chmod, Create, Exchange, Link, MakeDir, Move, Punch, RemoveDir, Replace, Symlink, Truncate,
    Unlink, Write,
};
use self::Thing::{Here, Large, New, Small, There};

/// The mount that carries sequences out; those that look at the results have other numbers.
pub(super) const MOUNT: ClientId = ClientId(0);

/// Something in the tree, whatever it is called by now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Thing {
    /// The directory that both files are in at first.
    Here,
    /// An empty directory, in another region.
    There,
    /// A file that is kept with its inode.
    Small,
    /// A file whose bytes are in a data region.
    Large,
    /// What the sequence itself made last.
    New,
}

/// One operation on the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Makes a file in a directory.
    Create(Thing),
    /// Makes a directory in one.
    MakeDir(Thing),
    /// Makes a symbolic link in a directory.
    Symlink(Thing),
    /// Gives a file one more name, in a directory.
    Link(Thing, Thing),
    /// Takes a name off a file.
    Unlink(Thing),
    /// Removes a directory.
    RemoveDir(Thing),
    /// Renames the first to a free name in the second.
    Move(Thing, Thing),
    /// Renames the first to the name of the second, which loses it.
    Replace(Thing, Thing),
    /// Exchanges two names.
    Exchange(Thing, Thing),
    /// Changes permissions.
    Chmod(Thing),
    /// Writes so many bytes at an offset.
    Write(Thing, u64, usize),
    /// Cuts or extends to a size.
    Truncate(Thing, u64),
    /// Makes a hole: from an offset on, so many bytes.
    Punch(Thing, u64, u64),
}

/// An operation of a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// What is done.
    pub(super) operation: Operation,
    /// Whether fsync follows. Changes of names and permissions are durable without (docs/reference/semantics.md).
    pub(super) synced: bool,
}

/// What the files hold at first, in bytes: one stays with its inode, the other has eight pages and a part of one.
pub(super) const SMALL_BYTES: usize = 100;
pub(super) const LARGE_BYTES: usize = 36_000;

/// Changes of content; each is tried with fsync and without.
const CONTENT: &[Operation] = &[
    Write(Small, 20, 30),
    Write(Small, 100, 50),
    // Into several inline records, and from the inode into a chunk.
    Write(Small, 100, 12_000),
    Write(Small, 34_000, 500),
    Truncate(Small, 0),
    Truncate(Small, 9_000),
    // Parts of two pages, whose rest stays.
    Write(Large, 3_000, 3_000),
    Write(Large, 36_000, 2_000),
    // Long enough to be written once, to an extent.
    Write(Large, 0, 70_000),
    Truncate(Large, 5_000),
    Truncate(Large, 0),
    // A whole page, and parts of two.
    Punch(Large, 1_000, 8_000),
    Write(New, 0, 100),
    Write(New, 0, 70_000),
];

/// Changes of names and permissions.
const NAMES: &[Operation] = &[
    Create(Here),
    MakeDir(There),
    Symlink(Here),
    Link(Small, There),
    Link(Large, Here),
    Unlink(Small),
    Unlink(Large),
    Unlink(New),
    RemoveDir(There),
    RemoveDir(New),
    Move(Small, Here),
    Move(Large, There),
    Move(There, Here),
    Move(New, There),
    Replace(Small, Large),
    Replace(Large, Small),
    Replace(New, Small),
    Replace(New, There),
    Exchange(Small, Large),
    Exchange(Small, There),
    Chmod(Small),
    Chmod(There),
];

/// All steps that there are. What is not synced comes first: of two steps that may change places it is tried before the other.
pub(super) fn steps() -> Vec<Step> {
    let with = |synced| {
        move |operation: &Operation| Step {
            operation: *operation,
            synced,
        }
    };
    let content = CONTENT.iter().map(with(false));
    let content = content.chain(CONTENT.iter().map(with(true)));
    content.chain(NAMES.iter().map(with(true))).collect()
}

impl Operation {
    /// The file whose content it changes.
    pub(super) const fn content_of(self) -> Option<Thing> {
        match self {
            Write(file, ..) | Truncate(file, _) | Punch(file, ..) => Some(file),
            _ => None,
        }
    }
}

/// A state of the tree, and what the things in it are.
#[derive(Clone, Debug)]
pub(super) struct Stage {
    pub(super) tree: Tree,
    pub(super) things: BTreeMap<Thing, Ino>,
}

/// How a file is opened to be changed.
pub(super) const TO_WRITE: OpenFlags = OpenFlags::READ_WRITE;

impl Stage {
    /// What an operation asks for as step `number` of a sequence; `None` when something it is about is not there.
    pub(super) fn call(&self, operation: Operation, number: usize, handle: Handle) -> Option<Call> {
        let call = match operation {
            Create(dir) => {
                let (dir, name) = self.free_name(dir)?;
                let new = new_inode(FileKind::Regular, 0o644);
                let flags = OpenFlags {
                    exclusive: true,
                    ..TO_WRITE
                };
                Call::Create {
                    dir,
                    name,
                    new,
                    flags,
                }
            }
            MakeDir(dir) => self.make(dir, new_inode(FileKind::Directory, 0o755))?,
            Symlink(dir) => self.make(dir, new_inode(FileKind::Symlink, 0o777))?,
            Link(file, dir) => {
                let (ino, _) = self.known(file)?;
                let (to_dir, to_name) = self.free_name(dir)?;
                Call::Link {
                    ino,
                    to_dir,
                    to_name,
                }
            }
            Unlink(file) => {
                let (_, (dir, name)) = self.known(file)?;
                Call::Unlink { dir, name }
            }
            RemoveDir(which) => {
                let (_, (dir, name)) = self.known(which)?;
                Call::RemoveDir {
                    dir,
                    name,
                    victim: None,
                }
            }
            Move(what, dir) => {
                let to = self.free_name(dir)?;
                self.rename(what, to, RenameMode::Replace)?
            }
            Replace(what, other) => self.rename(what, self.known(other)?.1, RenameMode::Replace)?,
            Exchange(what, other) => {
                self.rename(what, self.known(other)?.1, RenameMode::Exchange)?
            }
            Chmod(what) => {
                let set = SetAttr {
                    mode: Some(0o700),
                    ..SetAttr::default()
                };
                calls::set_attr(self.known(what)?.0, set)
            }
            Write(file, offset, len) => calls::write(
                (self.known(file)?.0, handle),
                Some(offset),
                bytes(number, offset, len).into(),
            ),
            Truncate(file, size) => Call::SetAttr {
                ino: self.known(file)?.0,
                set: SetAttr::default(),
                size: Some(size),
                handle: Some(handle),
            },
            Punch(file, offset, len) => calls::allocate(
                (self.known(file)?.0, handle),
                offset,
                len,
                AllocateMode::Punch,
            ),
        };
        Some(call)
    }

    /// The state after a step, if a local filesystem would take it; with its outcome, if it is known.
    pub(super) fn after(&self, call: &Call, outcome: Option<&Outcome>) -> Option<Self> {
        let tree = self.tree.step(MOUNT, call, outcome)?;
        let mut things = self.things.clone();
        if let Call::Create { dir, name, .. } | Call::Make { dir, name, .. } = call {
            things.insert(New, tree.named(*dir, name)?);
        }
        Some(Self { tree, things })
    }

    /// The inodes that a call is about: two calls that have none in common may change places.
    pub(super) fn concerns(&self, call: &Call) -> BTreeSet<Ino> {
        let entry = |dir: &Ino, name: &Name| [Some(*dir), self.tree.named(*dir, name)];
        let concerned = match call {
            Call::Create { dir, name, .. }
            | Call::Make { dir, name, .. }
            | Call::Unlink { dir, name }
            | Call::RemoveDir { dir, name, .. } => entry(dir, name).to_vec(),
            Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                ..
            } => [entry(dir, name), entry(to_dir, to_name)].concat(),
            Call::Link { ino, to_dir, .. } => vec![Some(*ino), Some(*to_dir)],
            Call::Write { ino, .. } | Call::SetAttr { ino, .. } | Call::Allocate { ino, .. } => {
                vec![Some(*ino)]
            }
            other => unreachable!("no operation asks for {other:?}"),
        };
        concerned.into_iter().flatten().collect()
    }

    /// A thing that still has a name: its inode, and directory and name.
    fn known(&self, thing: Thing) -> Option<(Ino, (Ino, Name))> {
        let ino = *self.things.get(&thing)?;
        Some((ino, self.tree.name_of(ino)?))
    }

    /// The first name that is free in a directory, of those that are looked up at the end.
    fn free_name(&self, dir: Thing) -> Option<(Ino, Name)> {
        let (dir, _) = self.known(dir)?;
        let mut names = (0..).map(name);
        let free = names.find(|name| self.tree.named(dir, name).is_none())?;
        Some((dir, free))
    }

    fn make(&self, dir: Thing, new: NewInode) -> Option<Call> {
        let (dir, name) = self.free_name(dir)?;
        Some(Call::Make { dir, name, new })
    }

    fn rename(&self, what: Thing, to: (Ino, Name), mode: RenameMode) -> Option<Call> {
        let (_, (dir, name)) = self.known(what)?;
        let (to_dir, to_name) = to;
        Some(Call::Rename {
            dir,
            name,
            to_dir,
            to_name,
            mode,
            victim: None,
        })
    }
}

/// The names in use: those that [`crate::workload::User::read_back`] looks up.
pub(super) fn name(number: u32) -> Name {
    format!("n{number}").into_bytes()
}

pub(super) fn new_inode(kind: FileKind, mode: u16) -> NewInode {
    let target = match kind {
        FileKind::Symlink => b"target".to_vec(),
        _ => Vec::new(),
    };
    NewInode {
        kind,
        mode,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: target.into(),
    }
}

/// Bytes that tell which step wrote them, and about where.
pub(super) fn bytes(step: usize, offset: u64, len: usize) -> Vec<u8> {
    let of_place = |at: u64| {
        let place = u8::try_from(at / 512 % 50).expect("below 50");
        1 + place + 50 * u8::try_from(step % 5).expect("below 5")
    };
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let at = offset + bytes.len() as u64;
        let alike = usize::try_from(512 - at % 512).expect("at most 512");
        bytes.resize(len.min(bytes.len() + alike), of_place(at));
    }
    bytes
}
