//! Putting batches on the disk, one at a time.
//!
//! The writer keeps the order of segments, the sequence numbers and the chain of checksums. It encodes each batch into
//! one aligned buffer, for one write and one sync. Only the log lane uses it. Each batch lists the segments that are
//! still live.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use crc_fast::crc32_iscsi;
use polyfs_schema::planted;

use super::LogConfig;
use super::batch::{BATCH_HEADER_BYTES, BatchHeader};
use super::error::{LogError, Poison};
use super::index::{Batch, Layout, Written};
use super::record::{self, Record};
use super::segment::{self, FIRST_BATCH, Files, Position, SegmentId, Shape};
use super::watermark::Watermark;
use crate::aligned::{AlignedBuffer, BLOCK_BYTES};
use crate::disk::{Dir, Disk, DiskError};

/// One period in which a segment is part of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentUse {
    pub(crate) segment: SegmentId,
    pub(crate) first_sequence: u64,
}

/// Where the log ends.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tail {
    pub(crate) sequence: u64,
    /// Header CRC of the last batch.
    pub(crate) crc: u32,
    /// Where the next batch may begin, in the segment used last.
    pub(crate) offset: u64,
}

/// Writes batches. Every method may block on the disk.
pub struct LogWriter<D: Dir> {
    files: Arc<Files<D::Disk>>,
    poison: Poison,
    config: LogConfig,
    boot: u64,
    tail: Tail,
    in_use: VecDeque<SegmentUse>,
    free: VecDeque<SegmentId>,
    buffer: AlignedBuffer,
    watermark: Option<Arc<Watermark<D>>>,
}

impl<D: Dir> LogWriter<D> {
    pub(crate) fn new(
        files: Arc<Files<D::Disk>>,
        poison: Poison,
        config: LogConfig,
        boot: u64,
        tail: Tail,
        in_use: VecDeque<SegmentUse>,
    ) -> Self {
        let used = |id: &SegmentId| in_use.iter().any(|usage| usage.segment == *id);
        let free = files.ids().into_iter().filter(|id| !used(id)).collect();
        let buffer = AlignedBuffer::new(64 << 10);
        Self {
            files,
            poison,
            config,
            boot,
            tail,
            in_use,
            free,
            buffer,
            watermark: None,
        }
    }

    /// From now on, records in `dir` how far entries and votes are synced.
    pub fn keep_watermark(&mut self, dir: &D) -> Arc<Watermark<D>> {
        Arc::clone(
            self.watermark
                .insert(Arc::new(Watermark::open(dir, self.boot))),
        )
    }

    /// Writes and syncs one batch. Afterwards everything in it is durable.
    ///
    /// # Errors
    /// `Full` when it fits nowhere: nothing was written, the batch is to be put back. Any failure of the disk poisons
    /// the log for good: `Disk` this time, `Poisoned` from then on.
    pub fn write(&mut self, batch: &Batch) -> Result<Written, LogError> {
        self.poison.check()?;
        let spans = self.encode_body(batch);
        if planted!("segment_reused_early") {
            let dead = self.take_dead(&batch.live);
            dead.into_iter().for_each(|id| self.free.push_front(id));
        }
        self.find_space(&batch.live)?;
        // The new floor is past these segments. They are reused only after this batch is durable.
        let dead = self.take_dead(&batch.live);
        let crc = self.finish(batch);
        if let Err(error) = self.put() {
            self.poison.set();
            return Err(error.into());
        }
        self.free.extend(dead);
        let positions = self.advance(crc, &spans);
        let mut records = batch.items.iter().map(|item| &item.record);
        if let Some(watermark) = &self.watermark
            && records.any(|it| matches!(it, Record::Entry { .. } | Record::Vote { .. }))
        {
            watermark.raise(self.tail.sequence);
        }
        Ok(Written {
            positions,
            layout: self.layout(),
            tail_free_bytes: self.files.shape.segment_bytes - self.tail.offset,
        })
    }

    /// Encodes the records after the space for the header, and returns their spans.
    fn encode_body(&mut self, batch: &Batch) -> Vec<Range<usize>> {
        self.buffer.clear();
        self.buffer.resize(BATCH_HEADER_BYTES);
        let mut spans = Vec::with_capacity(batch.items.len());
        for item in &batch.items {
            let start = self.buffer.len();
            record::encode(&item.record, &mut self.buffer);
            let span = start..self.buffer.len();
            assert_eq!(
                span.len(),
                item.record.encoded_bytes(),
                "a record takes the space that was counted for it"
            );
            spans.push(span);
        }
        spans
    }

    /// Moves on to a free segment when the batch does not fit behind the last one.
    fn find_space(&mut self, live: &[SegmentId]) -> Result<(), LogError> {
        let bytes = self.buffer.len().next_multiple_of(BLOCK_BYTES) as u64;
        let segment_bytes = self.files.shape.segment_bytes;
        assert!(
            FIRST_BATCH + bytes <= segment_bytes,
            "a batch fits a segment"
        );
        if !self.in_use.is_empty() && self.tail.offset + bytes <= segment_bytes {
            return Ok(());
        }
        let segment = self.free.pop_front().ok_or(LogError::Full)?;
        assert!(
            !live.contains(&segment),
            "a segment is reused only without live records"
        );
        self.in_use.push_back(SegmentUse {
            segment,
            first_sequence: self.tail.sequence + 1,
        });
        self.tail.offset = FIRST_BATCH;
        Ok(())
    }

