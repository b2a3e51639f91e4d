//! Fills packs with the new blobs of a backup. The segments that hold its records have packs of their own, which are stored
//! twice.

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_threads::parallel::Stream;

use crate::create::Progress;
use crate::delta::Loaded;
use crate::error::Result;
use crate::format::{self, Blob, ChunkRecord, Compressed, Pack, PackId, Record};
use crate::table::Table;

/// With its last chunk and segment, a pack stays within the 8 MiB that S3 targets store in one request.
const PACK_BYTES: usize = if cfg!(test) { 32 << 10 } else { 6 << 20 };
const TREE_PACK_BYTES: usize = PACK_BYTES / 3;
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
    /// The chunks that were read since the previous pack. `None` for the last ones, which the manifest follows at once.
    pub(crate) journal: Option<Vec<ChunkRecord>>,
}

/// A pack that is being filled.
struct OpenPack {
    id: PackId,
    content: Vec<u8>,
}

impl OpenPack {
    fn append(&mut self, data: &Compressed, buffers: &Buffers) -> Blob {
        if self.content.capacity() == 0 {
            self.content = buffers.take();
        }
        let small = |length: usize| u32::try_from(length).expect("a pack has a few MiB");
        let offset = small(self.content.len());
        self.content.extend_from_slice(&data.stored);
        Blob {
            digest: data.digest,
            pack: self.id,
            offset,
            stored_bytes: small(data.stored.len()),
            length: data.length,
        }
    }

    /// Starts the next pack.
    fn close(&mut self, journal: Option<Vec<ChunkRecord>>) -> FilledPack {
        let (id, content) = (self.id, std::mem::take(&mut self.content));
        self.id.number += 1;
        FilledPack {
            id,
            content,
            journal,
        }
    }
}

/// What the manifest needs.
#[derive(Default)]
pub(crate) struct Packed {
    pub(crate) segments: Vec<Blob>,
    pub(crate) used_bytes: SortedMap<PackId, u64>,
    pub(crate) progress: Progress,
}

impl Packed {
    fn count_use(&mut self, blob: &Blob) {
        for pack in std::iter::once(blob.pack).chain(blob.pack.twin()) {
            *self.used_bytes.entry(pack).or_default() += u64::from(blob.stored_bytes);
        }
    }
}

/// Yields the packs of one backup.
pub(crate) struct Packer<'a> {
    jobs: Stream<'a, Result<Vec<Loaded>>>,
    job: std::vec::IntoIter<Loaded>,
    blobs: Table,
    old_packs: &'a SortedMap<PackId, Pack>,
    report: &'a (dyn Fn(Progress) + Sync),
    buffers: &'a Buffers,
    data: OpenPack,
    tree: OpenPack,
    journal: Vec<ChunkRecord>,
    segment: Vec<u8>,
    packed: Packed,
    is_done: bool,
}

impl<'a> Packer<'a> {
    /// `blobs` in `old_packs` are not stored again.
    pub(crate) fn new(
        jobs: Stream<'a, Result<Vec<Loaded>>>,
        blobs: Table,
        old_packs: &'a SortedMap<PackId, Pack>,
        report: &'a (dyn Fn(Progress) + Sync),
        buffers: &'a Buffers,
    ) -> Self {
        let run = rand::random();
        let open = |number| OpenPack {
            id: PackId { run, number },
            content: Vec::new(),
        };
        Self {
            jobs,
            job: Vec::new().into_iter(),
            blobs,
            old_packs,
            report,
            buffers,
            data: open(0),
            tree: open(PackId::FIRST_TREE),
            journal: Vec::new(),
            segment: Vec::new(),
            packed: Packed::default(),
            is_done: false,
        }
    }

    /// Complete once the last pack has been taken.
    pub(crate) fn into_packed(self) -> Packed {
        self.packed
    }

    fn store(&mut self, data: &Compressed, is_segment: bool) -> Result<Blob> {
        let known: Option<Blob> = self.blobs.get(&data.digest)?;
        let exists = |id: PackId| id.run == self.data.id.run || self.old_packs.contains_key(&id);
        let is_usable = |it: &Blob| match it.pack.twin() {
            Some(twin) => is_segment && exists(it.pack) && exists(twin),
            None => !is_segment && exists(it.pack),
        };
        if let Some(blob) = known.filter(is_usable) {
            return Ok(blob);
        }
        let blob = match is_segment {
            true => self.tree.append(data, self.buffers),
            false => self.data.append(data, self.buffers),
        };
        self.blobs.insert(&blob.digest, &blob)?;
        Ok(blob)
    }

    fn add(&mut self, mut loaded: Loaded) -> Result<()> {
        if let Record::Chunk(chunk) = &mut loaded.record {
            match loaded.data {
                Some((Some(pages), data)) => chunk.patches.push((pages, self.store(&data, false)?)),
                Some((None, data)) => chunk.base = Some(self.store(&data, false)?),
                None => {}
            }
            if loaded.read_bytes > 0 {
                self.journal.push(chunk.clone());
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
            let blob = self.store(&data, true)?;
            self.packed.count_use(&blob);
            self.packed.segments.push(blob);
        }
        Ok(())
    }

    fn fill(&mut self) -> Result<Option<FilledPack>> {
        while !self.is_done {
            if self.data.content.len() >= PACK_BYTES || self.journal.len() >= JOURNAL_CHUNKS_MAX {
                return Ok(Some(
                    self.data.close(Some(std::mem::take(&mut self.journal))),
                ));
            }
            if self.tree.content.len() >= TREE_PACK_BYTES {
                // Its journal only keeps prune away.
                return Ok(Some(self.tree.close(Some(Vec::new()))));
            }
            if let Some(loaded) = self.job.next() {
                self.add(loaded)?;
                continue;
            }
            (self.report)(self.packed.progress);
            match self.jobs.next() {
                Some(job) => self.job = job?.into_iter(),
                None => {
                    self.end_segment()?;
                    self.is_done = true;
                }
            }
        }
        let mut open = [&mut self.data, &mut self.tree].into_iter();
        Ok(open
            .find(|it| !it.content.is_empty())
            .map(|it| it.close(None)))
    }
}

impl Iterator for Packer<'_> {
    type Item = Result<FilledPack>;

    fn next(&mut self) -> Option<Self::Item> {
        let filled = self.fill();
        if filled.is_err() {
            self.is_done = true;
            self.data.content.clear();
            self.tree.content.clear();
        }
        filled.transpose()
    }
}
