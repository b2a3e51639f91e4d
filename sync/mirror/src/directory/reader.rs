//! Reads a local file, and finds its holes with lseek(2).

use std::{
    fs::{File, Metadata},
    io::{self, Read},
    os::unix::fs::{FileExt as _, MetadataExt as _},
};

use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use crate::{sparse::Sparse, transfer::LARGE_BYTES};

pub(super) struct Reader {
    file: File,
    size: u64,
    position: u64,
    /// No hole begins between the position and this offset.
    data_end: u64,
}

impl Reader {
    pub(super) fn new(file: File, metadata: &Metadata, position: u64) -> Self {
        let (size, allocated) = (metadata.len(), metadata.blocks().saturating_mul(512));
        let is_sparse = size.saturating_sub(allocated) > LARGE_BYTES;
        Self {
            file,
            size,
            position,
            data_end: if is_sparse { position } else { u64::MAX },
        }
    }
}

impl Read for Reader {
    /// Stops at a hole, so that the caller can skip it.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = match usize::try_from(self.data_end.saturating_sub(self.position)) {
            Ok(data @ 1..) => data.min(buffer.len()),
            _ => buffer.len(),
        };
        let count = self.file.read_at(&mut buffer[..length], self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Sparse for Reader {
    fn skip_hole(&mut self, limit: u64) -> io::Result<u64> {
        if self.position < self.data_end {
            return Ok(0);
        }
        let start = match seek(&self.file, SeekFrom::Data(self.position)) {
            Ok(start) => start,
            Err(Errno::NXIO) => self.size,
            // The filesystem cannot tell, and a read reports any real error.
            Err(_) => self.position,
        };
        let hole = start.saturating_sub(self.position);
        self.position += hole.min(limit);
        if hole <= limit {
            self.data_end = seek(&self.file, SeekFrom::Hole(start)).unwrap_or(u64::MAX);
        }
        Ok(hole.min(limit))
    }
}
