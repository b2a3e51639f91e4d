//! A client: one program that uses one mount, and notes all it does.
//!
//! Owns the vocabulary in which workloads are written. What they do with it is theirs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use nix::errno::Errno;
use polyfs_model::history::{ClientId, Kind};
use polyfs_schema::attr::{FileKind, Name, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, DirEntry, Handle, LockOwner, OpenFlags, Outcome, Reply};

use crate::descriptors::{Descriptors, LockCall};
use crate::log::{Log, Noted};

/// Handles of different clients of one mount must differ: each has so many of its own.
const HANDLES: u64 = 1 << 40;
/// What is read at one moment.
const PAGE: u64 = 4096;

/// What clients do about the kernel's page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cache {
    /// Open files with O_DIRECT: every read and write is the filesystem's answer.
    Bypassed,
    /// Use it, as most programs do. Without locks a kernel shows a write to others on its machine before it is made, and
    /// may go by an old size (docs/reference/semantics.md): that is found as well.
    Used,
}

/// An open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Open {
    pub(crate) ino: Ino,
    pub(crate) handle: Handle,
}

/// See the module.
pub(crate) struct Client {
    /// Its number, from 0.
    pub(crate) number: usize,
    mount: ClientId,
    /// Where that is.
    pub(crate) path: PathBuf,
    /// The mount's root directory.
    pub(crate) root: Ino,
    descriptors: Descriptors,
    /// Files that stay open between the steps of a workload, by name in the root directory.
    held: BTreeMap<Name, Open>,
    log: Log,
    over: Arc<AtomicBool>,
    drawn: u64,
    /// Files are used through the kernel's page cache: see [`Cache`].
    cache: Cache,
}

/// Read and write.
pub(crate) const UPDATE: OpenFlags = OpenFlags::READ_WRITE;

/// A new inode of root's, the only user there is.
pub(crate) const fn new(kind: FileKind) -> NewInode {
    let mode = match kind {
        FileKind::Directory => 0o755,
        FileKind::Symlink => 0o777,
        _ => 0o644,
    };
    NewInode {
        kind,
        mode,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    }
}

impl Client {
    /// Client `number` of all, on a mount that the history knows as `id`. It works until `over`.
    pub(crate) fn new(
        number: usize,
        id: ClientId,
        mount: &Path,
        cache: Cache,
        log: &Log,
        over: &Arc<AtomicBool>,
    ) -> Result<Self> {
        let first = HANDLES * (number as u64 + 1);
        let (descriptors, root) =
            Descriptors::new(mount, first).context("the mount can't be opened")?;
        Ok(Self {
            number,
            mount: id,
            path: mount.to_owned(),
            root: root.ino,
            descriptors,
            held: BTreeMap::new(),
            log: log.clone(),
            over: Arc::clone(over),
            drawn: 0,
            cache,
        })
    }

    /// Whether the run is over.
    pub(crate) fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    /// A number that no client has drawn before.
    pub(crate) fn unique(&mut self) -> u64 {
        self.drawn += 1;
        (u64::from(self.mount.0) << 48) | (self.drawn << 16) | (self.number as u64 + 1)
    }

    /// Makes a call, and notes it; `None` when nobody can tell whether it was carried out.
    pub(crate) fn call(&mut self, mut call: Call) -> Option<Outcome> {
        if let Call::Open { flags, .. } | Call::Create { flags, .. } = &mut call {
            flags.direct = self.cache == Cache::Bypassed;
        }
        let kind = match call {
            Call::Lookup { .. } | Call::Create { .. } | Call::Rename { .. } => Kind::Named,
            _ => Kind::Call,
        };
        let event = self.log.begin(self.number, self.mount, kind, call.clone());
        let ended = self.descriptors.carry_out(&call);
        let said = ended.as_ref().err().copied();
        let outcome = self.log.end(event, ended);
        if let Some(slowest) = self.descriptors.slowest.take() {
            self.log.slowest(event, &slowest);
        }
        if let (Some(Errno::EIO | Errno::ENOSPC), Some(ino)) = (said, content_of(&call)) {
            self.log.lost(self.mount, ino);
        }
        outcome
    }

