//! Blocking calls on a client.

use std::io::{self, ErrorKind};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use polyfs_driver::ClientHandle;
use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, Outcome, Reply};

/// The client returns EIO at once for lost content, and after its timeout for an outage.
const LOSS_DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct Session {
    client: ClientHandle,
    pub(super) root: Ino,
}

/// A call in flight.
pub(super) struct Pending(Receiver<Outcome>);

/// An open regular file, which is released when dropped.
pub(super) struct OpenFile {
    pub(super) session: Session,
    pub(super) ino: Ino,
    pub(super) handle: Handle,
}

impl Session {
    pub(super) const fn new(client: ClientHandle, root: Ino) -> Self {
        Self { client, root }
    }

    pub(super) fn start(&self, call: Call) -> Pending {
        let (sender, receiver) = sync_channel(1);
        let done = move |outcome| drop(sender.send(outcome));
        self.client.call(call, Box::new(done));
        Pending(receiver)
    }

    pub(super) fn call(&self, call: Call) -> io::Result<Reply> {
        self.start(call).reply()
    }

    /// Makes a call that returns attributes.
    pub(super) fn attr(&self, call: Call) -> io::Result<Attr> {
        match self.call(call)? {
            Reply::Attr(attr) => Ok(attr),
            _ => Err(unexpected()),
        }
    }

    /// Makes a call that returns a handle.
    pub(super) fn handle(&self, call: Call) -> io::Result<Handle> {
        match self.call(call)? {
            Reply::Opened(handle) => Ok(handle),
            _ => Err(unexpected()),
        }
    }

    /// Whether the client has discarded a write or a deferred change that it had accepted.
    pub(super) fn has_lost_changes(&self) -> bool {
        self.client.write_losses() > 0 || self.client.deferred_stats().losses > 0
    }
}

impl Pending {
    /// Lost content is `InvalidData`.
    fn reply(self) -> io::Result<Reply> {
        let start = Instant::now();
        match self.0.recv() {
            Ok(Err(FsError::Io)) if start.elapsed() < LOSS_DELAY_MAX => Err(lost()),
            Ok(Err(FsError::Io)) => Err(io::Error::new(ErrorKind::TimedOut, FsError::Io)),
            outcome => outcome.unwrap_or(Err(FsError::Io)).map_err(to_io),
        }
    }

    pub(super) fn data(self) -> io::Result<Bytes> {
        match self.reply()? {
            Reply::Data(data) => Ok(data),
            _ => Err(unexpected()),
        }
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        self.session.start(Call::Release {
            ino: self.ino,
            handle: self.handle,
            owner: None,
        });
    }
}

pub(super) fn lost() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, FsError::Io)
}

pub(super) fn unexpected() -> io::Error {
    io::Error::other("unexpected response from the cluster")
}

/// Keeps the cause for [`crate::Error::of_volume`].
fn to_io(error: FsError) -> io::Error {
    let kind = match error {
        FsError::NotFound => ErrorKind::NotFound,
        FsError::Exists => ErrorKind::AlreadyExists,
        FsError::NotDirectory => ErrorKind::NotADirectory,
        FsError::IsDirectory => ErrorKind::IsADirectory,
        FsError::NoSuchAddress => ErrorKind::UnexpectedEof,
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, error)
}
