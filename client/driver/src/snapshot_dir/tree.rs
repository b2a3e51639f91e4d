//! What each call does in `.snapshots`. Handles carry no state, so a mount's next worker needs none.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use polyfs_client::diagnosis::IoCause;
use polyfs_client::snapshot_numbers::{DIRECTORY, is_virtual, translate};
use polyfs_collections::SortedMap;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::snapshot::{Era, SnapshotName};
use polyfs_schema::vfs::{Call, DirEntry, Handle, OpenFlags, Outcome, Reply};
use polyfs_schema::volume::check_name;

use super::readers::{self, Reader, Readers, io_error};
use crate::handle::ClientHandle;

const DIRECTORY_MODE: u16 = 0o555;
/// The kernel enforces it. It never caches the name `.snapshots`, so each path through it sees the current mode.
const RESTRICTED_MODE: u16 = 0o500;

pub(super) struct Tree {
    mount: ClientHandle,
    /// The mounted directory, which is also the top of each snapshot.
    root: Ino,
    pub(super) readers: Arc<Readers>,
    /// The master has shown `.snapshots`, so that only the volume's setting can hide it again.
    was_shown: AtomicBool,
    /// Whether each snapshot contains the mounted subdirectory.
    has_root: Mutex<SortedMap<Era, bool>>,
}

impl Tree {
    pub(super) fn new(mount: ClientHandle, root: Ino) -> Self {
        Self {
            readers: Readers::new(mount.clone()),
            mount,
            root,
            was_shown: AtomicBool::new(false),
            has_root: Mutex::default(),
        }
    }

    pub(super) async fn run(&self, subject: Ino, era: Option<Era>, call: Call) -> Outcome {
        if let Some(outcome) = fixed_outcome(&call) {
            return outcome;
        }
        if subject == DIRECTORY {
            return self.in_directory(call).await;
        }
        let reader = self.readers.of_era(era.ok_or(FsError::Stale)?).await?;
        self.in_snapshot(&reader, call).await
    }

    async fn in_directory(&self, call: Call) -> Outcome {
        match call {
            Call::Lookup { name, .. } if name == b"." => {
                let settings = self.mount.volume_settings();
                if !settings.shows_snapshots() || !self.was_shown.load(Ordering::Relaxed) {
                    self.readers.list(Some("")).await?;
                    self.was_shown.store(true, Ordering::Relaxed);
                }
                self.directory_attr().await
            }
            Call::Lookup { name, .. } => {
                let name = String::from_utf8_lossy(&name);
                check_name(&name).map_err(|_| FsError::NotFound)?;
                let found = self.readers.list(Some(&*name)).await?;
                let top = self.top(found.first().ok_or(FsError::NotFound)?).await?;
                top.map(Reply::Attr).ok_or(FsError::NotFound)
            }
            Call::GetAttr { .. } => self.directory_attr().await,
            Call::ReadDir { cookie, .. } => self.list(cookie).await.map(Reply::Entries),
            Call::GetXattr { .. } => Err(FsError::NoData),
            Call::ListXattr { .. } => Ok(Reply::Names(Vec::new())),
            _ => Err(FsError::IsDirectory),
        }
    }

    async fn root_attr(&self) -> Result<Attr, FsError> {
        match readers::call(&self.mount, Call::GetAttr { ino: self.root }).await? {
            Reply::Attr(attr) => Ok(attr),
            _ => Err(io_error(IoCause::UnexpectedResponse)),
        }
    }

    async fn directory_attr(&self) -> Outcome {
        let root = self.root_attr().await?;
        let (mode, uid, gid) = match self.readers.is_restricted().await? {
            true => (RESTRICTED_MODE, 0, 0),
            false => (DIRECTORY_MODE, root.uid, root.gid),
        };
        Ok(Reply::Attr(Attr {
            ino: DIRECTORY,
            mode,
            uid,
            gid,
            // To find(1), this means that the number of subdirectories is unknown.
            nlink: 1,
            size: 0,
            allocated: 0,
            parent: self.root,
            ..root
        }))
    }

