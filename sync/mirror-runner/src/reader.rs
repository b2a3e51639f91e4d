//! Reads one version of a volume's file, with read-ahead, and fails as soon as the file changes.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;

use bytes::{Buf as _, Bytes};
use polyfs_mirror::Version;
use polyfs_mirror::sparse::Sparse;
use polyfs_schema::attr::Attr;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::vfs::{Call, Reply, SeekWhat};
use polyfs_transfer::volume::session::{OpenFile, Pending, unexpected};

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
    /// The current or next range with data. From `offset` to its start is a hole.
    extent: Range<u64>,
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
            extent: match attr.size.saturating_sub(attr.allocated) > CHUNK_BYTES {
                true => offset..offset,
                false => offset..attr.size,
            },
            requests: VecDeque::new(),
            verified: Bytes::new(),
            on_change,
        }
    }

    fn next_block(&mut self) -> io::Result<Bytes> {
        let (session, ino, handle) = (&self.file.session, self.file.ino, self.file.handle);
        while self.requests.len() < READ_AHEAD && self.offset < self.extent.end {
            let (offset, length) = (self.offset, CHUNK_BYTES.min(self.extent.end - self.offset));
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
        self.check_version()?;
        Ok(block)
    }

    /// Follows each block and hole, because an interrupted transfer resumes after those that it has received.
    fn check_version(&self) -> io::Result<()> {
        let (session, ino) = (&self.file.session, self.file.ino);
        match &self.on_change {
            Some(on_change) if version(&session.attr(Call::GetAttr { ino })?) != self.version => {
                Err(on_change())
            }
            _ => Ok(()),
        }
    }

    /// The next data or hole from `offset`, or the size.
    fn seek(&self, offset: u64, what: SeekWhat) -> io::Result<u64> {
        let OpenFile { ino, handle, .. } = self.file;
        let call = Call::Seek {
            ino,
            handle,
            offset,
            what,
        };
        match self.file.session.call(call) {
            Ok(Reply::Offset(found)) => Ok(found.clamp(offset, self.size)),
            Ok(_) => Err(unexpected()),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(self.size),
            Err(error) => Err(error),
        }
    }
}

impl<F: Fn() -> io::Error> Sparse for FileReader<F> {
    fn skip_hole(&mut self, limit: u64) -> io::Result<u64> {
        if !self.verified.is_empty() || !self.requests.is_empty() {
            return Ok(0);
        }
        if (self.extent.end..self.size).contains(&self.offset) {
            let start = self.seek(self.offset, SeekWhat::Data)?;
            // A concurrent change must not leave an empty extent, which would end the file.
            let end = self.seek(start, SeekWhat::Hole)?.max(start + 1);
            self.check_version()?;
            self.extent = start..end.min(self.size);
        }
        let skipped = limit.min(self.extent.start.saturating_sub(self.offset));
        self.offset += skipped;
        Ok(skipped)
    }
}

impl<F: Fn() -> io::Error> Read for FileReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let zeros = self.skip_hole(buffer.len() as u64)?;
        let zeros = usize::try_from(zeros).expect("at most the buffer");
        if zeros > 0 || buffer.is_empty() {
            buffer[..zeros].fill(0);
            return Ok(zeros);
        }
        if self.verified.is_empty() {
            self.verified = self.next_block()?;
        }
        (&mut self.verified).reader().read(buffer)
    }
}
