//! Reads blobs and records from packs, transferring only the parts of each file that hold them.

use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

use parking_lot::Mutex;
use polyfs_briefcase::Cipher;
use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_mirror::Entry;
use polyfs_threads::parallel::{self, Stream};

use crate::error::{Error, Result};
use crate::format::{self, Blob, PackId, Record};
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

/// Why a blob cannot be read.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    Damaged(String),
    Missing(String),
    Unreadable(String, String),
}

impl Fault {
    /// Returns an error that is not damage.
    fn of(error: Error) -> Result<Self> {
        match error {
            Error::Damaged(path) => Ok(Self::Damaged(path)),
            Error::Missing(path) => Ok(Self::Missing(path)),
            Error::Unreadable(path, cause) => Ok(Self::Unreadable(path, cause.to_string())),
            error => Err(error),
        }
    }

    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Damaged(path) => Error::Damaged(path),
            Self::Missing(path) => Error::Missing(path),
            Self::Unreadable(path, cause) => Error::Unreadable(path, io::Error::other(cause)),
        }
    }
}

/// Verified data, or why it is lost.
pub(crate) type Fetched = std::result::Result<Vec<u8>, Fault>;

/// Which segments of a tree were lost at their first read. It makes all passes see the same records.
#[derive(Default)]
pub(crate) struct Gaps(Mutex<SortedMap<usize, Option<Fault>>>);

impl Gaps {
    pub(crate) fn indexes(&self) -> Vec<usize> {
        let all = self.0.lock();
        all.iter()
            .filter(|it| it.1.is_some())
            .map(|it| *it.0)
            .collect()
    }
}

pub(crate) struct PackReader<'a> {
    repository: &'a Repository,
    /// The first bytes of recently read packs.
    headers: Mutex<SortedMap<PackId, (Entry, Vec<u8>)>>,
    /// The packs in which a read has failed, with the fault if it is in the header, which every blob needs.
    bad: Mutex<SortedMap<PackId, Option<Fault>>>,
}

impl<'a> PackReader<'a> {
    pub(crate) fn new(repository: &'a Repository) -> Self {
        let headers = Mutex::default();
        Self {
            repository,
            headers,
            bad: Mutex::default(),
        }
    }

    pub(crate) fn bad_packs(&self) -> Vec<PackId> {
        self.bad.lock().keys().copied().collect()
    }

    /// Reads each blob. Fails only if the whole target does.
    pub(crate) fn read_each(&self, blobs: &[Blob]) -> Result<Vec<Fetched>> {
        let mut order = Vec::from_iter(0..blobs.len());
        order.compact_sort_by_key(|index| (blobs[*index].pack, blobs[*index].offset));
        let mut all = vec![Ok(Vec::new()); blobs.len()];
        for indexes in order.chunk_by(|a, b| blobs[*a].pack == blobs[*b].pack) {
            let sorted = Vec::from_iter(indexes.iter().map(|it| blobs[*it]));
            for (index, data) in indexes.iter().zip(self.read_around_damage(&sorted)?) {
                all[*index] = data;
            }
        }
        Ok(all)
    }

    /// Reads sorted blobs of one pack: all at once, or else those of each encrypted block separately.
    fn read_around_damage(&self, blobs: &[Blob]) -> Result<Vec<Fetched>> {
        let pack = blobs[0].pack;
        let known = self.bad.lock().get(&pack).cloned();
        let header_fault = match known {
            Some(fault) => fault,
            None => match self.read_pack(pack, blobs) {
                Err(error) if error.is_damage() => {
                    self.headers.lock().remove(&pack);
                    let fault = self.read_pack(pack, &[]).err().map(Fault::of).transpose()?;
                    self.bad.lock().insert(pack, fault.clone());
                    fault
                }
                result => return result,
            },
        };
        if let Some(fault) = header_fault {
            return Ok(vec![Err(fault); blobs.len()]);
        }
        let (mut all, blocks) = (Vec::new(), |it: &Blob| {
            Cipher::ciphertext_range(&it.range())
        });
        for group in blobs.chunk_by(|a, b| blocks(a) == blocks(b)) {
            all.extend(match self.read_pack(pack, group) {
                Ok(data) => data,
                Err(error) => vec![Err(Fault::of(error)?); group.len()],
            });
        }
        Ok(all)
    }

    fn read_pack(&self, pack: PackId, blobs: &[Blob]) -> Result<Vec<Fetched>> {
        let ranges = Vec::from_iter(blobs.iter().map(Blob::range));
        let file = self.fetch(pack, &ranges)?;
        let stored = self.repository.cipher.decrypt_ranges(file, &ranges);
        let stored = stored.map_err(|_| Error::Damaged(pack.path()))?;
        let expanded = blobs.iter().zip(stored).map(|(blob, it)| blob.expand(it));
        Ok(expanded
            .map(|it| it.ok_or_else(|| Fault::Damaged(pack.path())))
            .collect())
    }

    /// Fetches what decrypting these sorted ranges needs, so that a later failure can only be damage.
    fn fetch(&self, pack: PackId, ranges: &[Range<u64>]) -> Result<Parts> {
        let (store, path) = (&self.repository.store, pack.path());
        let missing = || store.missing(&path);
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

    fn read_segment(&self, segment: Blob) -> Result<Vec<Record>> {
        let mut data = self.read_around_damage(&[segment])?.remove(0);
        if let (Err(_), Some(pack)) = (&data, segment.pack.twin()) {
            data = self
                .read_around_damage(&[Blob { pack, ..segment }])?
                .remove(0);
        }
        let data = data.map_err(Fault::into_error)?;
        format::decode_segment(&data).map_err(|_| Error::Damaged(segment.pack.path()))
    }

    /// Reads the records of a tree. A segment that cannot be read yields one error, and the next one follows.
    pub(crate) fn with_records<R>(
        &self,
        segments: &[Blob],
        consume: impl FnOnce(Stream<'_, Result<Record>>) -> R,
    ) -> R {
        self.with_same_records(segments, &Gaps::default(), consume)
    }

    /// Like [`Self::with_records`], but a segment that was read before must be readable again, and a lost one stays lost.
    pub(crate) fn with_same_records<R>(
        &self,
        segments: &[Blob],
        gaps: &Gaps,
        consume: impl FnOnce(Stream<'_, Result<Record>>) -> R,
    ) -> R {
        let decode = |index: usize| -> Result<Vec<Record>> {
            let known = gaps.0.lock().get(&index).cloned();
            if let Some(Some(fault)) = known {
                return Err(fault.into_error());
            }
            let records = match self.read_segment(segments[index]) {
                Err(error) if error.is_damage() && known.is_some() => {
                    let action = "read the file list again".into();
                    return Err(Error::Target(action, io::Error::other(error)));
                }
                Err(error) => Err(Fault::of(error)?),
                Ok(records) => Ok(records),
            };
            gaps.0.lock().insert(index, records.as_ref().err().cloned());
            records.map_err(Fault::into_error)
        };
        let flatten = |segment: Result<Vec<Record>>| {
            let (records, error) = match segment {
                Ok(records) => (records, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            records.into_iter().map(Ok).chain(error)
        };
        parallel::map_stream(
            SEGMENT_THREADS,
            &mut (0..segments.len()),
            &decode,
            |decoded| consume(&mut decoded.flat_map(flatten)),
        )
    }
}
