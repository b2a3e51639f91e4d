//! The phase ranges: the file is a row of slots. Each has one writer, which overwrites it with rising versions.

use std::ops::Range;

use anyhow::Result;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use rustix::fs::FallocateFlags;

use super::board::{Board, SLOTS_MAX};
use super::mix::{APPENDS, Kind, Mix, PAGE, READS, WRITES, pick};
use super::worker::{FILE_BYTES_MAX, Phase, Worker, align};
use super::{content, rules};

pub(super) struct Ranges {
    /// Adjacent and in order. The writers own them in rotation.
    slots: Vec<Range<usize>>,
}

impl Ranges {
    pub(super) fn new(mix: &Mix) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(!mix.seed);
        let count = pick(&mut rng, &[mix.writers, 16, SLOTS_MAX, SLOTS_MAX]);
        let separates_pages = mix.has(Kind::MapStore) && !mix.has(Kind::StoreBesideWrite);
        let (mut slots, mut start) = (Vec::new(), 0);
        while slots.len() < count && start < FILE_BYTES_MAX {
            let most = mix.access_bytes / pick(&mut rng, &[1, 3, 30]);
            let mut end = start + rng.random_range(1..=most);
            if separates_pages
                || mix.has(Kind::Aligned)
                || (mix.has(Kind::Direct) && rng.random_bool(0.8))
            {
                end = end.next_multiple_of(PAGE);
            }
            slots.push(start..end);
            start = end;
        }
        Self { slots }
    }

    /// The indexes of the slots that overlap a range.
    fn overlapping(&self, range: &Range<usize>) -> Range<usize> {
        self.slots.partition_point(|slot| slot.end <= range.start)
            ..self.slots.partition_point(|slot| slot.start < range.end)
    }

    /// One of the writer's slots: often the next after the end of the file.
    fn draw_slot(&self, worker: &mut Worker<'_>, size: usize) -> Option<usize> {
        let offset = if worker.rng.random_bool(0.4) {
            size
        } else {
            worker.draw_range(size).start
        };
        let mut own = (worker.index..self.slots.len()).step_by(worker.mix.writers);
        own.clone()
            .find(|&slot| self.slots[slot].end > offset)
            .or_else(|| own.next_back())
    }
}

impl Phase for Ranges {
    fn step(&self, worker: &mut Worker<'_>) -> Result<()> {
        let (board, size) = (worker.board, worker.board.size.acknowledged.get());
        let Some(slot) = self
            .draw_slot(worker, size)
            .filter(|_| worker.rng.random_bool(0.7))
        else {
            return worker.check_read(self, READS, false);
        };
        let (range, mut kind) = (&self.slots[slot], worker.draw_kind(WRITES));
        board.size.started.raise_to(range.end);
        if worker.chance(Kind::Fallocate, 0.2) {
            if worker.fallocate(FallocateFlags::empty(), range)? {
                board.size.acknowledged.raise_to(range.end);
            }
            return Ok(());
        }
        let is_aligned = *range == align(range);
        // Unlocked stores to one page from two mounts may undo each other.
        let may_store = range.end <= size && (is_aligned || worker.mount == 0);
        if kind == Kind::MapStore && !may_store {
            kind = worker.draw_kind(APPENDS);
        } else if kind == Kind::MapStore && !worker.mix.skips_fstat(kind) {
            worker.check_size(self, false)?;
        }
        let flags = worker.draw_write_flags(kind, false, is_aligned);
        let version = board.versions[slot].started.add(1);
        if worker.write(kind, flags, range.start, &content::bytes(version, range))? {
            board.versions[slot].acknowledged.set(version);
            board.size.acknowledged.raise_to(range.end);
        }
        Ok(())
    }

    fn versions(&self, board: &Board, range: &Range<usize>) -> Vec<usize> {
        self.overlapping(range)
            .map(|slot| board.versions[slot].acknowledged.get())
            .collect()
    }

    fn check_bytes(
        &self,
        worker: &Worker<'_>,
        versions: &[usize],
        offset: usize,
        found: &[u8],
    ) -> Result<()> {
        let read = offset..offset + found.len();
        for (slot, &oldest) in self.overlapping(&read).zip(versions) {
            let (start, end) = (
                self.slots[slot].start.max(offset),
                self.slots[slot].end.min(read.end),
            );
            let newest = worker.board.versions[slot].started.get();
            rules::versions(start, &found[start - offset..end - offset], oldest..=newest)?;
        }
        Ok(())
    }
}