    /// The mounted directory in a snapshot, if it existed then.
    async fn top(&self, snapshot: &SnapshotName) -> Result<Option<Attr>, FsError> {
        let reader = self.readers.of(snapshot);
        let ino = translate(reader.era, self.root);
        match self.in_snapshot(&reader, Call::GetAttr { ino }).await {
            Ok(Reply::Attr(attr)) => Ok(Some(attr)),
            Ok(_) | Err(FsError::NotFound | FsError::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn contains_root(&self, snapshot: &SnapshotName) -> Result<bool, FsError> {
        let known = self.has_root.lock().get(&snapshot.id.era).copied();
        let has_root = match known {
            Some(known) => known,
            None => self.top(snapshot).await?.is_some(),
        };
        self.has_root.lock().insert(snapshot.id.era, has_root);
        Ok(has_root)
    }

    /// Cookies derive from eras, so a removal during a listing skips no other snapshot.
    async fn list(&self, after: Cookie) -> Result<Vec<DirEntry>, FsError> {
        let all = self.readers.list(None).await?;
        self.has_root
            .lock()
            .retain(|era, _| all.binary_search_by_key(era, |it| it.id.era).is_ok());
        let is_whole_volume = self.root_attr().await?.parent == self.root;
        let mut entries = vec![
            entry(Cookie::DOT, ".", DIRECTORY),
            entry(Cookie::DOT_DOT, "..", self.root),
        ];
        for snapshot in &all {
            if is_whole_volume || self.contains_root(snapshot).await? {
                let era = snapshot.id.era;
                let cookie = Cookie(Cookie::DOT_DOT.0 + 1 + era.0);
                entries.push(entry(cookie, &snapshot.name, translate(era, self.root)));
            }
        }
        entries.retain(|it| it.cookie > after);
        Ok(entries)
    }

    async fn in_snapshot(&self, reader: &Reader, mut call: Call) -> Outcome {
        let (client, era) = (&reader.client, reader.era);
        let (ino, handle) = match &mut call {
            Call::Read { ino, handle, .. } | Call::Seek { ino, handle, .. } => (ino, Some(handle)),
            Call::Lookup { dir: ino, .. }
            | Call::GetAttr { ino }
            | Call::ReadLink { ino }
            | Call::ReadDir { ino, .. }
            | Call::GetXattr { ino, .. }
            | Call::ListXattr { ino } => (ino, None),
            _ => return Err(FsError::Unsupported),
        };
        *ino = translate(era, *ino);
        let ino = *ino;
        if let Some(handle) = handle {
            *handle = open(client, ino).await?;
            let (handle, owner) = (*handle, None);
            let outcome = readers::call(client, call).await;
            client.call(Call::Release { ino, handle, owner }, Box::new(drop));
            return outcome;
        }
        let mut reply = readers::call(client, call).await?;
        match &mut reply {
            Reply::Attr(attr) => *attr = shown_attr(translate(era, attr.ino), attr),
            Reply::Entries(entries) => {
                for entry in entries {
                    entry.ino = match ino == self.root && entry.cookie == Cookie::DOT_DOT {
                        true => DIRECTORY,
                        false => translate(era, entry.ino),
                    };
                    if let Some(attr) = &mut entry.attr {
                        *attr = shown_attr(entry.ino, attr);
                    }
                }
            }
            _ => {}
        }
        Ok(reply)
    }
}

/// The kernel opens a device node without a request, and no administrator can remove one from a snapshot. So each gets
/// the number 0, which no driver has.
const fn shown_attr(ino: Ino, stored: &Attr) -> Attr {
    Attr {
        ino,
        rdev: 0,
        ..*stored
    }
}

/// Only a file's first open needs a request.
async fn open(client: &ClientHandle, ino: Ino) -> Result<Handle, FsError> {
    let flags = OpenFlags {
        read: true,
        ..OpenFlags::default()
    };
    match readers::call(client, Call::Open { ino, flags }).await? {
        Reply::Opened(handle) => Ok(handle),
        _ => Err(io_error(IoCause::UnexpectedResponse)),
    }
}

fn entry(cookie: Cookie, name: &str, ino: Ino) -> DirEntry {
    DirEntry {
        cookie,
        name: name.into(),
        ino,
        kind: FileKind::Directory,
        attr: None,
    }
}

/// The outcome of a call that reads nothing.
fn fixed_outcome(call: &Call) -> Option<Outcome> {
    Some(match call {
        Call::Link { to_dir, .. } if !is_virtual(*to_dir) => Err(FsError::CrossVolume),
        Call::Open { flags, .. } if flags.write || flags.truncate => Err(FsError::ReadOnly),
        Call::Open { .. } | Call::OpenDir { .. } => Ok(Reply::Opened(Handle(0))),
        Call::SetAttr { .. }
        | Call::Make { .. }
        | Call::Unlink { .. }
        | Call::RemoveDir { .. }
        | Call::Rename { .. }
        | Call::Link { .. }
        | Call::Create { .. }
        | Call::Write { .. }
        | Call::SetXattr { .. }
        | Call::RemoveXattr { .. }
        | Call::Allocate { .. } => Err(FsError::ReadOnly),
        Call::TestLock { .. } => Ok(Reply::Lock(None)),
        Call::Flush { .. }
        | Call::Release { .. }
        | Call::Sync { .. }
        | Call::SetLock { .. }
        | Call::Unlock { .. } => Ok(Reply::Done),
        _ => return None,
    })
}
