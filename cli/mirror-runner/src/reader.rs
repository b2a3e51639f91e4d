//! Reads one version of a volume's file, with read-ahead, and fails as soon as the file changes.

use std::collections::VecDeque;
use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use polyfs_mirror::Version;
use polyfs_schema::attr::Attr;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::vfs::Call;
use polyfs_transfer::volume::session::{OpenFile, Pending};

/// Reads in flight per file.
const READ_AHEAD: usize = 3;

/// A file's version. The fence covers a writer that overwrote data and died before it committed the mtime.
pub(crate) fn version(attr: &Attr) -> Version {
    Version::of_numbers(&[attr.ino.0, attr.change, attr.fence.0, attr.size])
}

pub(crate) struct FileReader<F> {
    file: OpenFile,
    version: Version,
    size: u64,
    /// The offset of the next request.
    offset: u64,
    requests: VecDeque<Pending>,
    verified: Bytes,
    /// Makes the error for a file that has changed. Without it, the caller checks.
    on_change: Option<F>,
}

impl<F: Fn() -> io::Error> FileReader<F> {
    /// Reads the version that `attr` describes, from `offset`.
    pub(crate) fn new(file: OpenFile, attr: &Attr, offset: u64, on_change: Option<F>) -> Self {
        Self {
            file,
            version: version(attr),
            size: attr.size,
            offset,
            requests: VecDeque::new(),
            verified: Bytes::new(),
            on_change,
        }
    }

    fn next_block(&mut self) -> io::Result<Bytes> {
        let (session, ino, handle) = (&self.file.session, self.file.ino, self.file.handle);
        while self.requests.len() < READ_AHEAD && self.offset < self.size {
            let (offset, length) = (self.offset, CHUNK_BYTES.min(self.size - self.offset));
            let size = u32::try_from(length).expect("at most one chunk");
            self.requests.push_back(session.start(Call::Read {
                ino,
                handle,
                offset,
                size,
            }));
            self.offset += length;
        }
        let Some(request) = self.requests.pop_front() else {
            return Ok(Bytes::new());
        };
        let block = request.data()?;
        // Each block is checked, because an interrupted transfer resumes after the blocks that it has received.
        if let Some(on_change) = &self.on_change
            && version(&session.attr(Call::GetAttr { ino })?) != self.version
        {
            return Err(on_change());
        }
        Ok(block)
    }
}

impl<F: Fn() -> io::Error> Read for FileReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.verified.is_empty() {
            self.verified = self.next_block()?;
        }
        (&mut self.verified).reader().read(buffer)
    }
}
