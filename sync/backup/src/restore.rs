//! Sends a backup to a directory or volume. It only reads the repository, and takes no lock.
//!
//! A sink needs a file's extents before its data. So the records are read twice: one pass fetches the data of all files as
//! one stream, and the other builds the entries that consume it.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::iter::Peekable;
use std::ops::Range;
use std::time::{Duration, Instant};

use polyfs_transfer::{Device, Entry, EntryPath, Kind, Layout, Metadata, Resumable, Totals};

use crate::error::{Error, Result};
use crate::format::{CHUNK_BYTES, ChunkRecord, EntryKind, EntryRecord, Manifest, Record, Summary};
use crate::packs::PackReader;
use crate::parallel::{self, Stream};
use crate::repository::Repository;
use crate::selection::Selection;

/// Each holds a batch up to three times: encrypted, compressed, and expanded.
const FETCH_THREADS: usize = 4;
/// From 4 MiB on, the allocator maps a buffer anew, and its page faults cost more than its decryption.
const BATCH_BYTES: u64 = 3 << 20;
const BATCH_CHUNKS_MAX: usize = 2048;

type Records<'a> = Stream<'a, Result<(u64, Record)>>;

/// A backup, or a part of one, whose tree is readable and whose packs exist.
pub struct Restore {
    manifest: Manifest,
    selection: Selection,
    stream_id: u64,
    totals: Totals,
}

impl Restore {
    /// Chooses the backup with an ID; or else the newest of `volume`; or else the newest of the only volume. Only `path`
    /// and the directories above it will be restored.
    pub fn prepare(
        repository: &Repository,
        id: Option<&str>,
        volume: Option<&str>,
        path: EntryPath,
    ) -> Result<Self> {
        let (manifest, packs) = (repository.select(id, volume)?, PackReader::new(repository));
        let identity = [manifest.summary.id.as_bytes(), path.as_bytes()].concat();
        let stream_id = blake3::hash(&identity).as_bytes().first_chunk().copied();
        let selection = match path.is_root() {
            true => Selection::default(),
            false => packs.with_records(&manifest.segments, |it| Selection::new(path, it))?,
        };
        let (mut totals, mut needed) = (Totals::default(), BTreeSet::new());
        packs.with_records(&manifest.segments, |records| {
            for record in selection.filter(records, 0) {
                let (position, record) = record?;
                totals.entries = position;
                if let Record::Chunk(chunk) = record {
                    totals.bytes += chunk.data_bytes();
                    needed.extend(chunk.blobs().map(|it| it.pack));
                }
            }
            Ok::<_, Error>(())
        })?;
        let sizes = repository.pack_sizes()?;
        if let Some(pack) = needed.iter().find(|it| !sizes.contains_key(it)) {
            return Err(Error::Missing(pack.path()));
        }
        Ok(Self {
            manifest,
            selection,
            stream_id: u64::from_le_bytes(stream_id.expect("a hash has 32 bytes")),
            totals,
        })
    }

    /// The chosen backup.
    #[must_use]
    pub const fn summary(&self) -> &Summary {
        &self.manifest.summary
    }

    /// The size of what is restored.
    #[must_use]
    pub const fn totals(&self) -> Totals {
        self.totals
    }

    /// Identifies the backup and the path, for a [`Resumable`] sink.
    #[must_use]
    pub const fn stream_id(&self) -> u64 {
        self.stream_id
    }

    /// Sends what the sink lacks, with a checkpoint after each `interval`, and finishes it. `report` receives the names that
    /// are done, and the data that this call has sent.
    pub fn run(
        &self,
        repository: &Repository,
        sink: &mut dyn Resumable,
        interval: Duration,
        report: &dyn Fn(Totals),
    ) -> Result<()> {
        let (packs, segments) = (PackReader::new(repository), &self.manifest.segments);
        let stored = sink.position();
        let fetch = |batch: Result<Vec<ChunkRecord>>| fetch(&packs, &batch?);
        packs.with_records(segments, |ahead| {
            let mut ahead = self.selection.filter(ahead, stored);
            let mut batches = std::iter::from_fn(|| next_batch(&mut ahead).transpose());
            parallel::map(FETCH_THREADS, &mut batches, &fetch, |batches| {
                let mut data = FileData {
                    batches,
                    batch: Vec::new().into_iter(),
                    chunk: io::Cursor::default(),
                    failure: None,
                    totals: Totals::default(),
                    report,
                };
                packs.with_records(segments, |records| {
                    let mut records = self.selection.filter(records, stored);
                    self.send(&mut records, &mut data, sink, interval)
                })
            })
        })?;
        sink.checkpoint(self.totals.entries)?;
        Ok(sink.finish()?)
    }

    fn send(
        &self,
        records: Records<'_>,
        data: &mut FileData<'_>,
        sink: &mut dyn Resumable,
        interval: Duration,
    ) -> Result<()> {
        let (mut records, mut saved) = (records.peekable(), Instant::now());
        while let Some(record) = records.next() {
            let (position, record) = record?;
            let extents = take_extents(&mut records)?;
            let entry = extents.and_then(|extents| to_entry(record, extents));
            let entry = entry.ok_or_else(|| Error::DamagedManifest(self.summary().id.clone()))?;
            let length = match &entry.kind {
                Kind::File(layout) => layout.data_bytes(),
                _ => 0,
            };
            data.totals.entries = position;
            (data.report)(data.totals);
            let added = sink.add(&entry, &mut data.by_ref().take(length));
            added.map_err(|error| data.failure.take().unwrap_or(error.into()))?;
            if saved.elapsed() >= interval && position > sink.position() {
                sink.checkpoint(position)?;
                saved = Instant::now();
            }
        }
        Ok(())
    }
}

