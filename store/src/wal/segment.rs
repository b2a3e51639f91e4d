//! Segments: the preallocated files that the log is written into, and buffered reading of them.
//!
//! A segment is filled with zeros and synced under a temporary name, then renamed. A file with a segment's name is
//! therefore always complete.

use std::fmt;
use std::sync::{Arc, RwLock};

use crc_fast::crc32_iscsi;
use polyfs_collections::SortedMap;

use super::batch::{self, FORMAT_VERSION};
use super::error::LogError;
use super::record::{u16_at, u32_at, u64_at};
use crate::aligned::{AlignedBuffer, BLOCK_BYTES};
use crate::disk::{Dir, Disk, DiskError, OpenMode};

const MAGIC: [u8; 8] = *b"PolyFSws";
const PREFIX: &str = "log-";
const UNFINISHED: &str = ".new";
const ZEROS_BYTES: usize = 1 << 20;
const DIRECT: OpenMode = OpenMode {
    create: true,
    direct: true,
};
/// Where a segment's first batch begins: behind the header block.
pub(crate) const FIRST_BATCH: u64 = BLOCK_BYTES as u64;

/// A segment's number, from 1; its file is `log-0001` and so on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SegmentId(pub u32);

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{:04}", self.0)
    }
}

impl SegmentId {
    fn parse(name: &str) -> Option<Self> {
        let number = name
            .strip_prefix(PREFIX)?
            .parse()
            .ok()
            .filter(|number| *number > 0)?;
        (Self(number).to_string() == name).then_some(Self(number))
    }
}

/// Where a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The segment.
    pub segment: SegmentId,
    /// The offset in it, in bytes.
    pub offset: u32,
    /// The length, in bytes.
    pub bytes: u32,
}

/// The parameters that all segments of a log share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) life: u64,
    pub(crate) segment_bytes: u64,
}

impl Shape {
    fn encode_header(self, id: SegmentId) -> AlignedBuffer {
        let mut block = AlignedBuffer::new(BLOCK_BYTES);
        block.resize(BLOCK_BYTES);
        let out = block.as_mut_slice();
        out[..8].copy_from_slice(&MAGIC);
        out[8..10].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&id.0.to_le_bytes());
        out[16..24].copy_from_slice(&self.life.to_le_bytes());
        out[24..32].copy_from_slice(&self.segment_bytes.to_le_bytes());
        let crc = crc32_iscsi(&out[..32]);
        out[32..36].copy_from_slice(&crc.to_le_bytes());
        block
    }

    /// None when the header is not that of segment `id`.
    fn decode_header(block: &[u8], id: SegmentId) -> Result<Option<Self>, LogError> {
        let bytes = &block[..36];
        if bytes[..8] != MAGIC || u32_at(bytes, 32) != crc32_iscsi(&bytes[..32]) {
            return Ok(None);
        }
        let found = u16_at(bytes, 8);
        if found > FORMAT_VERSION {
            return Err(LogError::Newer {
                found,
                known: FORMAT_VERSION,
            });
        }
        let shape = Self {
            life: u64_at(bytes, 16),
            segment_bytes: u64_at(bytes, 24),
        };
        let sound = u32_at(bytes, 12) == id.0
            && shape.segment_bytes > FIRST_BATCH
            && shape.segment_bytes <= u64::from(u32::MAX)
            && shape.segment_bytes.is_multiple_of(BLOCK_BYTES as u64);
        Ok(sound.then_some(shape))
    }
}

/// The open segments of a log, shared by its writer and its readers.
pub(crate) struct Files<K: Disk> {
    pub(crate) shape: Shape,
    disks: RwLock<SortedMap<SegmentId, Arc<K>>>,
}

impl<K: Disk> Files<K> {
    pub(crate) fn new(shape: Shape, disks: SortedMap<SegmentId, Arc<K>>) -> Self {
        Self {
            shape,
            disks: RwLock::new(disks),
        }
    }

    pub(crate) fn disk(&self, id: SegmentId) -> Arc<K> {
        let disks = self.disks.read().expect("nothing panics under this lock");
        Arc::clone(
            disks
                .get(&id)
                .expect("positions point into existing segments"),
        )
    }

    pub(crate) fn add(&self, id: SegmentId, disk: K) {
        let mut disks = self.disks.write().expect("nothing panics under this lock");
        assert!(
            disks.insert(id, Arc::new(disk)).is_none(),
            "a segment is made once"
        );
    }

