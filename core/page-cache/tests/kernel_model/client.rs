//! The file's true content, the mount's lease on it, and another mount that changes it.

use std::ops::Range;

use polyfs_page_cache::{Content, Event};

use crate::index;
use crate::world::World;

/// A change to a file's content.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Write(u64, Vec<u8>),
    Append(Vec<u8>),
    Truncate(u64),
    Extend(u64),
    Punch(Range<u64>),
}

impl Change {
    pub(crate) fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Write(_, data) if data.is_empty() => {}
            Self::Write(offset, data) => {
                Self::Extend(offset + data.len() as u64).apply(file);
                file[index(*offset)..][..data.len()].copy_from_slice(data);
            }
            Self::Append(data) => file.extend(data),
            Self::Truncate(size) => file.resize(index(*size), 0),
            Self::Extend(size) => file.resize(file.len().max(index(*size)), 0),
            Self::Punch(range) => {
                let range = within(file, range);
                file[range].fill(0);
            }
        }
    }
}

/// The part of `range` that exists.
pub(crate) fn within(file: &[u8], range: &Range<u64>) -> Range<usize> {
    index(range.start).min(file.len())..index(range.end).min(file.len())
}

pub(crate) struct Client {
    pub(crate) file: Vec<u8>,
    /// What the mount knows.
    pub(crate) known: Content,
    change: u64,
    pub(crate) remote_changes: u64,
    /// The other mount is waiting for the lease, or has it.
    pub(crate) is_contended: bool,
    /// The reported mtime never changes, so the kernel drops no pages because of it.
    holds_mtime: bool,
}

impl Client {
    pub(crate) const fn new(holds_mtime: bool) -> Self {
        Self {
            file: Vec::new(),
            known: Content {
                size: 0,
                generation: 0,
                change: 0,
                is_leased: false,
                accepts_writes: false,
                permissions: (0o644, 0, 0),
            },
            change: 0,
            remote_changes: 0,
            is_contended: false,
            holds_mtime,
        }
    }

    pub(crate) const fn size(&self) -> u64 {
        self.file.len() as u64
    }

    pub(crate) const fn mtime(&self) -> u64 {
        if self.holds_mtime {
            0
        } else {
            self.known.change
        }
    }

    /// Learns the size, which needs no lease.
    pub(crate) const fn stat(&mut self) -> u64 {
        (self.known.size, self.known.change) = (self.size(), self.change);
        self.size()
    }

    pub(crate) fn apply(&mut self, change: &Change) {
        change.apply(&mut self.file);
        self.change += 1;
        self.stat();
    }
}

impl World {
    pub(crate) fn is_leased(&self) -> bool {
        self.client.borrow().known.is_leased
    }

    /// A recalled lease serves calls until it is returned.
    pub(crate) async fn take_lease(&self) {
        self.tasks.pause().await;
        let is_available = || self.is_leased() || !self.client.borrow().is_contended;
        self.tasks.until(is_available).await;
        let mut client = self.client.borrow_mut();
        (client.known.is_leased, client.known.generation) = (true, client.remote_changes);
        client.known.accepts_writes = true;
        client.stat();
    }

    pub(crate) fn on_purged(&self, is_empty: bool) {
        self.client.borrow_mut().known.is_leased = !is_empty;
        self.client.borrow_mut().known.accepts_writes = !is_empty;
        self.dispatch(Event::PurgeAcknowledged);
        if !is_empty {
            self.dispatch(Event::Purge);
        }
    }

    /// Makes a change through the other mount.
    pub(crate) async fn change_remotely(&self, change: &Change) {
        self.client.borrow_mut().is_contended = true;
        if self.is_leased() {
            self.dispatch(Event::Purge);
        }
        self.tasks.until(|| !self.is_leased()).await;
        self.tasks.pause().await;
        self.trace(format_args!("remote {change:?}"));
        // The leader recalls the mount's view of the attributes.
        self.inode.invalidate_attributes();
        let mut client = self.client.borrow_mut();
        change.apply(&mut client.file);
        client.change += 1;
        client.remote_changes += 1;
        client.is_contended = false;
    }
}
