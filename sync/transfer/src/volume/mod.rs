//! Volumes as sources and sinks, through a client and without a mount.
//!
//! The client's executor must run on another thread than the copy.

mod reader;
pub mod session;
mod update;
mod writer;

use std::io;
use std::sync::Arc;

use polyfs_driver::ClientHandle;
use polyfs_schema::place::Ino;
use polyfs_schema::volume::VolumeOptions;

use self::session::Session;
pub use self::update::{Progress, Updater};
use crate::extract::Extractor;
use crate::resume::Marker;
use crate::walk::Walker;
use crate::{EntryPath, Resumable, Sink, Source};

/// Blocks until a writer may add this many bytes to its volume, or fails.
pub type Admission = Arc<dyn Fn(u64) -> io::Result<()> + Send + Sync>;

/// Reads the tree below `root`, or only the `selected` paths if there are any. It must not change, so the client should be one of a snapshot.
pub fn reader(client: ClientHandle, root: Ino, selected: Vec<EntryPath>) -> Box<dyn Source> {
    Box::new(Walker::new(
        reader::VolumeTree(Session::new(client, root)),
        selected,
    ))
}

/// Writes into the empty directory `root`. The owner, group and mode in `options` override those of the root's entry.
pub fn writer(
    client: ClientHandle,
    root: Ino,
    options: VolumeOptions,
    admission: Admission,
) -> io::Result<Box<dyn Sink>> {
    let destination = writer::Destination::new(Session::new(client, root), options, admission)?;
    Ok(Box::new(Extractor::new(destination)?))
}

/// Writes into `root`, which is empty or holds an interrupted copy of the stream that `stream_id` identifies. Fails with
/// `DirectoryNotEmpty` otherwise.
pub fn resumable_writer(
    client: ClientHandle,
    root: Ino,
    stream_id: u64,
    admission: Admission,
) -> io::Result<Box<dyn Resumable>> {
    let (session, marker) = (Session::new(client, root), Marker::new(stream_id));
    let destination = writer::Destination::new(session, VolumeOptions::default(), admission)?;
    if !marker.is_in(&destination)? && !destination.is_empty()? {
        return Err(io::ErrorKind::DirectoryNotEmpty.into());
    }
    Ok(Box::new(Extractor::resumable(destination, marker)?))
}
