//! Blocking calls on a client.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use polyfs_driver::ClientHandle;
use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, Outcome, Reply};

/// The client returns EIO at once for lost content, and after its timeout for an outage or for a page that is damaged on
/// every replica.
const LOSS_DELAY_MAX: Duration = Duration::from_secs(10);
/// So many timeouts without any data between them mean an outage.
const TIMEOUTS_MAX: u32 = 5;

#[derive(Clone)]
pub(super) struct Session {
    client: ClientHandle,
    pub(super) root: Ino,
    /// The timeouts since the last successful read.
    timeouts: Arc<AtomicU32>,
}

/// A call in flight.
pub(super) struct Pending {
    receiver: Receiver<Outcome>,
    timeouts: Arc<AtomicU32>,
}

/// An open regular file, which is released when dropped.
pub(super) struct OpenFile {
    pub(super) session: Session,
    pub(super) ino: Ino,
    pub(super) handle: Handle,
}

impl Session {
    pub(super) fn new(client: ClientHandle, root: Ino) -> Self {
        Self {
            client,
            root,
            timeouts: Arc::default(),
        }
    }

    pub(super) fn start(&self, call: Call) -> Pending {
        let (sender, receiver) = sync_channel(1);
        let done = move |outcome| drop(sender.send(outcome));
        self.client.call(call, Box::new(done));
        let timeouts = Arc::clone(&self.timeouts);
        Pending { receiver, timeouts }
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
    fn reply(self) -> io::Result<Reply> {
        let start = Instant::now();
        let outcome = self.receiver.recv().map_err(|_| to_io(FsError::Io))?;
        classify(outcome, start.elapsed(), &self.timeouts)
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

/// Reports lost content as `InvalidData`, and an outage as another error.
fn classify(outcome: Outcome, waited: Duration, timeouts: &AtomicU32) -> io::Result<Reply> {
    match &outcome {
        Ok(Reply::Data(_)) => timeouts.store(0, Ordering::Relaxed),
        Err(FsError::Io)
            if waited < LOSS_DELAY_MAX
                || timeouts.fetch_add(1, Ordering::Relaxed) + 1 < TIMEOUTS_MAX =>
        {
            return Err(lost());
        }
        _ => {}
    }
    outcome.map_err(to_io)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_series_of_timeouts_is_an_outage() {
        let timeouts = AtomicU32::new(0);
        let is_loss = |seconds| {
            let result = classify(Err(FsError::Io), Duration::from_secs(seconds), &timeouts);
            result.is_err_and(|it| it.kind() == ErrorKind::InvalidData)
        };
        for _ in 0..2 {
            assert!([30, 0, 30, 0, 0, 30, 30].into_iter().all(is_loss));
            assert!(!is_loss(30));
            classify(Ok(Reply::Data(Bytes::new())), Duration::ZERO, &timeouts).unwrap();
        }
    }
}
