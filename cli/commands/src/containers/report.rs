//! A survivor's report during the exchange. A large one is in a temporary file.

use std::io::{self, Write};

use polyfs_region::spill::ScratchFile;
use polyfs_schema::kv::KvError;

use crate::machine::temp_files;

const CHUNK_BYTES: usize = 256 << 10;
const MEMORY_BYTES_MAX: usize = 16 * CHUNK_BYTES;

fn failed((KvError::Corrupt(why) | KvError::Failed(why)): KvError) -> io::Error {
    io::Error::other(why)
}

#[derive(Default)]
pub(super) struct Report {
    file: Option<Box<dyn ScratchFile>>,
    file_bytes: usize,
    /// The bytes after those in the file.
    tail: Vec<u8>,
}

impl Report {
    pub(super) const fn len(&self) -> usize {
        self.file_bytes + self.tail.len()
    }

    /// Reads a frame's worth from `offset`, and advances that; `None` at the end.
    pub(super) fn next_chunk(&self, offset: &mut usize) -> io::Result<Option<Vec<u8>>> {
        let chunk = match &self.file {
            Some(file) if *offset < self.file_bytes => {
                let mut chunk = vec![0; CHUNK_BYTES.min(self.file_bytes - *offset)];
                file.read(*offset as u64, &mut chunk).map_err(failed)?;
                chunk
            }
            _ => {
                let rest = &self.tail[*offset - self.file_bytes..];
                rest[..rest.len().min(CHUNK_BYTES)].to_vec()
            }
        };
        *offset += chunk.len();
        Ok((!chunk.is_empty()).then_some(chunk))
    }

    pub(super) fn copy_to(&self, to: &mut dyn Write) -> io::Result<()> {
        let mut offset = 0;
        while let Some(chunk) = self.next_chunk(&mut offset)? {
            to.write_all(&chunk)?;
        }
        Ok(())
    }
}

impl Write for Report {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.tail.len() >= MEMORY_BYTES_MAX {
            let file = match self.file.take() {
                Some(file) => file,
                None => temp_files::scratch().create().map_err(failed)?,
            };
            self.file.insert(file).append(&self.tail).map_err(failed)?;
            self.file_bytes += self.tail.len();
            self.tail.clear();
        }
        self.tail.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_report_moves_to_a_file() {
        let (mut report, mut copy) = (Report::default(), Vec::<u8>::new());
        let parts = Vec::from_iter((0..11_u8).map(|it| vec![it; 1_000_003]));
        for part in &parts {
            report.write_all(part).unwrap();
        }
        report.copy_to(&mut copy).unwrap();
        assert!(copy == parts.concat() && report.len() == copy.len());
        assert!(report.tail.len() < MEMORY_BYTES_MAX);
    }
}
