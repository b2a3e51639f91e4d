//! Decides which pages of each chunk a backup must read, and reads them.
//!
//! Attributes play no part. A chunk is reused only as far as its data region reports it unchanged since a snapshot at which
//! the repository holds it. A database changes a few pages in most of its chunks, so the changes are stored as patches.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::clone::Origin;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_transfer::snapshot::{Chunk, Content, Pending, Snapshot, SnapshotReader};

use crate::baseline::KnownChunks;
use crate::error::{Error, Result};
use crate::exclude::Exclude;
use crate::format::{
    Blob, CHUNK_BYTES, ChunkRecord, ChunkSource, Compressed, PAGE_BYTES, Pack, PackId, Record,
    byte_ranges,
};
use crate::walk::{Item, Walker};

/// Bounds the blobs that a restore reads for one chunk.
pub(crate) const PATCHES_MAX: usize = 8;
/// The items that share a round of queries for changes.
const GROUP_ITEMS: usize = 512;
/// The queries for the holes of chunks that are in flight.
const HOLE_QUERIES: usize = 64;
/// A job ends once it has this many requests, or a chunk's worth of bytes.
const JOB_REQUESTS: usize = 32;

/// A record, and what must be read to complete it.
pub(crate) struct Step {
    record: Record,
    /// All pages for a new base, or some for a patch.
    missing: Option<(Chunk, PageMask)>,
}

/// A record, and the data that it still lacks a blob for.
pub(crate) struct Loaded {
    pub(crate) record: Record,
    /// With its pages if it is a patch.
    pub(crate) data: Option<(Option<PageMask>, Compressed)>,
    pub(crate) read_bytes: u64,
}

fn all_pages(length: u32) -> PageMask {
    PageMask::of(0..length.div_ceil(PAGE_BYTES))
}

/// The stored layers of `old` that stay, and the pages to read. `None` if reading the whole chunk is better.
fn reuse(
    mut old: ChunkRecord,
    changed: PageMask,
    length: u32,
    is_usable: &dyn Fn(&Blob) -> bool,
) -> Option<(ChunkRecord, PageMask)> {
    if !old.base.as_ref().is_none_or(is_usable) {
        return None;
    }
    let (all, mut stale) = (all_pages(length), changed);
    // Bytes beyond the old end may have been in the chunk already.
    if old.length < length {
        stale = stale.with(all.without(PageMask::of(0..old.length / PAGE_BYTES)));
    }
    for (pages, _) in old.patches.iter().filter(|it| !is_usable(&it.1)) {
        stale = stale.with(*pages);
    }
    stale = stale.within(all);
    let is_visible = |pages: PageMask| pages.within(all).without(stale) != PageMask::NONE;
    old.patches.retain(|(pages, _)| is_visible(*pages));
    if stale != PageMask::NONE && old.patches.len() >= PATCHES_MAX {
        // Merging only patches of similar size keeps a large one from being read again and again.
        let mut is_first = true;
        while let Some((pages, _)) = old
            .patches
            .pop_if(|(pages, _)| is_first || pages.count() <= stale.count())
        {
            (stale, is_first) = (stale.with(pages.within(all)), false);
        }
    }
    let patched = stale.count() + old.patches.iter().map(|it| it.0.count()).sum::<u32>();
    let is_worthwhile = stale.count() * 2 <= all.count() && patched <= all.count();
    (stale == PageMask::NONE || is_worthwhile).then_some((old, stale))
}

/// Turns the tree into jobs, each a short series of steps.
pub(crate) struct Planner<'a> {
    reader: &'a dyn SnapshotReader,
    snapshot: VolumeEra,
    walker: Walker<'a>,
    known: &'a KnownChunks,
    packs: &'a SortedMap<PackId, Pack>,
    planned: VecDeque<Step>,
    has_failed: bool,
}

/// An earlier state of a chunk, and the pages that differ from it.
type Previous = Option<(ChunkRecord, PageMask)>;

impl<'a> Planner<'a> {
    pub(crate) fn new(
        reader: &'a dyn SnapshotReader,
        snapshot: VolumeEra,
        known: &'a KnownChunks,
        packs: &'a SortedMap<PackId, Pack>,
        exclude: &'a [Exclude],
    ) -> Self {
        Self {
            reader,
            snapshot,
            walker: Walker::new(reader, snapshot, exclude),
            known,
            packs,
            planned: VecDeque::new(),
            has_failed: false,
        }
    }

    fn plan_group(&mut self) -> Result<()> {
        let mut items = Vec::new();
        while items.len() < GROUP_ITEMS
            && let Some(item) = self.walker.advance()?
        {
            items.push(item);
        }
        let previous = self.compare(&items)?;
        let plan = |(item, previous)| match item {
            Item::Chunk(chunk) => self.plan_chunk(chunk, previous),
            Item::Record(record) => Step {
                record,
                missing: None,
            },
        };
        let mut steps = Vec::from_iter(items.into_iter().zip(previous).map(plan));
        for some in steps.chunks_mut(HOLE_QUERIES) {
            self.skip_holes(some)?;
        }
        self.planned.extend(steps);
        Ok(())
    }

    /// Turns each new base that is mostly holes into a patch over zeros.
    fn skip_holes(&self, steps: &mut [Step]) -> Result<()> {
        let missing = steps.iter_mut().filter_map(|step| step.missing.as_mut());
        let bases = missing.filter(|(chunk, pages)| *pages == chunk.all_pages());
        let queries = Vec::from_iter(bases.map(|it| (it.0.data_pages(self.reader), it)));
        for (query, (chunk, pages)) in queries {
            *pages = query().map_err(|cause| Error::Source((*chunk.path).clone(), cause))?;
        }
        Ok(())
    }

