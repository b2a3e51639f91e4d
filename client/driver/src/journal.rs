//! Passes on what must outlive a crash of this process: the deferred queue, early replies, and which files have unsaved writes.

use polyfs_access::Access;
use polyfs_client::{Client, ClientConfig, ImportError, QueueUpdate, Unconfirmed};
use polyfs_net::runtime::Runtime;
use polyfs_schema::place::Ino;

use crate::ClientHandle;

/// Memory that outlives the client. Its methods run under the client's lock, before any reply or request that depends on
/// them, and must not block.
pub trait CrashJournal: Send + Sync {
    /// See [`Client::poll_unsaved`].
    fn set_unsaved(&self, ino: Ino, is_unsaved: bool);

    /// See [`Client::poll_queue_update`].
    fn update_queue(&self, update: QueueUpdate);

    /// See [`Client::poll_unconfirmed`].
    fn set_unconfirmed(&self, all: &[Unconfirmed]);
}

/// A crash between the steps must not hide a loss: writes may move from a file's buffer into the queue, and the changes of
/// a discarded queue become the errors of their files.
pub(crate) fn record(client: &mut Client, journal: &dyn CrashJournal) {
    let mut saved = Vec::new();
    while let Some((ino, is_unsaved)) = client.poll_unsaved() {
        match is_unsaved {
            true => journal.set_unsaved(ino, true),
            false => saved.push(ino),
        }
    }
    if let Some(update) = client.poll_queue_update() {
        journal.update_queue(update);
    }
    if let Some(all) = client.poll_unconfirmed() {
        journal.set_unconfirmed(all);
    }
    for ino in saved {
        journal.set_unsaved(ino, false);
    }
}

/// Creates a [`Client::rescuer`]. Give it the journal, then call [`ClientHandle::resume`] and [`ClientHandle::unmount`], which
/// ends when the queue has committed or is recorded as lost.
///
/// # Errors
/// If a record is unreadable.
pub fn rescue_through<R: Runtime>(
    access: &Access<R>,
    config: ClientConfig,
    records: &[Vec<u8>],
) -> Result<ClientHandle, ImportError> {
    let (seed, now) = (access.runtime().random(), access.runtime().now());
    let client = Client::rescuer(config, seed, now, records)?;
    Ok(crate::start(access, client, None))
}
