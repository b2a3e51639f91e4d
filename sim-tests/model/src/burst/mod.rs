//! A workload that a mount can defer: it fills new directories as tar does, and replaces files as editors do.
//!
//! Now and then it syncs, unlocks, or visits the directories of other mounts, which recalls their leases.

pub(crate) mod calls;
pub(crate) mod sweep;

use std::collections::VecDeque;

use polyfs_schema::attr::{FileKind, Name, SetTime};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Handle, LockOwner, OpenFlags, Outcome, Reply};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// Large enough to need a chunk.
const FILE_BYTES_MAX: u32 = 9000;
/// The name that is replaced in each directory.
const CURRENT: &[u8] = b"current";

/// One sequential program. Give each call's outcome to [`Burst::learn`] before asking for the next.
#[derive(Debug)]
pub struct Burst {
    root: Ino,
    random: ChaCha8Rng,
    /// It only reads the whole tree, once.
    is_reader: bool,
    planned: VecDeque<Call>,
    dirs: Vec<Ino>,
    names: Vec<(Ino, Name, FileKind)>,
}

impl Burst {
    /// A program that never ends.
    #[must_use]
    pub fn new(root: Ino, seed: u64) -> Self {
        Self {
            root,
            random: ChaCha8Rng::seed_from_u64(seed),
            is_reader: false,
            planned: [Call::GetAttr { ino: root }, calls::list(root)].into(),
            dirs: Vec::new(),
            names: Vec::new(),
        }
    }

    /// A program that reads every name and the start of every file.
    #[must_use]
    pub fn reader(root: Ino) -> Self {
        Self {
            is_reader: true,
            ..Self::new(root, 0)
        }
    }

    /// The next call; `None` once a reader is done.
    pub fn next_call(&mut self) -> Option<Call> {
        self.planned
            .pop_front()
            .or_else(|| (!self.is_reader).then(|| self.draw()))
    }

    /// An index below `len`, mostly the last.
    fn recent(&mut self, len: usize) -> usize {
        if self.random.random_ratio(2, 3) {
            len - 1
        } else {
            self.random.random_range(0..len)
        }
    }

    fn draw(&mut self) -> Call {
        let name = format!("{:010x}", self.random.random::<u64>() >> 24).into_bytes();
        let make = |dir, name, kind| Call::Make {
            dir,
            name,
            new: calls::inode(kind),
        };
        if self.dirs.is_empty() || self.random.random_ratio(1, 30) {
            return make(self.root, name, FileKind::Directory);
        }
        let at = self.recent(self.dirs.len());
        let dir = self.dirs[at];
        match self.random.random_range(0..100) {
            0..7 => make(dir, name, FileKind::Directory),
            7..12 => make(dir, name, FileKind::Symlink),
            12..16 => calls::fsync(dir, None),
            16..21 => calls::list(self.root),
            21..23 => calls::list(dir),
            23..26 => Call::Lookup {
                dir,
                name: CURRENT.into(),
            },
            26..29 => Call::GetAttr { ino: dir },
            29..31 => calls::set_attr(dir, |set| {
                set.mode = Some(self.random.random_range(0..0o4000))
            }),
            choice @ 31..50 if !self.names.is_empty() => {
                let at = self.recent(self.names.len());
                match self.names.remove(at) {
                    (from, old, _) if choice < 37 => calls::rename((from, old), (dir, name)),
                    (dir, name, FileKind::Directory) => Call::RemoveDir {
                        dir,
                        name,
                        victim: None,
                    },
                    (dir, name, _) => Call::Unlink { dir, name },
                }
            }
            _ => {
                self.planned.push_back(calls::create(dir, name.clone()));
                Call::Lookup { dir, name }
            }
        }
    }

    /// Plans the calls that follow from an outcome.
    pub fn learn(&mut self, call: &Call, outcome: &Outcome) {
        match (call, outcome) {
            (Call::Create { dir, name, .. }, Ok(Reply::Created(attr, handle))) => {
                self.fill((*dir, name.clone()), attr.ino, *handle);
            }
            (Call::Make { dir, name, .. }, Ok(Reply::Attr(attr))) => {
                self.names.push((*dir, name.clone(), attr.kind));
                self.dirs
                    .extend((attr.kind == FileKind::Directory).then_some(attr.ino));
            }
            (Call::Create { dir, .. } | Call::Make { dir, .. }, Err(_)) => {
                self.dirs.retain(|known| known != dir)
            }
            (&Call::ReadDir { ino: dir, .. }, Ok(Reply::Entries(entries))) => {
                for entry in entries
                    .iter()
                    .filter(|entry| entry.cookie > Cookie::DOT_DOT)
                {
                    if self.is_reader || self.random.random_range(0..entries.len()) < 2 {
                        self.planned.push_back(Call::Lookup {
                            dir,
                            name: entry.name.clone(),
                        });
                    }
                }
            }
            (Call::Lookup { .. }, Ok(Reply::Attr(attr))) if attr.kind == FileKind::Directory => {
                self.planned.push_back(calls::list(attr.ino));
                self.dirs
                    .extend(self.random.random_ratio(1, 4).then_some(attr.ino));
            }
            (Call::Lookup { .. }, Ok(Reply::Attr(attr))) if attr.kind == FileKind::Regular => {
                let flags = OpenFlags {
                    read: true,
                    ..OpenFlags::default()
                };
                self.planned.push_front(Call::Open {
                    ino: attr.ino,
                    flags,
                });
            }
            (&Call::Open { ino, .. }, &Ok(Reply::Opened(handle))) => {
                self.planned.push_front(Call::Release {
                    ino,
                    handle,
                    owner: None,
                });
                self.planned.push_front(Call::Read {
                    ino,
                    handle,
                    offset: 0,
                    size: FILE_BYTES_MAX,
                });
            }
            (Call::Lookup { .. }, _) => {}
            // A file that could not be written replaces nothing.
            (_, Err(_)) => self
                .planned
                .retain(|call| !matches!(call, Call::Rename { .. })),
            _ => {}
        }
    }

    fn fill(&mut self, (dir, name): (Ino, Name), ino: Ino, handle: Handle) {
        let most = if self.random.random() {
            200
        } else {
            FILE_BYTES_MAX as usize
        };
        let data =
            vec![self.random.random_range(1..=u8::MAX); self.random.random_range(1..=most)].into();
        self.planned.push_back(Call::Write {
            ino,
            handle,
            offset: Some(0),
            data,
            mapped: false,
        });
        let (owner, choice) = (LockOwner(handle.0), self.random.random_range(0..20));
        match choice {
            0 => self.planned.push_back(calls::fsync(ino, Some(handle))),
            1 => self.planned.extend(calls::lock_and_unlock(ino, owner)),
            2..10 => self.planned.extend([
                calls::set_attr(ino, |set| set.mtime = Some(SetTime::Now)),
                calls::set_attr(ino, |set| set.uid = Some(1000)),
                calls::set_attr(ino, |set| set.mode = Some(0o600)),
            ]),
            _ => {}
        }
        self.planned.extend([
            Call::Flush { ino, handle, owner },
            Call::Release {
                ino,
                handle,
                owner: None,
            },
        ]);
        if choice < 15 {
            self.names.push((dir, name, FileKind::Regular));
        } else {
            self.planned.push_back(Call::Lookup {
                dir,
                name: CURRENT.into(),
            });
            self.planned
                .push_back(calls::rename((dir, name), (dir, CURRENT.into())));
        }
    }
}