    fn compare(&self, items: &[Item]) -> Result<Vec<Previous>> {
        let mut previous: Vec<Previous> = vec![None; items.len()];
        let (mut queries, mut asked) = (Vec::new(), Vec::new());
        for (index, item) in items.iter().enumerate() {
            let Item::Chunk(chunk) = item else { continue };
            let Content::Stored(origin) = &chunk.content else {
                continue;
            };
            let name = origin.chunk(chunk.number);
            match self.known.get(&name)? {
                Some((at, record)) if at == origin.snapshot => {
                    previous[index] = Some((record, PageMask::NONE));
                }
                Some((at, record)) if origin.snapshot == self.snapshot && at < self.snapshot => {
                    previous[index] = Some((record, PageMask::ALL));
                    queries.push((name, at.era));
                    asked.push((index, chunk));
                }
                _ => {}
            }
        }
        let masks = Snapshot::new(self.reader, self.snapshot).changes(&queries);
        let masks =
            masks.map_err(|(at, cause)| Error::Source((*asked[at].1.path).clone(), cause))?;
        for ((index, _), mask) in asked.into_iter().zip(masks) {
            previous[index].as_mut().expect("it was queried").1 = mask;
        }
        Ok(previous)
    }

    fn plan_chunk(&self, chunk: Chunk, previous: Previous) -> Step {
        let all = all_pages(chunk.length);
        let source = |origin: &Origin| ChunkSource {
            ino: origin.ino,
            version: origin.version,
            origin: Some(origin.snapshot).filter(|it| *it != self.snapshot),
        };
        let mut record = ChunkRecord {
            number: chunk.number,
            length: chunk.length,
            pages: chunk.allocated.within(all),
            source: match &chunk.content {
                Content::Stored(origin) => Some(source(origin)),
                Content::Inline(_) => None,
            },
            base: None,
            patches: Vec::new(),
        };
        let is_usable = |blob: &Blob| self.packs.contains_key(&blob.pack);
        let mut missing = all;
        if let Some((old, changed)) = previous
            && let Some((kept, stale)) = reuse(old, changed, chunk.length, &is_usable)
        {
            record.pages = record.pages.with(kept.pages.without(stale).within(all));
            (record.base, record.patches, missing) = (kept.base, kept.patches, stale);
        }
        Step {
            record: Record::Chunk(record),
            missing: (missing != PageMask::NONE).then_some((chunk, missing)),
        }
    }
}

impl Iterator for Planner<'_> {
    type Item = Result<Vec<Step>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.planned.is_empty()
            && !self.has_failed
            && let Err(error) = self.plan_group()
        {
            self.has_failed = true;
            return Some(Err(error));
        }
        let (mut job, mut requests, mut bytes) = (Vec::new(), 0, 0);
        while requests < JOB_REQUESTS
            && bytes < CHUNK_BYTES
            && let Some(step) = self.planned.pop_front()
        {
            if let Some((chunk, pages)) = &step.missing {
                let is_stored = matches!(chunk.content, Content::Stored(_));
                requests += usize::from(is_stored) * pages.ranges().count();
                bytes += pages.count() * PAGE_BYTES;
            }
            job.push(step);
        }
        (!job.is_empty()).then_some(Ok(job))
    }
}

fn start_reads(reader: &dyn SnapshotReader, chunk: &Chunk, pages: PageMask) -> Vec<Pending<Bytes>> {
    let ranges = byte_ranges(pages, chunk.length);
    ranges.map(|range| chunk.read(reader, range)).collect()
}

/// The pages among `pages` whose bytes in `data` are not all zeros.
fn nonzero_pages(pages: PageMask, data: &[u8]) -> PageMask {
    const ZEROS: [u8; PAGE_BYTES as usize] = [0; PAGE_BYTES as usize];
    let numbers = pages.ranges().flatten().map(u32::from);
    let all = numbers.zip(data.chunks(ZEROS.len()));
    all.filter(|(_, bytes)| *bytes != &ZEROS[..bytes.len()])
        .fold(PageMask::NONE, |found, (page, _)| {
            found.with(PageMask::of(page..page + 1))
        })
}

/// Reads and compresses what a job lacks. All its requests are in flight together.
pub(crate) fn load(reader: &dyn SnapshotReader, job: Vec<Step>) -> Result<Vec<Loaded>> {
    let start = |step: &Step| match &step.missing {
        Some((chunk, pages)) => start_reads(reader, chunk, *pages),
        None => Vec::new(),
    };
    let reads = Vec::from_iter(job.iter().map(start));
    let mut all = Vec::with_capacity(job.len());
    for (Step { record, missing }, reads) in job.into_iter().zip(reads) {
        let mut loaded = Loaded {
            record,
            data: None,
            read_bytes: 0,
        };
        if let (Record::Chunk(record), Some((chunk, pages))) = (&mut loaded.record, missing) {
            let parts: io::Result<Vec<Bytes>> = reads.into_iter().map(|it| it()).collect();
            let data = match &parts.map_err(|cause| Error::Source((*chunk.path).clone(), cause))?[..]
            {
                [only] => only.clone(),
                parts => parts.concat().into(),
            };
            // The inode's record of its blocks may lag the data, so only zeros can be holes.
            let nonzero = nonzero_pages(pages, &data);
            record.pages = record.pages.with(nonzero);
            loaded.read_bytes = data.len() as u64;
            let patch = Some(pages).filter(|it| *it != all_pages(chunk.length));
            let is_needed = patch.is_some() || nonzero != PageMask::NONE;
            loaded.data = is_needed.then(|| (patch, Compressed::new(data)));
        }
        all.push(loaded);
    }
    Ok(all)
}
