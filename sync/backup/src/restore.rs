//! Sends a backup to a directory or volume. It only reads the repository, and takes no lock.
//!
//! A sink needs a file's extents before its data. So the records are read twice: one pass fetches the data of all files as
//! one stream, and the other builds the entries that consume it.

use std::io::{self, Read};
use std::iter::Peekable;
use std::ops::Range;
use std::time::{Duration, Instant};

use polyfs_collections::CompactSort as _;
use polyfs_threads::parallel::{self, Stream};
use polyfs_transfer::{
    Device, Entry, EntryPath, Kind, Layout, Loss, Metadata, Problems, Resumable, Sink as _,
    Tolerant, Totals,
};

use crate::error::{Error, Result, unless_damaged};
use crate::format::{CHUNK_BYTES, ChunkRecord, EntryKind, EntryRecord, Manifest, Record, Summary};
use crate::packs::{Fault, Gaps, PackReader};
use crate::repository::Repository;
use crate::selection::Selection;

/// Each holds a batch up to three times: encrypted, compressed, and expanded.
const FETCH_THREADS: usize = 4;
/// From 4 MiB on, the allocator maps a buffer anew, and its page faults cost more than its decryption.
const BATCH_BYTES: u64 = 3 << 20;
const BATCH_CHUNKS_MAX: usize = 2048;

type Records<'a> = Stream<'a, Result<(u64, Record)>>;

