//! Fills packs with the new blobs of a backup, and with the segments that hold its records.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::create::Progress;
use crate::delta::Loaded;
use crate::error::Result;
use crate::format::{self, Blob, ChunkRecord, Compressed, Pack, PackId, Record};
use crate::parallel::Stream;
use crate::table::Table;

/// With its last chunk and segment, a pack stays within the 8 MiB that S3 targets store in one request.
const PACK_BYTES: usize = if cfg!(test) { 32 << 10 } else { 6 << 20 };
/// Bounds a journal, when the chunks are small or already stored.
const JOURNAL_CHUNKS_MAX: usize = 8192;
/// A segment ends after about this many records, at places that their content determines. So a change to the tree leaves
/// the other segments as they were.
const SEGMENT_RECORDS: u16 = if cfg!(test) { 8 } else { 1024 };
const SEGMENT_BYTES_MAX: usize = 512 << 10;

/// Reuses the buffers of packs. The allocator maps each one anew, and its page faults cost more than its encryption.
#[derive(Default)]
pub(crate) struct Buffers(Mutex<Vec<Vec<u8>>>);

impl Buffers {
    /// An empty buffer that fits a pack. Only its written pages take memory.
    pub(crate) fn take(&self) -> Vec<u8> {
        let unused = self.0.lock().pop();
        unused.unwrap_or_else(|| Vec::with_capacity(PACK_BYTES * 4 / 3))
    }

    pub(crate) fn put_back(&self, mut buffer: Vec<u8>) {
        buffer.clear();
        self.0.lock().push(buffer);
    }
}

/// The plaintext of a pack.
pub(crate) struct FilledPack {
    pub(crate) id: PackId,
    pub(crate) content: Vec<u8>,
    /// The chunks that were read since the previous pack. Empty for the last one, which the manifest follows at once.
    pub(crate) journal: Vec<ChunkRecord>,
}

/// What the manifest needs.
#[derive(Default)]
pub(crate) struct Packed {
    pub(crate) segments: Vec<Blob>,
    pub(crate) used_bytes: BTreeMap<PackId, u64>,
    pub(crate) progress: Progress,
}

impl Packed {
    fn count_use(&mut self, blob: &Blob) {
        *self.used_bytes.entry(blob.pack).or_default() += u64::from(blob.stored_bytes);
    }
}

/// Yields the packs of one backup.
pub(crate) struct Packer<'a> {
    jobs: Stream<'a, Result<Vec<Loaded>>>,
    job: std::vec::IntoIter<Loaded>,
    blobs: Table,
    old_packs: &'a BTreeMap<PackId, Pack>,
    report: &'a (dyn Fn(Progress) + Sync),
    buffers: &'a Buffers,
    pack: FilledPack,
    segment: Vec<u8>,
    packed: Packed,
    is_done: bool,
}

impl<'a> Packer<'a> {
    /// `blobs` in `old_packs` are not stored again.
    pub(crate) fn new(
        jobs: Stream<'a, Result<Vec<Loaded>>>,
        blobs: Table,
        old_packs: &'a BTreeMap<PackId, Pack>,
        report: &'a (dyn Fn(Progress) + Sync),
        buffers: &'a Buffers,
    ) -> Self {
        let (run, number) = (rand::random(), 0);
        Self {
            jobs,
            job: Vec::new().into_iter(),
            blobs,
            old_packs,
            report,
            buffers,
            pack: FilledPack {
                id: PackId { run, number },
                content: Vec::new(),
                journal: Vec::new(),
            },
            segment: Vec::new(),
            packed: Packed::default(),
            is_done: false,
        }
    }

    /// Complete once the last pack has been taken.
    pub(crate) fn into_packed(self) -> Packed {
        self.packed
    }

    fn store(&mut self, data: &Compressed) -> Result<Blob> {
        let known: Option<Blob> = self.blobs.get(&data.digest)?;
        let is_usable =
            |it: &Blob| it.pack.run == self.pack.id.run || self.old_packs.contains_key(&it.pack);
        if let Some(blob) = known.filter(is_usable) {
            return Ok(blob);
        }
        let small = |length: usize| u32::try_from(length).expect("a pack has a few MiB");
        let blob = Blob {
            digest: data.digest,
            pack: self.pack.id,
            offset: small(self.pack.content.len()),
            stored_bytes: small(data.stored.len()),
            length: data.length,
        };
        self.pack.content.extend_from_slice(&data.stored);
        self.blobs.insert(&blob.digest, &blob)?;
        Ok(blob)
    }

    fn add(&mut self, mut loaded: Loaded) -> Result<()> {
        if let Record::Chunk(chunk) = &mut loaded.record {
            match loaded.data {
                Some((Some(pages), data)) => chunk.patches.push((pages, self.store(&data)?)),
                Some((None, data)) => chunk.base = Some(self.store(&data)?),
                None => {}
            }
            if loaded.read_bytes > 0 {
                self.pack.journal.push(chunk.clone());
            }
            chunk.blobs().for_each(|blob| self.packed.count_use(blob));
            self.packed.progress.bytes += chunk.data_bytes();
            self.packed.progress.read_bytes += loaded.read_bytes;
        } else {
            self.packed.progress.entries += 1;
        }
        let start = self.segment.len();
        format::put(&mut self.segment, &loaded.record);
        let [low, high, ..] = *blake3::hash(&self.segment[start..]).as_bytes();
        let is_boundary = u16::from_le_bytes([low, high]).is_multiple_of(SEGMENT_RECORDS);
        if is_boundary || self.segment.len() >= SEGMENT_BYTES_MAX {
            self.end_segment()?;
        }
        Ok(())
    }

    fn end_segment(&mut self) -> Result<()> {
        if !self.segment.is_empty() {
            let data = Compressed::new(std::mem::take(&mut self.segment).into());
            let blob = self.store(&data)?;
            self.packed.count_use(&blob);
            self.packed.segments.push(blob);
        }
        Ok(())
    }

    /// Returns whether the tree has ended.
    fn fill(&mut self) -> Result<bool> {
        while self.pack.content.len() < PACK_BYTES && self.pack.journal.len() < JOURNAL_CHUNKS_MAX {
            if let Some(loaded) = self.job.next() {
                self.add(loaded)?;
                continue;
            }
            (self.report)(self.packed.progress);
            let Some(job) = self.jobs.next() else {
                self.end_segment()?;
                self.pack.journal.clear();
                return Ok(true);
            };
            self.job = job?.into_iter();
        }
        Ok(false)
    }
}

impl Iterator for Packer<'_> {
    type Item = Result<FilledPack>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done {
            return None;
        }
        self.pack.content = self.buffers.take();
        let filled = self.fill();
        self.is_done = !matches!(filled, Ok(false));
        let pack = FilledPack {
            id: self.pack.id,
            content: std::mem::take(&mut self.pack.content),
            journal: std::mem::take(&mut self.pack.journal),
        };
        self.pack.id.number += 1;
        match filled {
            Ok(true) if pack.content.is_empty() => None,
            filled => Some(filled.map(|_| pack)),
        }
    }
}