    /// The file that a name in the root directory stands for, opened once and kept open.
    pub(crate) fn file(&mut self, name: &str, flags: OpenFlags) -> Option<Open> {
        if let Some(open) = self.held.get(name.as_bytes()) {
            return Some(*open);
        }
        let ino = self.find(self.root, name)?;
        let open = self.open(ino, flags)?;
        self.held.insert(name.into(), open);
        Some(open)
    }

    /// Closes a file that [`Self::file`] has opened: it is opened anew when it is used again.
    pub(crate) fn leave(&mut self, name: &str) {
        if let Some(open) = self.held.remove(name.as_bytes()) {
            self.close(open);
        }
    }

    /// What a name stands for.
    pub(crate) fn find(&mut self, dir: Ino, name: &str) -> Option<Ino> {
        match self.call(Call::Lookup {
            dir,
            name: name.into(),
        }) {
            Some(Ok(Reply::Attr(attr))) => Some(attr.ino),
            _ => None,
        }
    }

    /// Opens an inode.
    pub(crate) fn open(&mut self, ino: Ino, flags: OpenFlags) -> Option<Open> {
        match self.call(Call::Open { ino, flags }) {
            Some(Ok(Reply::Opened(handle))) => Some(Open { ino, handle }),
            _ => None,
        }
    }

    /// Makes a file that must not exist, and opens it.
    pub(crate) fn create(&mut self, dir: Ino, name: &str) -> Option<Result<Open, FsError>> {
        let flags = OpenFlags {
            exclusive: true,
            ..UPDATE
        };
        let created = self.call(Call::Create {
            dir,
            name: name.into(),
            new: new(FileKind::Regular),
            flags,
        })?;
        Some(created.map(|reply| match reply {
            Reply::Created(attr, handle) => Open {
                ino: attr.ino,
                handle,
            },
            other => unreachable!("a create ends so: {other:?}"),
        }))
    }

    /// Closes a file.
    pub(crate) fn close(&mut self, Open { ino, handle }: Open) {
        let owner = Some(LockOwner(handle.0));
        self.call(Call::Release { ino, handle, owner });
    }

    /// Reads bytes. What lies in one page is read at one moment.
    pub(crate) fn read(
        &mut self,
        Open { ino, handle }: Open,
        offset: u64,
        size: u32,
    ) -> Option<Bytes> {
        match self.call(Call::Read {
            ino,
            handle,
            offset,
            size,
        }) {
            Some(Ok(Reply::Data(bytes))) => Some(bytes),
            _ => None,
        }
    }

    /// Writes bytes, at the end of the file where no offset is given. Whether all were taken.
    pub(crate) fn write(
        &mut self,
        Open { ino, handle }: Open,
        offset: Option<u64>,
        data: impl Into<Bytes>,
    ) -> bool {
        let (data, mapped) = (data.into(), false);
        let written = self.call(Call::Write {
            ino,
            handle,
            offset,
            data,
            mapped,
        });
        matches!(written, Some(Ok(_)))
    }

    /// Waits until what was written is durable.
    pub(crate) fn sync(&mut self, Open { ino, handle }: Open) -> bool {
        let synced = self.call(Call::Sync {
            ino,
            handle: Some(handle),
            data_only: false,
        });
        matches!(synced, Some(Ok(_)))
    }

    /// Sets the size of a file.
    pub(crate) fn resize(&mut self, Open { ino, handle }: Open, size: u64) -> bool {
        let (set, size, handle) = (SetAttr::default(), Some(size), Some(handle));
        matches!(
            self.call(Call::SetAttr {
                ino,
                set,
                size,
                handle
            }),
            Some(Ok(_))
        )
    }

