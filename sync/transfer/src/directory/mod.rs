//! Local directories as sources and sinks.

mod attributes;
mod reader;
mod writer;

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

pub use self::attributes::Inode;
use crate::extract::Extractor;
use crate::resume::Marker;
use crate::walk::Walker;
use crate::{Resumable, Sink, Source};

/// Reads a directory, and the filesystems mounted below it. A file that changes meanwhile fails the copy.
pub fn reader(path: &Path) -> io::Result<Box<dyn Source>> {
    Ok(Box::new(Walker::new(
        reader::LocalTree::open(path)?,
        Vec::new(),
    )))
}

/// Writes into a directory, which is created or must be empty. It is private to the caller until the root's own entry
/// is applied, which happens last.
pub fn writer(path: &Path) -> io::Result<Box<dyn Sink>> {
    Ok(Box::new(Extractor::new(writer::Destination::open(path)?)?))
}

/// Like [`writer()`], but the directory may also hold an interrupted copy of the stream that `stream_id` identifies.
pub fn resumable_writer(path: &Path, stream_id: u64) -> io::Result<Box<dyn Resumable>> {
    let marker = Marker::new(stream_id);
    let destination = match writer::Destination::reopen(path) {
        Some(private) if marker.is_in(&private)? => private,
        _ => writer::Destination::open(path)?,
    };
    Ok(Box::new(Extractor::resumable(destination, marker)?))
}

/// A short path to a name in an open directory. Before Linux 6.13, no call on extended attributes takes both.
fn path_at(dir: &OwnedFd, name: &[u8]) -> PathBuf {
    Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(OsStr::from_bytes(name))
}

/// The names in an open directory, without `.` and `..`.
fn names_in(dir: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    for entry in rustix::fs::Dir::read_from(dir)? {
        names.push(entry?.file_name().to_bytes().to_vec());
    }
    names.retain(|name| name != b"." && name != b"..");
    Ok(names)
}
