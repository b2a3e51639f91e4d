//! Blocking calls on a client.

use std::io::{self, ErrorKind};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use polyfs_driver::ClientHandle;
use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Outcome, Reply};

/// The client returns EIO at once for lost content, and after its timeout for an outage.
const LOSS_DELAY_MAX: Duration = Duration::from_secs(10);

/// Converts the error of a call that took this long.
pub type ErrorMapper = fn(FsError, Duration) -> io::Error;

/// A client of a volume or snapshot. Every method that returns a `Result` fails if its call does.
#[derive(Clone)]
pub struct Session {
    /// Its executor must run on another thread.
    pub client: ClientHandle,
    /// The root directory.
    pub root: Ino,
    to_io: ErrorMapper,
}

/// A call in flight.
pub struct Pending(Receiver<io::Result<Reply>>);

/// An open file or directory, which is released when dropped.
pub struct OpenFile {
    /// The session that opened it.
    pub session: Session,
    /// Its inode.
    pub ino: Ino,
    /// Its handle.
    pub handle: Handle,
    is_directory: bool,
}

impl Session {
    /// A session of a copy, to which lost content is `InvalidData`.
    pub(super) const fn new(client: ClientHandle, root: Ino) -> Self {
        Self::with_errors(client, root, to_io)
    }

    /// A session whose caller decides what its errors mean.
    #[must_use]
    pub const fn with_errors(client: ClientHandle, root: Ino, to_io: ErrorMapper) -> Self {
        Self {
            client,
            root,
            to_io,
        }
    }

    /// Starts a call without waiting for it.
    pub fn start(&self, call: Call) -> Pending {
        let ((sender, receiver), to_io) = (sync_channel(1), self.to_io);
        // Measured until the completion: the caller may wait for earlier calls first, and so for this one not at all.
        let started = Instant::now();
        let done = move |outcome: Outcome| {
            drop(sender.send(outcome.map_err(|error| to_io(error, started.elapsed()))));
        };
        self.client.call(call, Box::new(done));
        Pending(receiver)
    }

    /// Makes a call, and waits for it.
    pub fn call(&self, call: Call) -> io::Result<Reply> {
        self.start(call).reply()
    }

    /// Makes a call that returns attributes.
    pub fn attr(&self, call: Call) -> io::Result<Attr> {
        self.start(call).attr()
    }

    /// Makes a call that returns a handle.
    pub(super) fn handle(&self, call: Call) -> io::Result<Handle> {
        match self.call(call)? {
            Reply::Opened(handle) => Ok(handle),
            _ => Err(unexpected()),
        }
    }

    /// Opens a regular file.
    pub fn open_file(&self, ino: Ino, write: bool) -> io::Result<OpenFile> {
        let flags = OpenFlags {
            write,
            ..OpenFlags::READ_WRITE
        };
        Ok(self.opened(ino, self.handle(Call::Open { ino, flags })?, false))
    }

    /// Opens a directory.
    pub fn open_dir(&self, ino: Ino) -> io::Result<OpenFile> {
        Ok(self.opened(ino, self.handle(Call::OpenDir { ino })?, true))
    }

    /// Makes a [`Call::Create`].
    pub fn create(&self, call: Call) -> io::Result<OpenFile> {
        match self.call(call)? {
            Reply::Created(attr, handle) => Ok(self.opened(attr.ino, handle, false)),
            _ => Err(unexpected()),
        }
    }

    fn opened(&self, ino: Ino, handle: Handle, is_directory: bool) -> OpenFile {
        OpenFile {
            session: self.clone(),
            ino,
            handle,
            is_directory,
        }
    }

    /// Whether the client has discarded a write or a deferred change that it had accepted.
    pub(super) fn has_lost_changes(&self) -> bool {
        self.client.write_losses() > 0 || self.client.deferred_stats().losses > 0
    }
}

impl Pending {
    fn reply(self) -> io::Result<Reply> {
        let stopped = |_| io::Error::new(ErrorKind::NotConnected, FsError::Io);
        self.0.recv().map_err(stopped)?
    }

    /// Waits for attributes.
    pub fn attr(self) -> io::Result<Attr> {
        match self.reply()? {
            Reply::Attr(attr) => Ok(attr),
            _ => Err(unexpected()),
        }
    }

    /// Waits for data.
    pub fn data(self) -> io::Result<Bytes> {
        match self.reply()? {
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

pub(super) fn lost() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, FsError::Io)
}

/// The error for a reply of the wrong type.
#[must_use]
pub fn unexpected() -> io::Error {
    io::Error::other("unexpected response from the cluster")
}

/// Keeps the cause for [`crate::Error::of_volume`].
fn to_io(error: FsError, waited: Duration) -> io::Error {
    let kind = match error {
        FsError::Io if waited < LOSS_DELAY_MAX => return lost(),
        FsError::Io => ErrorKind::TimedOut,
        FsError::NotFound => ErrorKind::NotFound,
        FsError::Exists => ErrorKind::AlreadyExists,
        FsError::NotDirectory => ErrorKind::NotADirectory,
        FsError::IsDirectory => ErrorKind::IsADirectory,
        FsError::NoSuchAddress => ErrorKind::UnexpectedEof,
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, error)
}
