//! The interface through which a backup reads a snapshot.

use std::io;

use bytes::Bytes;
use polyfs_schema::clone::{CloneQuery, CloneReply};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::request::{ChunkName, ChunkRead};
use polyfs_schema::snapshot::{Era, VolumeEra};

/// A request in flight. Calling it waits for the result.
pub type Pending<T> = Box<dyn FnOnce() -> io::Result<T> + Send>;

/// Queries of a cluster's regions at a snapshot. Each call only starts a request.
pub trait SnapshotReader: Sync {
    /// Exports a page of a directory or an inode, as for a clone.
    fn export(&self, snapshot: VolumeEra, query: CloneQuery) -> Pending<CloneReply>;

    /// Reads a range of a chunk. Lost data is an error.
    fn read(&self, snapshot: VolumeEra, read: ChunkRead) -> Pending<Bytes>;

    /// The pages of each chunk that may differ from those at its earlier snapshot. The chunks are sorted by place, and the
    /// result may cover only the first few.
    fn changes(&self, snapshot: VolumeEra, chunks: Vec<(ChunkName, Era)>)
    -> Pending<Vec<PageMask>>;
}

pub(crate) fn unexpected() -> io::Error {
    io::Error::other("unexpected response from the cluster")
}
