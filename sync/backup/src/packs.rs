//! Reads blobs and records from packs, transferring only the parts of each file that hold them.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

use parking_lot::Mutex;
use polyfs_briefcase::Cipher;
use polyfs_mirror::Entry;

use crate::error::{Error, Result};
use crate::format::{self, Blob, PackId, Record};
use crate::parallel::{self, Stream};
use crate::repository::Repository;

/// Reading through a gap of this size is cheaper than another request.
const GAP_BYTES_MAX: u64 = 128 << 10;
const HEADERS_MAX: usize = 1024;
const SEGMENT_THREADS: usize = 3;

/// The fetched parts of a file, each with its offset. The file ends wherever a part does.
struct Parts {
    parts: Vec<(u64, Vec<u8>)>,
    position: u64,
}

impl Read for Parts {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let rest = self.parts.iter().rev().find_map(|(start, bytes)| {
            let rest = bytes.get(usize::try_from(self.position.checked_sub(*start)?).ok()?..)?;
            (!rest.is_empty()).then_some(rest)
        });
        let length = rest.unwrap_or_default().read(buffer)?;
        self.position += length as u64;
        Ok(length)
    }
}

impl Seek for Parts {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
            SeekFrom::End(_) => None,
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

pub(crate) struct PackReader<'a> {
    repository: &'a Repository,
    /// The first bytes of recently read packs.
    headers: Mutex<BTreeMap<PackId, (Entry, Vec<u8>)>>,
}

impl<'a> PackReader<'a> {
    pub(crate) fn new(repository: &'a Repository) -> Self {
        let headers = Mutex::default();
        Self {
            repository,
            headers,
        }
    }

    /// The verified data of each blob.
    pub(crate) fn read(&self, blobs: &[Blob]) -> Result<Vec<Vec<u8>>> {
        let mut order = Vec::from_iter(0..blobs.len());
        order.sort_by_key(|index| (blobs[*index].pack, blobs[*index].offset));
        let mut all = vec![Vec::new(); blobs.len()];
        for indexes in order.chunk_by(|a, b| blobs[*a].pack == blobs[*b].pack) {
            let pack = blobs[indexes[0]].pack;
            let damaged = || Error::Damaged(pack.path());
            let ranges = Vec::from_iter(indexes.iter().map(|it| blobs[*it].range()));
            let file = self.fetch(pack, &ranges)?;
            let stored = self.repository.cipher.decrypt_ranges(file, &ranges);
            for (index, stored) in indexes.iter().zip(stored.map_err(|_| damaged())?) {
                all[*index] = blobs[*index].expand(stored).ok_or_else(damaged)?;
            }
        }
        Ok(all)
    }

    /// Fetches what decrypting these sorted ranges needs, so that a later failure can only be damage.
    fn fetch(&self, pack: PackId, ranges: &[Range<u64>]) -> Result<Parts> {
        let (store, path) = (&self.repository.store, pack.path());
        let missing = || Error::Missing(path.clone());
        let known = self.headers.lock().get(&pack).cloned();
        let mut wanted = Vec::from_iter(known.is_none().then_some(0..Cipher::HEADER_BYTES_MAX));
        for range in ranges.iter().map(Cipher::ciphertext_range) {
            match wanted.last_mut() {
                Some(last) if range.start <= last.end + GAP_BYTES_MAX => {
                    last.end = last.end.max(range.end);
                }
                _ => wanted.push(range),
            }
        }
        let (entry, mut parts) = match known {
            Some((entry, header)) => (entry, vec![(0, header)]),
            None => (store.stat(&path)?.ok_or_else(missing)?, Vec::new()),
        };
        for range in wanted {
            let bytes = store.read_range(&path, &entry, range.clone())?;
            parts.push((range.start, bytes.ok_or_else(missing)?));
        }
        let mut header = Vec::new();
        let copied = parts[0]
            .1
            .take(Cipher::HEADER_BYTES_MAX)
            .read_to_end(&mut header);
        copied.expect("it is in memory");
        let mut headers = self.headers.lock();
        if headers.len() >= HEADERS_MAX {
            headers.clear();
        }
        headers.insert(pack, (entry, header));
        Ok(Parts { parts, position: 0 })
    }

    /// Reads the records of a tree. A segment that cannot be read yields one error, and the next one follows.
    pub(crate) fn with_records<R>(
        &self,
        segments: &[Blob],
        consume: impl FnOnce(Stream<'_, Result<Record>>) -> R,
    ) -> R {
        let decode = |segment: &Blob| -> Result<Vec<Record>> {
            let data = self.read(&[*segment])?.concat();
            format::decode_segment(&data).map_err(|_| Error::Damaged(segment.pack.path()))
        };
        let flatten = |segment: Result<Vec<Record>>| {
            let (records, error) = match segment {
                Ok(records) => (records, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            records.into_iter().map(Ok).chain(error)
        };
        parallel::map(SEGMENT_THREADS, &mut segments.iter(), &decode, |decoded| {
            consume(&mut decoded.flat_map(flatten))
        })
    }
}
