//! The phase records: writers append self-describing records. The reference file collects every byte that was read.

use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use anyhow::Result;
use rand::RngExt as _;
use rustix::fs::FallocateFlags;

use super::board::Board;
use super::content::{HEADER_BYTES, Record};
use super::mix::{Kind, MIB, PAGE, READS};
use super::rules;
use super::worker::{FILE_BYTES_MAX, Phase, Worker};

pub(super) struct Records;

impl Phase for Records {
    fn step(&self, worker: &mut Worker<'_>) -> Result<()> {
        let (board, mix, writer) = (worker.board, worker.mix, worker.index);
        let size = board.size.started.get();
        if size >= FILE_BYTES_MAX || worker.rng.random_bool(0.25) {
            return worker.check_read(self, READS, false);
        }
        if worker.chance(Kind::Fallocate, 0.1) {
            let range = worker.draw_range(size);
            return worker
                .fallocate(FallocateFlags::KEEP_SIZE, &range)
                .map(drop);
        }
        let mut length = worker.draw_length().max(HEADER_BYTES);
        if mix.has(Kind::Aligned) {
            length = length.next_multiple_of(PAGE);
        }
        if mix.mounts > 1 && mix.writers > 1 {
            // The kernel splits a longer write, and another mount can append between the pieces.
            length = length.min(MIB);
        }
        let record = Record {
            writer,
            sequence: board.records[writer].get(),
            length,
        };
        let kind = worker.draw_append_kind();
        let flags = worker.draw_write_flags(kind, true, mix.has(Kind::Aligned));
        let likely_offset = board.size.started.add(length) - length;
        if worker.write(kind, flags, likely_offset, &record.encode())? {
            board.size.acknowledged.add(length);
            board.records[writer].add(1);
        }
        Ok(())
    }

    fn versions(&self, _: &Board, _: &Range<usize>) -> Vec<usize> {
        Vec::new()
    }

    fn check_bytes(
        &self,
        worker: &Worker<'_>,
        _: &[usize],
        offset: usize,
        found: &[u8],
    ) -> Result<()> {
        let seen = worker.read_reference(offset, found.len())?;
        rules::immutable(offset, found, &seen)?;
        if found != seen {
            worker.reference.write_all_at(found, offset as u64)?;
        }
        Ok(())
    }
}
