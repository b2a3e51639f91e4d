//! Makes a volume equal to a snapshot of another, by writing only what differs from an earlier snapshot.
//!
//! A pass can be repeated after a crash at any point, with the same two snapshots. The first pass then keeps the data that it
//! had stored. See docs/design/volumes.md.

mod content;
mod destination;
mod difference;
mod listing;
mod queue;
mod renames;
mod tree;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use polyfs_driver::ClientHandle;
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::volume::VolumeOptions;

use super::Admission;
use super::session::Session;
use super::writer::Destination;
use crate::extract::Filesystem as _;
use crate::snapshot::{Snapshot, SnapshotReader};
use crate::{EntryPath, Error, Totals};

/// The counters of one pass. Another thread may read them while it runs.
#[derive(Debug, Default)]
pub struct Progress {
    entries: AtomicU64,
    bytes: AtomicU64,
    written: AtomicU64,
}

impl Progress {
    /// The part of the tree that has been compared or copied.
    pub fn totals(&self) -> Totals {
        Totals {
            entries: self.entries.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }

    /// The bytes of file data that had to be written.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }
}

fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

/// The only writer of a volume that follows another's snapshots.
pub struct Updater(Destination);

impl Updater {
    /// `root` is the root of the volume to write.
    pub fn new(client: ClientHandle, root: Ino, admission: Admission) -> io::Result<Self> {
        Destination::new(
            Session::new(client, root),
            VolumeOptions::default(),
            admission,
        )
        .map(Self)
    }

    /// Whether the root has no entries.
    pub fn is_empty(&self) -> io::Result<bool> {
        self.0.is_empty()
    }

    /// The value of the last [`Self::set_marker`].
    pub fn marker(&self) -> io::Result<Option<Vec<u8>>> {
        self.0.marker()
    }

    /// Durably stores or removes the caller's record of its passes, in an extended attribute of the root.
    pub fn set_marker(&self, value: Option<&[u8]>) -> Result<(), Error> {
        let saved = self.0.set_marker(value).and_then(|()| self.0.sync());
        saved.map_err(Error::writing(&EntryPath::default()))
    }

    /// Makes the tree durably equal to `target`. It must be equal to `base`, or empty without one. If `is_repeated`, it may
    /// also be what an interrupted call with the same snapshots has left.
    pub fn update(
        &self,
        reader: &dyn SnapshotReader,
        base: Option<VolumeEra>,
        target: VolumeEra,
        is_repeated: bool,
        progress: &Progress,
    ) -> Result<(), Error> {
        let pass = Pass {
            base: base.map(|it| Snapshot::new(reader, it)),
            target: Snapshot::new(reader, target),
            is_repeated,
            destination: &self.0,
            progress,
        };
        tree::update(pass)?;
        self.0.sync().map_err(Error::writing(&EntryPath::default()))
    }
}

/// What all steps of a pass share.
#[derive(Clone, Copy)]
struct Pass<'a> {
    base: Option<Snapshot<'a>>,
    target: Snapshot<'a>,
    is_repeated: bool,
    destination: &'a Destination,
    progress: &'a Progress,
}