    pub(crate) fn ids(&self) -> Vec<SegmentId> {
        self.disks
            .read()
            .expect("nothing panics under this lock")
            .keys()
            .copied()
            .collect()
    }
}

/// What a data directory holds of a log.
pub(crate) struct Found<K: Disk> {
    pub(crate) files: Files<K>,
    /// Segments with a damaged header. That is never a torn write, since a segment is complete before it gets its name.
    pub(crate) damaged: Vec<SegmentId>,
}

impl<K: Disk> Found<K> {
    /// Whether a number is left out below the highest.
    pub(crate) fn has_gap(&self) -> bool {
        let mut ids = self.files.ids();
        ids.extend(&self.damaged);
        let last = ids.iter().max().map_or(0, |last| last.0);
        (1..=last).count() != ids.len()
    }
}

/// The segment files that are shorter than their headers say, with their proper lengths in bytes.
///
/// # Errors
/// `Newer`; I/O errors.
pub fn truncated_segments<D: Dir>(dir: &D) -> Result<Vec<(String, u64)>, LogError> {
    let mut truncated = Vec::new();
    let mut block = AlignedBuffer::new(BLOCK_BYTES);
    block.resize(BLOCK_BYTES);
    for id in dir.list()?.iter().filter_map(|name| SegmentId::parse(name)) {
        let mode = OpenMode {
            create: false,
            direct: true,
        };
        let disk = dir.open(&id.to_string(), mode)?;
        let length = disk.len()?;
        if length >= FIRST_BATCH {
            disk.read_at(0, block.as_mut_slice())?;
            let shape =
                Shape::decode_header(block.as_slice(), id)?.filter(|it| it.segment_bytes > length);
            truncated.extend(shape.map(|it| (id.to_string(), it.segment_bytes)));
        }
    }
    Ok(truncated)
}

/// Opens all segments in `dir`; None when there is no log.
pub(crate) fn open_all<D: Dir>(dir: &D) -> Result<Option<Found<D::Disk>>, LogError> {
    let names = dir.list()?;
    let ids: Vec<SegmentId> = names
        .iter()
        .filter_map(|name| SegmentId::parse(name))
        .collect();
    if ids.is_empty() {
        return Ok(None);
    }
    let mut disks = SortedMap::new();
    let mut shapes = SortedMap::new();
    let mut damaged = Vec::new();
    let mut block = AlignedBuffer::new(BLOCK_BYTES);
    block.resize(BLOCK_BYTES);
    for id in ids {
        let disk = dir.open(
            &id.to_string(),
            OpenMode {
                create: false,
                direct: true,
            },
        )?;
        let length = disk.len()?;
        let shape = if length < FIRST_BATCH {
            None
        } else {
            disk.read_at(0, block.as_mut_slice())?;
            Shape::decode_header(block.as_slice(), id)?
        };
        match shape {
            Some(shape) if shape.segment_bytes <= length => {
                shapes.insert(id, shape);
            }
            _ => damaged.push(id),
        }
        disks.insert(id, Arc::new(disk));
    }
    // All segments of a log have the same parameters, so a difference is damage too.
    let Some(shape) = shapes.values().next().copied() else {
        return Err(LogError::Corrupt);
    };
    damaged.extend(
        shapes
            .iter()
            .filter(|(_, other)| **other != shape)
            .map(|(id, _)| *id),
    );
    disks.retain(|id, _| !damaged.contains(id));
    Ok(Some(Found {
        files: Files::new(shape, disks),
        damaged,
    }))
}

/// Removes the temporary files of interrupted segment creations.
pub(crate) fn remove_unfinished<D: Dir>(dir: &D) -> Result<(), LogError> {
    for name in dir.list()? {
        if name
            .strip_suffix(UNFINISHED)
            .and_then(SegmentId::parse)
            .is_some()
        {
            dir.remove(&name)?;
        }
    }
    Ok(())
}

/// Makes the segments `ids`, full of zeros and synced; all get their names at the end.
pub(crate) fn make<D: Dir>(
    dir: &D,
    shape: Shape,
    ids: &[SegmentId],
) -> Result<Vec<D::Disk>, LogError> {
    let mut disks = Vec::new();
    for id in ids {
        disks.push(fill(dir, shape, *id)?);
    }
    for id in ids {
        dir.rename(&format!("{id}{UNFINISHED}"), &id.to_string())?;
    }
    dir.sync()?;
    Ok(disks)
}

