//! Tests of the tar format and of local directories. The acceptance test `import-export` covers volumes.

mod archives;
mod compressed;
mod directories;
mod foreign;
mod losses;

use std::io::Cursor;
use std::os::unix::fs::MetadataExt as _;

use polyfs_schema::time::Timestamp;

use crate::recording::Recording;
use crate::{Entry, EntryPath, Error, Kind, Layout, Metadata, copy, tar};

fn path(text: impl AsRef<[u8]>) -> EntryPath {
    EntryPath::parse(text.as_ref()).unwrap()
}

/// An entry that the user who runs the tests may create.
fn entry(name: impl AsRef<[u8]>, kind: Kind) -> (Entry, Vec<u8>) {
    let caller = std::fs::metadata("/proc/self").unwrap();
    let time = |seconds| Timestamp { seconds, nanos: 7 };
    let metadata = Metadata {
        mode: match kind {
            Kind::Symlink(_) => 0o777,
            _ => 0o750,
        },
        uid: caller.uid(),
        gid: caller.gid(),
        atime: time(1_000_000),
        mtime: time(2_000_000),
        ..Metadata::default()
    };
    let entry = Entry {
        path: path(name),
        kind,
        metadata,
    };
    (entry, Vec::new())
}

fn file(name: impl AsRef<[u8]>, data: &[u8]) -> (Entry, Vec<u8>) {
    let layout = Layout::dense(data.len() as u64).unwrap();
    (entry(name, Kind::File(layout)).0, data.to_vec())
}

fn encode(recording: &Recording) -> Vec<u8> {
    let mut archive = Vec::new();
    let mut sink = tar::writer(Box::new(&mut archive), |_| {});
    copy(&mut recording.clone(), &mut *sink, &|_| {}).unwrap();
    drop(sink);
    archive
}

fn decode(archive: &[u8]) -> Result<Recording, Error> {
    Recording::of(&mut *tar::reader(Box::new(Cursor::new(archive.to_vec()))))
}

/// Overwrites a field of the header with which `archive` begins, and corrects its checksum.
fn patch_header(archive: &mut [u8], offset: usize, bytes: &[u8]) {
    archive[offset..][..bytes.len()].copy_from_slice(bytes);
    archive[148..156].fill(b' ');
    let sum: u32 = archive[..512].iter().copied().map(u32::from).sum();
    archive[148..154].copy_from_slice(format!("{sum:06o}").as_bytes());
}

/// A file's bytes, with zeros for its holes.
fn expand((entry, data): &(Entry, Vec<u8>)) -> Vec<u8> {
    let Kind::File(layout) = &entry.kind else {
        panic!("{} is not a file", entry.path);
    };
    let index = |offset| usize::try_from(offset).unwrap();
    let (mut content, mut data) = (vec![0; index(layout.size())], &data[..]);
    for extent in layout.extents() {
        let piece = data.split_off(..index(extent.end - extent.start)).unwrap();
        content[index(extent.start)..index(extent.end)].copy_from_slice(piece);
    }
    assert!(data.is_empty());
    content
}
