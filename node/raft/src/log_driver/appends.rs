//! The stages of an append on its way into the log, and the callers that wait for it.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use futures::channel::oneshot;
use openraft::storage::IOFlushed;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_store::extents::Pin;
use polyfs_store::wal::LogError;

use crate::types::TypeConfig;

/// A caller that waits for a record to be durable.
pub(crate) enum Waiter<R: Runtime> {
    Flushed(IOFlushed<TypeConfig<R>>),
    Oneshot(oneshot::Sender<Result<(), LogError>>),
}

impl<R: Runtime> Waiter<R> {
    pub(super) fn complete(self, result: Result<(), LogError>) {
        match self {
            Self::Flushed(callback) => callback.io_completed(result.map_err(io::Error::other)),
            // The caller may have stopped waiting.
            Self::Oneshot(sender) => drop(sender.send(result)),
        }
    }
}

/// An append that waits for its payloads to be in extents.
pub(super) struct Staged<R: Runtime> {
    pub(super) group: GroupId,
    pub(super) entries: VecDeque<StagedEntry>,
    pub(super) waiter: Option<Waiter<R>>,
}

/// An append whose payloads are in extents, one pin or none for each of its entries.
pub(super) struct Stored<R: Runtime> {
    pub(super) append: Staged<R>,
    pub(super) pins: Pins,
}

/// One for each entry of an append, where its payload has an extent.
pub(super) type Pins = VecDeque<Option<Pin>>;

/// An entry to be appended.
pub(crate) struct NewEntry {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) head: Bytes,
    pub(crate) payload: Bytes,
}

/// An entry that is not in the index yet.
#[derive(Clone)]
pub(crate) struct StagedEntry {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) head: Bytes,
    pub(crate) payload: Bytes,
    /// Identifies its append. An entry that replaces a truncated one has another number.
    pub(super) stage: u64,
}

impl<R: Runtime> Staged<R> {
    pub(super) fn payload_bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.payload.len()).sum()
    }
}