/// A backup, or a part of one.
pub struct Restore {
    manifest: Manifest,
    pub(crate) selection: Selection,
    gaps: Gaps,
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
        Self::prepare_paths(repository, id, volume, &[path])
    }

    /// Like [`Self::prepare`], for any number of paths. None stands for the root.
    pub fn prepare_paths(
        repository: &Repository,
        id: Option<&str>,
        volume: Option<&str>,
        paths: &[EntryPath],
    ) -> Result<Self> {
        let (manifest, packs) = (repository.select(id, volume)?, PackReader::new(repository));
        let (segments, gaps) = (&manifest.segments, Gaps::default());
        let selection = match paths.iter().all(EntryPath::is_root) {
            true => Selection::all(),
            false => packs.with_same_records(segments, &gaps, |it| Selection::new(paths, it))?,
        };
        let mut totals = Totals::default();
        packs.with_same_records(segments, &gaps, |records| {
            for record in selection.filter(records, 0) {
                let Some((position, record)) = unless_damaged(record)? else {
                    continue;
                };
                totals.entries = position;
                if let Record::Chunk(chunk) = record {
                    totals.bytes += chunk.data_bytes();
                }
            }
            Ok::<_, Error>(())
        })?;
        let mut paths = Vec::from_iter(paths.iter().map(EntryPath::as_bytes));
        paths.compact_sort();
        let mut identity = blake3::Hasher::new();
        identity.update(manifest.summary.id.as_bytes());
        identity.update(&paths.join(&0_u8));
        // Other gaps give the entries other positions.
        for index in gaps.indexes() {
            identity.update(&(index as u64).to_be_bytes());
        }
        let stream_id = identity.finalize().as_bytes().first_chunk().copied();
        Ok(Self {
            manifest,
            selection,
            gaps,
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

    /// Whether any of the paths is a directory.
    #[must_use]
    pub const fn has_directory(&self) -> bool {
        self.selection.has_directory
    }

    /// Sends what the sink lacks, with a checkpoint after each `interval`, and finishes it. `report` receives the names that
    /// are done, and the data that this call has sent. It stops at the first damage.
    pub fn run(
        &self,
        repository: &Repository,
        sink: &mut dyn Resumable,
        interval: Duration,
        report: &dyn Fn(Totals),
    ) -> Result<()> {
        self.stream(repository, sink, interval, report, None)
    }

    /// Like [`Self::run`], but restores all that it can, and adds the rest to `problems`.
    pub fn run_tolerant(
        &self,
        repository: &Repository,
        sink: &mut dyn Resumable,
        interval: Duration,
        report: &dyn Fn(Totals),
        problems: &Problems,
    ) -> Result<()> {
        sink.tolerate(problems);
        self.stream(repository, sink, interval, report, Some(problems))
    }

    fn stream(
        &self,
        repository: &Repository,
        sink: &mut dyn Resumable,
        interval: Duration,
        report: &dyn Fn(Totals),
        problems: Option<&Problems>,
    ) -> Result<()> {
        let (packs, segments) = (PackReader::new(repository), &self.manifest.segments);
        let stored = sink.position();
        let fetch = |batch: Result<Vec<ChunkRecord>>| fetch(&packs, &batch?);
        packs.with_same_records(segments, &self.gaps, |ahead| {
            let mut ahead = self.selection.filter(ahead, stored);
            let mut batches = std::iter::from_fn(|| next_batch(&mut ahead).transpose());
            parallel::map_stream(FETCH_THREADS, &mut batches, &fetch, |batches| {
                let mut data = FileData {
                    batches,
                    batch: Vec::new().into_iter(),
                    chunk: ChunkData::Intact(io::Cursor::default()),
                    left: 0,
                    failure: None,
                    totals: Totals::default(),
                    report,
                };
                packs.with_same_records(segments, &self.gaps, |records| {
                    let mut records = self.selection.filter(records, stored);
                    self.send(&mut records, &mut data, sink, interval, problems)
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
        problems: Option<&Problems>,
    ) -> Result<()> {
        let (mut records, mut saved) = (records.peekable(), Instant::now());
        let (id, mut previous) = (&self.summary().id, EntryPath::default());
        while let Some(record) = records.next() {
            let (position, record) = match (record, problems) {
                (Err(error), _) if error.is_damage() && !self.selection.may_lack_names => continue,
                (Err(error), Some(problems)) if error.is_damage() => {
                    let cause = format!("the file list has a gap after {previous}: {error}");
                    problems.add_damage(&EntryPath::default(), Loss::Names, cause);
                    continue;
                }
                (record, _) => record?,
            };
            let entry = take_extents(&mut records).and_then(|extents| to_entry(record, extents));
            let entry = entry.ok_or_else(|| Error::DamagedManifest(id.clone()))?;
            data.totals.entries = position;
            (data.report)(data.totals);
            let mut is_cut = false;
            if let Kind::File(layout) = &entry.kind {
                data.left = layout.data_bytes();
                let end = layout.extents().last().map_or(0, |it| it.end);
                // The chunks in a lost segment must not become a hole.
                is_cut = end < layout.size() && records.peek().is_some_and(Result::is_err);
            }
            let added = match (records.peek(), problems) {
                (Some(Err(error)), Some(problems)) if is_cut && error.is_damage() => {
                    problems.add_damage(&entry.path, Loss::Entry, error.to_string());
                    Ok(())
                }
                _ if is_cut => return records.next().transpose().map(drop),
                (_, Some(problems)) => Tolerant::new(&mut *sink, problems, id).add(&entry, data),
                (_, None) => sink.add(&entry, data),
            };
            match (added, data.failure.take()) {
                (Err(_), Some(cause)) if problems.is_none() || !cause.is_damage() => {
                    return Err(cause);
                }
                (added, _) => added?,
            }
            data.skip_rest()?;
            previous = entry.path;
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
        if let Some((_, Record::Chunk(chunk))) = unless_damaged(record)? {
            let stored: u64 = chunk.blobs().map(|it| u64::from(it.length)).sum();
            bytes += stored.max(chunk.data_bytes());
            batch.push(chunk);
        }
    }
    Ok((!batch.is_empty()).then_some(batch))
}

/// The unread bytes of a chunk's extents.
enum ChunkData {
    Intact(io::Cursor<Vec<u8>>),
    Lost(usize, Fault),
}

fn fetch(packs: &PackReader<'_>, chunks: &[ChunkRecord]) -> Result<Vec<ChunkData>> {
    let blobs = Vec::from_iter(chunks.iter().flat_map(ChunkRecord::blobs).copied());
    let mut fetched = packs.read_each(&blobs)?.into_iter();
    let assemble = |chunk: &ChunkRecord| {
        let layers = Vec::from_iter(fetched.by_ref().take(chunk.blobs().count()));
        match layers.iter().find_map(|it| it.as_ref().err().cloned()) {
            Some(fault) => ChunkData::Lost(chunk.extents().map(|it| it.len()).sum(), fault),
            None => ChunkData::Intact(io::Cursor::new(
                chunk.assemble(&mut layers.into_iter().flatten()),
            )),
        }
    };
    Ok(chunks.iter().map(assemble).collect())
}

/// The data of all files, one after the other. It reports lost data as [`Tolerant`] expects.
struct FileData<'a> {
    batches: Stream<'a, Result<Vec<ChunkData>>>,
    batch: std::vec::IntoIter<ChunkData>,
    chunk: ChunkData,
    /// The unread bytes of the current file.
    left: u64,
    /// Why the last read failed.
    failure: Option<Error>,
    totals: Totals,
    report: &'a dyn Fn(Totals),
}

impl FileData<'_> {
    /// Lost bytes are consumed too.
    fn consume(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let wanted = usize::try_from(self.left).map_or(buffer.len(), |it| it.min(buffer.len()));
        if wanted == 0 {
            return Ok(0);
        }
        loop {
            let (length, fault) = match &mut self.chunk {
                ChunkData::Intact(bytes) => (
                    bytes.read(&mut buffer[..wanted]).expect("it is in memory"),
                    None,
                ),
                ChunkData::Lost(rest, fault) => {
                    let length = wanted.min(*rest);
                    *rest -= length;
                    (length, Some(fault.clone()))
                }
            };
            if length > 0 {
                self.left -= length as u64;
                self.totals.bytes += length as u64;
                (self.report)(self.totals);
                return fault.map_or(Ok(length), |it| Err(it.into_error()));
            }
            match self.batch.next() {
                Some(chunk) => self.chunk = chunk,
                None => {
                    self.batch = self
                        .batches
                        .next()
                        .expect("both passes see the same chunks")?
                        .into_iter()
                }
            }
        }
    }

    /// Drops what the sink did not take of the current file.
    fn skip_rest(&mut self) -> Result<()> {
        while self.left > 0 {
            unless_damaged(self.consume(&mut [0; 16 << 10]))?;
        }
        Ok(())
    }
}

impl Read for FileData<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.consume(buffer).map_err(|error| {
            let kind = match error.is_damage() {
                true => io::ErrorKind::InvalidData,
                false => io::ErrorKind::Other,
            };
            io::Error::new(kind, self.failure.insert(error).to_string())
        })
    }
}

/// Consumes the chunks that follow. `None` if one lies beyond any file's size.
fn take_extents(records: &mut Peekable<Records<'_>>) -> Option<Vec<Range<u64>>> {
    let mut extents: Vec<Range<u64>> = Vec::new();
    while let Some(Ok((_, Record::Chunk(chunk)))) =
        records.next_if(|it| matches!(it, Ok((_, Record::Chunk(_)))))
    {
        let start = chunk.number.checked_mul(CHUNK_BYTES.into());
        let start = start.filter(|it| i64::try_from(*it).is_ok())?;
        for extent in chunk.extents() {
            let extent = start + u64::from(extent.start)..start + u64::from(extent.end);
            match extents.last_mut() {
                Some(last) if last.end == extent.start => last.end = extent.end,
                _ => extents.push(extent),
            }
        }
    }
    Some(extents)
}

/// `None` for a path that leaves the tree, and for extents that do not fit the entry.
pub(crate) fn to_entry(record: Record, extents: Vec<Range<u64>>) -> Option<Entry> {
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