fn fill<D: Dir>(dir: &D, shape: Shape, id: SegmentId) -> Result<D::Disk, LogError> {
    let disk = dir.open(&format!("{id}{UNFINISHED}"), DIRECT)?;
    disk.allocate(0, shape.segment_bytes)?;
    let mut zeros = AlignedBuffer::new(ZEROS_BYTES);
    zeros.resize(ZEROS_BYTES);
    let mut offset = FIRST_BATCH;
    while offset < shape.segment_bytes {
        let left = usize::try_from(shape.segment_bytes - offset).unwrap_or(ZEROS_BYTES);
        let bytes = &zeros.as_slice()[..left.min(ZEROS_BYTES)];
        disk.write_behind(offset, bytes)?;
        offset += bytes.len() as u64;
    }
    disk.write_at(0, shape.encode_header(id).as_slice())?;
    disk.sync_data()?;
    Ok(disk)
}

/// Reads ranges of segments through one aligned buffer, with read-ahead.
pub(crate) struct Window<'a, K: Disk> {
    files: &'a Files<K>,
    ahead_bytes: usize,
    segment: SegmentId,
    start: u64,
    buffer: AlignedBuffer,
}

impl<'a, K: Disk> Window<'a, K> {
    pub(crate) fn new(files: &'a Files<K>, ahead_bytes: usize) -> Self {
        let buffer = AlignedBuffer::new(ahead_bytes);
        Self {
            files,
            ahead_bytes,
            segment: SegmentId(0),
            start: 0,
            buffer,
        }
    }

    /// `bytes` bytes at `offset`; None when the segment ends before.
    pub(crate) fn get(
        &mut self,
        segment: SegmentId,
        offset: u64,
        bytes: usize,
    ) -> Result<Option<&[u8]>, LogError> {
        let segment_bytes = self.files.shape.segment_bytes;
        let end = offset.saturating_add(bytes as u64);
        if end > segment_bytes {
            return Ok(None);
        }
        let buffered_end = self.start + self.buffer.len() as u64;
        if self.segment != segment || offset < self.start || end > buffered_end {
            let block = BLOCK_BYTES as u64;
            let start = offset / block * block;
            let want = end
                .next_multiple_of(block)
                .max(start + self.ahead_bytes as u64);
            let length = want.min(segment_bytes) - start;
            self.buffer
                .resize_for_read(usize::try_from(length).expect("a segment fits memory"));
            self.segment = SegmentId(0);
            read(
                &*self.files.disk(segment),
                start,
                self.buffer.as_mut_slice(),
            )?;
            (self.segment, self.start) = (segment, start);
        }
        let from = usize::try_from(offset - self.start).expect("within the buffer");
        Ok(Some(&self.buffer.as_slice()[from..from + bytes]))
    }
}

/// Fills `buffer` from `start`. An unreadable block counts as damaged if its neighbours are readable. If none is
/// readable, the disk is unavailable, which proves nothing about its content.
fn read<K: Disk>(disk: &K, start: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
    let Err(error) = disk.read_at(start, buffer) else {
        return Ok(());
    };
    if !matches!(error, DiskError::Failed(_)) {
        return Err(error);
    }
    let mut failed = Vec::new();
    let blocks = buffer.len() / BLOCK_BYTES;
    for number in 0..blocks {
        if !read_block(disk, start, buffer, number)? {
            failed.push(number);
        }
    }
    if failed.len() == blocks {
        return Err(error);
    }
    // Retry now that the disk responds: the failure may have been temporary.
    for number in failed {
        if !read_block(disk, start, buffer, number)? {
            // Make it look like a damaged batch header.
            let block = &mut buffer[number * BLOCK_BYTES..][..BLOCK_BYTES];
            block.fill(0);
            block[..batch::MAGIC.len()].copy_from_slice(&batch::MAGIC);
        }
    }
    Ok(())
}

/// Reads one block of the range that begins at `start`. Returns false after an I/O error.
fn read_block<K: Disk>(
    disk: &K,
    start: u64,
    buffer: &mut [u8],
    number: usize,
) -> Result<bool, DiskError> {
    let at = number * BLOCK_BYTES;
    match disk.read_at(start + at as u64, &mut buffer[at..][..BLOCK_BYTES]) {
        Ok(()) => Ok(true),
        Err(DiskError::Failed(_)) => Ok(false),
        Err(error) => Err(error),
    }
}