    /// Takes the oldest segments out of use, up to the first that holds something needed or is being written.
    fn take_dead(&mut self, live: &[SegmentId]) -> Vec<SegmentId> {
        let mut dead = Vec::new();
        while self.in_use.len() > 1 && !live.contains(&self.in_use[0].segment) {
            dead.extend(self.in_use.pop_front().map(|usage| usage.segment));
        }
        dead
    }

    /// Fills in the header and pads; returns the header's CRC.
    fn finish(&mut self, batch: &Batch) -> u32 {
        let sequence = self.tail.sequence + 1;
        let body = &self.buffer.as_slice()[BATCH_HEADER_BYTES..];
        let header = BatchHeader {
            segment: self.in_use.back().expect("a segment was chosen").segment,
            offset: self.tail.offset,
            life: self.files.shape.life,
            boot: self.boot,
            sequence,
            // One batch in flight: every earlier one was synced before this one is written.
            mark: if planted!("mark_ahead_of_sync") {
                sequence
            } else {
                sequence - 1
            },
            floor: self.in_use[0].first_sequence,
            previous: self.tail.crc,
            body_bytes: u32::try_from(body.len()).expect("a batch fits a segment"),
            records: u32::try_from(batch.items.len()).expect("a record has bytes"),
            body_crc: crc32_iscsi(body),
        };
        assert!(
            header.floor <= sequence,
            "the floor never passes the newest batch"
        );
        let crc = header.encode(self.buffer.as_mut_slice());
        self.buffer.pad();
        crc
    }

    /// Writes and syncs the batch. Earlier batches and the segment are already durable.
    fn put(&self) -> Result<(), DiskError> {
        let disk = self
            .files
            .disk(self.in_use.back().expect("a segment was chosen").segment);
        let bytes = self.buffer.as_slice();
        let (start, end) = (self.tail.offset, self.tail.offset + bytes.len() as u64);
        assert!(
            start >= FIRST_BATCH,
            "a batch never overwrites the segment header"
        );
        assert!(
            start.is_multiple_of(BLOCK_BYTES as u64),
            "a batch begins at a block boundary"
        );
        assert!(
            end.is_multiple_of(BLOCK_BYTES as u64),
            "a batch is padded to whole blocks"
        );
        assert!(
            end <= self.files.shape.segment_bytes,
            "a batch ends within its segment"
        );
        if planted!("ack_before_sync") {
            disk.write_at(self.tail.offset, bytes)
        } else {
            disk.write_synced(self.tail.offset, bytes)
        }
    }

    fn advance(&mut self, crc: u32, spans: &[Range<usize>]) -> Vec<Position> {
        let segment = self.in_use.back().expect("a segment was chosen").segment;
        let small = |number: u64| u32::try_from(number).expect("segments are below 4 GiB");
        let place = |span: &Range<usize>| Position {
            segment,
            offset: small(self.tail.offset + span.start as u64),
            bytes: small(span.len() as u64),
        };
        let positions = spans.iter().map(place).collect();
        let offset = self.tail.offset + self.buffer.len() as u64;
        self.tail = Tail {
            sequence: self.tail.sequence + 1,
            crc,
            offset,
        };
        positions
    }

    pub(crate) fn layout(&self) -> Layout {
        let in_use = self.in_use.iter().map(|usage| usage.segment).collect();
        Layout {
            in_use,
            reusable: self.free.len(),
        }
    }

    /// The sequence of the last batch.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.tail.sequence
    }

    /// The segment to create, if there are too few spares and the log may grow. Creation is slow and may run on another
    /// thread. Do not call this again until it has finished.
    #[must_use]
    pub fn wants_segment(&self) -> Option<NewSegment> {
        let ids = self.files.ids();
        let few = self.free.len() < self.config.segments_spare;
        let next = ids.last().map_or(1, |last| last.0 + 1);
        (few && ids.len() < self.config.segments_max).then_some(NewSegment {
            id: SegmentId(next),
            shape: self.files.shape,
        })
    }

    /// Adds a created segment to the free ones. The index learns of it with the next batch.
    pub fn adopt(&mut self, made: MadeSegment<D>) {
        self.files.add(made.id, made.disk);
        self.free.push_back(made.id);
    }
}

/// A segment to be created.
#[derive(Clone, Copy, Debug)]
pub struct NewSegment {
    id: SegmentId,
    shape: Shape,
}

impl NewSegment {
    /// Creates it: writes zeros, syncs, and renames it.
    ///
    /// # Errors
    /// `Disk(Full)` if the disk has no space: call [`super::LogIndex::stop_growing`], and [`super::LogIndex::grow_on`]
    /// after a later success. Other I/O errors.
    pub fn make<D: Dir>(self, dir: &D) -> Result<MadeSegment<D>, LogError> {
        let made = segment::make(dir, self.shape, &[self.id]);
        let mut disks = made.inspect_err(|_| {
            // Release any partial allocation. If that fails, the next start does it.
            let _ = segment::remove_unfinished(dir);
        })?;
        let disk = disks.pop().expect("one was asked for");
        Ok(MadeSegment { id: self.id, disk })
    }
}

/// A segment that was created.
pub struct MadeSegment<D: Dir> {
    id: SegmentId,
    disk: D::Disk,
}
