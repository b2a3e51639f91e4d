//! Blocking, path-based calls on a client.

use std::io::{self, ErrorKind};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use polyfs_driver::ClientHandle;
use polyfs_mirror::{TreePath, Xattrs};
use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Outcome, Reply, XattrMode};

/// Directory entries per request.
const PAGE_ENTRIES: u32 = 256;
/// After this, a session that cannot be closed is left to expire.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A client of a volume or snapshot.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) client: ClientHandle,
    pub(crate) root: Ino,
}

/// A call in flight.
pub(crate) struct PendingCall(Receiver<io::Result<Reply>>);

/// An open file or directory, which is released when dropped.
pub(crate) struct OpenFile {
    pub(crate) session: Session,
    pub(crate) ino: Ino,
    pub(crate) handle: Handle,
    is_directory: bool,
}

impl Session {
    /// Starts a call without waiting for it.
    pub(crate) fn start(&self, call: Call) -> PendingCall {
        let ((sender, receiver), started) = (sync_channel(1), Instant::now());
        let done = move |outcome: Outcome| {
            drop(sender.send(outcome.map_err(|error| to_io(error, started.elapsed()))))
        };
        self.client.call(call, Box::new(done));
        PendingCall(receiver)
    }

    pub(crate) fn call(&self, call: Call) -> io::Result<Reply> {
        self.start(call).wait()
    }

    pub(crate) fn attr(&self, ino: Ino) -> io::Result<Attr> {
        self.start(Call::GetAttr { ino }).attr()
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
            return self.attr(self.root);
        }
        let (dir, name) = self.locate(path)?;
        self.start(Call::Lookup { dir, name }).attr()
    }

    /// Opens a file or directory.
    pub(crate) fn open(&self, attr: &Attr, write: bool) -> io::Result<OpenFile> {
        let (ino, is_directory) = (attr.ino, attr.kind == FileKind::Directory);
        let flags = OpenFlags {
            write,
            ..OpenFlags::READ_WRITE
        };
        match self.call(if is_directory {
            Call::OpenDir { ino }
        } else {
            Call::Open { ino, flags }
        })? {
            Reply::Opened(handle) => Ok(OpenFile {
                session: self.clone(),
                ino,
                handle,
                is_directory,
            }),
            _ => Err(unexpected()),
        }
    }

    /// Makes a [`Call::Create`].
    pub(crate) fn create(&self, call: Call) -> io::Result<OpenFile> {
        match self.call(call)? {
            Reply::Created(Attr { ino, .. }, handle) => Ok(OpenFile {
                session: self.clone(),
                ino,
                handle,
                is_directory: false,
            }),
            _ => Err(unexpected()),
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

impl PendingCall {
    fn wait(self) -> io::Result<Reply> {
        self.0
            .recv()
            .map_err(|_| io::Error::from(ErrorKind::NotConnected))?
    }

    /// Waits for attributes.
    pub(crate) fn attr(self) -> io::Result<Attr> {
        match self.wait()? {
            Reply::Attr(attr) => Ok(attr),
            _ => Err(unexpected()),
        }
    }

    /// Waits for data.
    pub(crate) fn data(self) -> io::Result<bytes::Bytes> {
        match self.wait()? {
            Reply::Data(data) => Ok(data),
            _ => Err(unexpected()),
        }
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let (ino, handle) = (self.ino, self.handle);
        self.session.start(match self.is_directory {
            true => Call::ReleaseDir { handle },
            false => Call::Release {
                ino,
                handle,
                owner: None,
            },
        });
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

pub(crate) fn unexpected() -> io::Error {
    io::Error::other("unexpected response from the cluster")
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