fn next_batch(records: Records<'_>) -> Result<Option<Vec<ChunkRecord>>> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while bytes < BATCH_BYTES
        && batch.len() < BATCH_CHUNKS_MAX
        && let Some(record) = records.next()
    {
        if let (_, Record::Chunk(chunk)) = record? {
            let stored: u64 = chunk.blobs().map(|it| u64::from(it.length)).sum();
            bytes += stored.max(chunk.length.into());
            batch.push(chunk);
        }
    }
    Ok((!batch.is_empty()).then_some(batch))
}

/// The bytes of each chunk's extents.
fn fetch(packs: &PackReader<'_>, chunks: &[ChunkRecord]) -> Result<Vec<Vec<u8>>> {
    let blobs = Vec::from_iter(chunks.iter().flat_map(ChunkRecord::blobs).copied());
    let mut layers = packs.read(&blobs)?.into_iter();
    Ok(chunks.iter().map(|it| it.assemble(&mut layers)).collect())
}

/// The data of all files, one after the other.
struct FileData<'a> {
    batches: Stream<'a, Result<Vec<Vec<u8>>>>,
    batch: std::vec::IntoIter<Vec<u8>>,
    chunk: io::Cursor<Vec<u8>>,
    /// Why the last read failed.
    failure: Option<Error>,
    totals: Totals,
    report: &'a dyn Fn(Totals),
}

impl Read for FileData<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = self.chunk.read(buffer)?;
            if length > 0 || buffer.is_empty() {
                self.totals.bytes += length as u64;
                (self.report)(self.totals);
                return Ok(length);
            }
            if let Some(chunk) = self.batch.next() {
                self.chunk = io::Cursor::new(chunk);
                continue;
            }
            match self.batches.next() {
                None => return Ok(0),
                Some(Ok(batch)) => self.batch = batch.into_iter(),
                Some(Err(error)) => {
                    self.failure = Some(error);
                    return Err(io::ErrorKind::Other.into());
                }
            }
        }
    }
}

/// Consumes the chunks that follow. `None` if one lies beyond any file's size.
fn take_extents(records: &mut Peekable<Records<'_>>) -> Result<Option<Vec<Range<u64>>>> {
    let mut extents: Vec<Range<u64>> = Vec::new();
    while let Some(record) = records.next_if(|it| matches!(it, Ok((_, Record::Chunk(_))) | Err(_)))
    {
        let (_, Record::Chunk(chunk)) = record? else {
            continue;
        };
        let start = chunk.number.checked_mul(CHUNK_BYTES.into());
        let Some(start) = start.filter(|it| i64::try_from(*it).is_ok()) else {
            return Ok(None);
        };
        for extent in chunk.extents() {
            let extent = start + u64::from(extent.start)..start + u64::from(extent.end);
            match extents.last_mut() {
                Some(last) if last.end == extent.start => last.end = extent.end,
                _ => extents.push(extent),
            }
        }
    }
    Ok(Some(extents))
}

/// `None` for a path that leaves the tree, and for extents that do not fit the entry.
fn to_entry(record: Record, extents: Vec<Range<u64>>) -> Option<Entry> {
    let parse = |path: &[u8]| EntryPath::parse(path).ok();
    let has_data = !extents.is_empty();
    let entry = match record {
        Record::Chunk(_) => return None,
        Record::HardLink { path, target } => Entry {
            path: parse(&path)?,
            kind: Kind::HardLink(parse(&target)?),
            metadata: Metadata::default(),
        },
        Record::Entry(record) => Entry {
            path: parse(&record.path)?,
            metadata: to_metadata(&record),
            kind: match record.kind {
                EntryKind::Directory => Kind::Directory,
                EntryKind::File { size } => Kind::File(Layout::new(size, extents)?),
                EntryKind::Symlink(target) => Kind::Symlink(target.into()),
                EntryKind::Fifo => Kind::Fifo,
                EntryKind::Socket => Kind::Socket,
                EntryKind::CharDevice(number) => Kind::CharDevice(to_device(number)),
                EntryKind::BlockDevice(number) => Kind::BlockDevice(to_device(number)),
            },
        },
    };
    (!has_data || matches!(entry.kind, Kind::File(_))).then_some(entry)
}

fn to_metadata(record: &EntryRecord) -> Metadata {
    let mut metadata = Metadata::default();
    (metadata.mode, metadata.uid, metadata.gid) = (record.mode, record.uid, record.gid);
    (metadata.atime, metadata.mtime) = (record.atime, record.mtime);
    let xattrs = record.xattrs.iter();
    metadata.xattrs = xattrs.map(|it| (it.0.to_vec(), it.1.to_vec())).collect();
    metadata
}

/// mknod(2) has the major number in bits 8 to 19, and the minor number around it.
const fn to_device(number: u32) -> Device {
    Device {
        major: (number >> 8) & 0xfff,
        minor: (number & 0xff) | ((number >> 12) & 0xf_ff00),
    }
}
