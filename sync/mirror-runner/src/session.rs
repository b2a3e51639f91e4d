//! Blocking, path-based calls on a client.

use std::io::{self, ErrorKind};
use std::ops::Deref;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use polyfs_driver::ClientHandle;
use polyfs_mirror::{TreePath, Xattrs};
use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Reply, XattrMode};
use polyfs_transfer::volume::session::{self as volume, OpenFile, unexpected};

/// Directory entries per request.
const PAGE_ENTRIES: u32 = 256;
/// After this, a session that cannot be closed is left to expire.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A client of a volume or snapshot, with the errors that a mirror expects.
#[derive(Clone)]
pub(crate) struct Session(volume::Session);

impl Deref for Session {
    type Target = volume::Session;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Session {
    pub(crate) const fn new(client: ClientHandle, root: Ino) -> Self {
        Self(volume::Session::with_errors(client, root, to_io))
    }

    pub(crate) fn stat(&self, ino: Ino) -> io::Result<Attr> {
        self.attr(Call::GetAttr { ino })
    }

    /// The directory that holds `path`, and the name in it. Symbolic links are not followed.
    pub(crate) fn locate(&self, path: &TreePath) -> io::Result<(Ino, Name)> {
        let mut names = path.components();
        let last = names.next_back().ok_or(ErrorKind::InvalidFilename)?;
        let mut dir = self.root;
        for name in names {
            let found = self
                .start(Call::Lookup {
                    dir,
                    name: name.to_vec(),
                })
                .attr()?;
            if found.kind != FileKind::Directory {
                return Err(ErrorKind::NotADirectory.into());
            }
            dir = found.ino;
        }
        Ok((dir, last.to_vec()))
    }

    /// lstat(2).
    pub(crate) fn lookup(&self, path: &TreePath) -> io::Result<Attr> {
        if path.is_root() {
            return self.stat(self.root);
        }
        let (dir, name) = self.locate(path)?;
        self.start(Call::Lookup { dir, name }).attr()
    }

    /// Opens a file or directory.
    pub(crate) fn open(&self, attr: &Attr, write: bool) -> io::Result<OpenFile> {
        match attr.kind == FileKind::Directory {
            true => self.open_dir(attr.ino),
            false => self.open_file(attr.ino, write),
        }
    }

    /// Visits a directory's entries. One that cannot be looked up has no attributes.
    pub(crate) fn list(
        &self,
        path: &TreePath,
        mut visit: impl FnMut(Name, Option<&Attr>),
    ) -> io::Result<()> {
        let attr = self.lookup(path)?;
        if attr.kind != FileKind::Directory {
            return Err(ErrorKind::NotADirectory.into());
        }
        let (dir, mut cookie) = (self.open(&attr, false)?, Cookie::DOT_DOT);
        loop {
            let page = Call::ReadDir {
                ino: dir.ino,
                handle: dir.handle,
                cookie,
                limit: PAGE_ENTRIES,
                plus: true,
            };
            let Reply::Entries(entries) = self.call(page)? else {
                return Err(unexpected());
            };
            // Listed attributes omit other mounts' buffered writes. For all other files, the cache answers these lookups.
            let lookups: Vec<_> = entries
                .iter()
                .map(|it| {
                    self.start(Call::Lookup {
                        dir: dir.ino,
                        name: it.name.clone(),
                    })
                })
                .collect();
            let is_last = entries.is_empty();
            for (entry, lookup) in entries.into_iter().zip(lookups) {
                cookie = entry.cookie;
                match if_present(lookup.attr()) {
                    Ok(None) => {}
                    Ok(Some(attr)) => visit(entry.name, Some(&attr)),
                    Err(error) if error.kind() == ErrorKind::Other => visit(entry.name, None),
                    Err(error) => return Err(error),
                }
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// The extended attributes of an inode.
    pub(crate) fn xattrs(&self, ino: Ino) -> io::Result<Xattrs> {
        let Reply::Names(names) = self.call(Call::ListXattr { ino })? else {
            return Err(unexpected());
        };
        let mut xattrs = Xattrs::new();
        for name in names {
            match self
                .start(Call::GetXattr {
                    ino,
                    name: name.clone(),
                })
                .data()
            {
                Err(error) if is_absent_xattr(&error) => {}
                value => drop(xattrs.insert(name, value?.to_vec())),
            }
        }
        Ok(xattrs)
    }

    /// Sets or removes an extended attribute.
    pub(crate) fn set_xattr(&self, ino: Ino, name: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        let (name, mode) = (name.to_vec(), XattrMode::Set);
        let call = match value.map(bytes::Bytes::copy_from_slice) {
            Some(value) => Call::SetXattr {
                ino,
                name,
                value,
                mode,
            },
            None => Call::RemoveXattr { ino, name },
        };
        match self.call(call) {
            Err(error) if is_absent_xattr(&error) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Ends the session, which returns its leases.
    pub(crate) fn close(&self) {
        let (sender, closed) = sync_channel::<()>(0);
        self.client.unmount(Box::new(move || drop(sender)));
        let _ = closed.recv_timeout(CLOSE_TIMEOUT);
    }
}

/// Turns the errors that prove a path's absence into `None`.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

fn is_absent_xattr(error: &io::Error) -> bool {
    error.get_ref().and_then(|it| it.downcast_ref()) == Some(&FsError::NoData)
}

fn to_io(error: FsError, waited: Duration) -> io::Error {
    let kind = match error {
        FsError::NotFound => ErrorKind::NotFound,
        FsError::Exists => ErrorKind::AlreadyExists,
        FsError::NotDirectory => ErrorKind::NotADirectory,
        FsError::IsDirectory => ErrorKind::IsADirectory,
        FsError::NotEmpty => ErrorKind::DirectoryNotEmpty,
        FsError::NameTooLong => ErrorKind::InvalidFilename,
        FsError::NoSpace => ErrorKind::StorageFull,
        FsError::QuotaExceeded => ErrorKind::QuotaExceeded,
        FsError::NoSuchAddress => ErrorKind::UnexpectedEof,
        FsError::Unsupported => ErrorKind::Unsupported,
        // An outage ends the round. Damage fails sooner, and concerns one file.
        FsError::Io if waited >= CALL_DEADLINE / 2 => {
            return io::Error::new(
                ErrorKind::TimedOut,
                "the cluster is unavailable; run `polyfs status` for the cause",
            );
        }
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, error)
}