    /// Locks all of a file for itself, if it is free. Waiting would keep the run from ending.
    pub(crate) fn lock(&mut self, Open { ino, handle }: Open, by: LockCall) -> bool {
        let (owner, lock) = (LockOwner(handle.0), by.range());
        let locked = self.call(Call::SetLock {
            ino,
            owner,
            lock,
            wait: false,
        });
        matches!(locked, Some(Ok(_)))
    }

    /// Frees that lock.
    pub(crate) fn unlock(&mut self, Open { ino, handle }: Open, by: LockCall) {
        let (owner, start, end) = (LockOwner(handle.0), by.range().start, by.range().end);
        self.call(Call::Unlock {
            ino,
            owner,
            start,
            end,
        });
    }

    /// Lists a directory: what it names.
    pub(crate) fn list(&mut self, ino: Ino) -> Vec<DirEntry> {
        let (handle, cookie, limit) = (Handle(0), Cookie::START, u32::MAX);
        match self.call(Call::ReadDir {
            ino,
            handle,
            cookie,
            limit,
            plus: false,
        }) {
            Some(Ok(Reply::Entries(entries))) => entries,
            _ => Vec::new(),
        }
    }

    /// Reads everything below a directory.
    pub(crate) fn read_back(&mut self, dir: Ino) {
        // Not only what is listed: else what has vanished would not be missed.
        let mut names = self.log.names_given(dir);
        names.extend(self.list(dir).into_iter().map(|entry| entry.name));
        for name in names {
            let Some(Ok(Reply::Attr(found))) = self.call(Call::Lookup { dir, name }) else {
                continue;
            };
            match found.kind {
                FileKind::Directory => self.read_back(found.ino),
                FileKind::Regular => self.read_whole(found.ino),
                _ => {}
            }
        }
    }

    fn read_whole(&mut self, ino: Ino) {
        let reading = OpenFlags {
            write: false,
            ..UPDATE
        };
        let (Some(Ok(Reply::Attr(attr))), Some(file)) =
            (self.call(Call::GetAttr { ino }), self.open(ino, reading))
        else {
            return;
        };
        for page in 0..=attr.size / PAGE {
            self.read(
                file,
                page * PAGE,
                u32::try_from(PAGE).expect("a page is small"),
            );
        }
        self.close(file);
    }

    /// Something outside the history that must be found at the end.
    pub(crate) fn promise(&self, what: String) {
        self.log.promise(what);
    }

    /// Something outside the history has failed, after so long.
    pub(crate) fn failure(&self, took: Duration, words: String) {
        self.log.failure(self.mount, took, words);
    }

    /// Makes system calls outside the history, and records their error if they fail.
    pub(crate) fn attempt<T>(&self, calls: impl FnOnce() -> Result<T>) -> Option<T> {
        let started = Instant::now();
        calls()
            .map_err(|error| self.failure(started.elapsed(), format!("{error:#}")))
            .ok()
    }

    /// Records that this client read wrong bytes outside the history.
    pub(crate) fn violation(&self, what: &str) {
        self.log
            .violation(format!("mount {}: {what}", self.mount.0));
    }

    /// The mount that this client uses.
    pub(crate) const fn mount(&self) -> ClientId {
        self.mount
    }

    /// All that was noted so far, by all clients.
    pub(crate) fn noted(&self) -> Noted {
        self.log.noted()
    }

    /// Does nothing for a while.
    pub(crate) fn rest(&self, span: Duration) {
        std::thread::sleep(span);
    }
}

/// The file whose content a call changes or saves.
const fn content_of(call: &Call) -> Option<Ino> {
    match call {
        Call::Read { ino, .. }
        | Call::Write { ino, .. }
        | Call::Allocate { ino, .. }
        | Call::Sync { ino, .. }
        | Call::SetAttr {
            ino, size: Some(_), ..
        }
        | Call::Release { ino, .. } => Some(*ino),
        _ => None,
    }
}
