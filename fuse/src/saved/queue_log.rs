//! The copy of the deferred queue: a log of records, in whole pages of the journal's file.
//!
//! The first slot of a page describes it. To a release without this log, that slot says that the queue has unsaved changes,
//! and the others look free: their first word is zero. Each page is one write, and a record counts only with all its pages.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use nix::fcntl::{FallocateFlags, fallocate};
use polyfs_client::{DEFERRED_QUEUE, QueueUpdate};

pub(super) const PAGE_BYTES: usize = 4096;
const SLOT_BYTES: usize = 32;
const WORD_BYTES: usize = 8;
/// A record's bytes in one page.
const PART_BYTES: usize = (PAGE_BYTES / SLOT_BYTES - 1) * (SLOT_BYTES - WORD_BYTES);

/// The low half of a page's first word. Bit 0 is the journal's flag for unsaved writes.
const MARK: u64 = 1 << 31 | 1;
/// The high half has these flags, above the length of the page's part.
const FIRST: u64 = 1 << 62;
const FINAL: u64 = 1 << 63;

#[derive(Clone, Copy, Debug)]
struct Page {
    index: usize,
    /// Its position in the log.
    serial: u64,
    /// The [`QueueUpdate::last`] of its record.
    last: u64,
}

#[derive(Debug, Default)]
pub(super) struct QueueLog {
    /// In the order of the log.
    pages: VecDeque<Page>,
    free: Vec<usize>,
}

fn header(page: &[u8]) -> [u64; 4] {
    let (words, _) = page.as_chunks();
    [0, 1, 2, 3].map(|at| words.get(at).copied().map_or(0, u64::from_le_bytes))
}

impl QueueLog {
    /// Takes a page of the file that is being loaded, if it belongs to the log or is empty. Returns whether it did.
    pub(super) fn adopt(&mut self, index: usize, page: &[u8]) -> bool {
        let [flags, _, serial, last] = header(page);
        if flags & 0xffff_ffff == MARK {
            let at = self.pages.partition_point(|it| it.serial < serial);
            self.pages.insert(
                at,
                Page {
                    index,
                    serial,
                    last,
                },
            );
        } else if [0; PAGE_BYTES].starts_with(page) {
            self.free.push(index);
        } else {
            return false;
        }
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// The complete records, oldest first.
    pub(super) fn records(&self, file: &File) -> std::io::Result<Vec<Vec<u8>>> {
        let (mut records, mut partial) = (Vec::new(), None::<Vec<u8>>);
        for page in &self.pages {
            let mut bytes = [0; PAGE_BYTES];
            // The file may end in the page.
            file.read_at(&mut bytes, (page.index * PAGE_BYTES) as u64)?;
            let [flags, ..] = header(&bytes);
            if flags & FIRST != 0 {
                partial = Some(Vec::new());
            }
            if let Some(record) = &mut partial {
                let end = record.len() + (flags >> 32 & 0xffff) as usize;
                for slot in bytes.chunks(SLOT_BYTES).skip(1) {
                    record.extend_from_slice(&slot[WORD_BYTES..]);
                }
                record.truncate(end);
            }
            records.extend(partial.take_if(|_| flags & FINAL != 0));
        }
        Ok(records)
    }

    /// Appends the record, and drops those that are no longer needed. `grow` adds a page to the file.
    pub(super) fn update(
        &mut self,
        file: &File,
        update: &QueueUpdate,
        mut grow: impl FnMut() -> usize,
    ) {
        let last = update.last;
        let mut bytes = [0; PAGE_BYTES];
        let mut parts = update.record.chunks(PART_BYTES).peekable();
        let mut first = FIRST;
        while let Some(part) = parts.next() {
            let serial = (self.pages.back()).map_or(0, |it| it.serial.saturating_add(1));
            let end = if parts.peek().is_none() { FINAL } else { 0 };
            let flags = MARK | (part.len() as u64) << 32 | std::mem::take(&mut first) | end;
            let words = [flags, DEFERRED_QUEUE.0, serial, last].map(u64::to_le_bytes);
            bytes[..SLOT_BYTES].copy_from_slice(words.as_flattened());
            let pieces = part.chunks(SLOT_BYTES - WORD_BYTES);
            let len = (1 + pieces.len()) * SLOT_BYTES;
            for (slot, piece) in bytes.chunks_mut(SLOT_BYTES).skip(1).zip(pieces) {
                slot[WORD_BYTES..][..piece.len()].copy_from_slice(piece);
            }
            let index = self.free.pop().unwrap_or_else(&mut grow);
            write(file, index, &bytes[..len]);
            self.pages.push_back(Page {
                index,
                serial,
                last,
            });
        }
        // A record that a crash has left incomplete may name a change that was never queued.
        let is_idle = update.committed == last;
        self.trim(file, if is_idle { u64::MAX } else { update.committed });
    }

    /// Drops the oldest records, as far as they concern only changes up to `committed`, and returns their memory.
    pub(super) fn trim(&mut self, file: &File, committed: u64) {
        while let Some(page) = self.pages.pop_front_if(|it| it.last <= committed) {
            let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            let [offset, len] = [page.index * PAGE_BYTES, PAGE_BYTES]
                .map(|it| it.try_into().expect("the journal is small"));
            if fallocate(file, mode, offset, len).is_err() {
                write(file, page.index, &[0; PAGE_BYTES]);
            }
            self.free.push(page.index);
        }
    }
}

/// A failure crashes the worker before it acknowledges the change, which is safe.
fn write(file: &File, index: usize, bytes: &[u8]) {
    file.write_all_at(bytes, (index * PAGE_BYTES) as u64)
        .expect("a memory file is writable unless memory has run out");
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use polyfs_schema::place::Ino;

    use super::*;
    use crate::saved::journal::{self, Journal};

    fn update(last: u64, committed: u64, len: usize) -> QueueUpdate {
        let record = (0..len).map(|at| (at as u64 + last).to_le_bytes()[0] | 1);
        QueueUpdate {
            record: record.collect(),
            last,
            committed,
        }
    }

    fn records(memory: &File) -> Vec<Vec<u8>> {
        Journal::load(memory).unwrap().queue_records().unwrap()
    }

    #[test]
    fn records_survive_beside_slots_until_they_are_committed_and_their_pages_are_reused() {
        let (memory, mut live) = (journal::create().unwrap(), VecDeque::new());
        let lengths = [1, 24, 25, PART_BYTES, PART_BYTES + 1, 20_000];
        for (last, len) in (1..200u64).zip(lengths.into_iter().cycle()) {
            let mut journal = Journal::load(&memory).unwrap();
            let next = update(last, last.saturating_sub(3), len);
            journal.update_queue(&next);
            journal.set_unsaved(Ino(last), true);
            live.push_back(next.record);
            live.drain(..live.len().saturating_sub(3));
            assert_eq!(live, records(&memory));
            let unsaved = Journal::load(&memory).unwrap().unsaved();
            assert!(unsaved.into_iter().eq((1..=last).map(Ino)));
        }
        assert!(memory.metadata().unwrap().len() <= 16 * PAGE_BYTES as u64);
        (Journal::load(&memory).unwrap()).update_queue(&update(199, 199, 9));
        assert!(!Journal::load(&memory).unwrap().has_queue());
    }

    #[test]
    fn an_empty_log_takes_no_memory() {
        let memory = journal::create().unwrap();
        let mut journal = Journal::load(&memory).unwrap();
        journal.update_queue(&update(1, 0, 5 << 20));
        journal.update_queue(&update(1, 1, 9));
        assert!(memory.metadata().unwrap().blocks() * 512 < 5 << 20);
    }

    #[test]
    fn a_record_that_was_partly_written_or_dropped_is_ignored() {
        let memory = journal::create().unwrap();
        let updates = [1, 2, 3, 4].map(|last| update(last, 0, 2 * PART_BYTES));
        let mut journal = Journal::load(&memory).unwrap();
        updates[..3].iter().for_each(|it| journal.update_queue(it));
        for torn in [0, 5] {
            write(&memory, torn, &[0; PAGE_BYTES]);
        }
        Journal::load(&memory).unwrap().update_queue(&updates[3]);
        assert_eq!(
            records(&memory),
            [1, 3].map(|at| updates[at].record.clone())
        );
    }

    #[test]
    fn an_earlier_release_finds_only_an_unsaved_queue() {
        let memory = journal::create().unwrap();
        (Journal::load(&memory).unwrap()).update_queue(&update(1, 0, PART_BYTES));
        let mut page = [0; PAGE_BYTES];
        memory.read_exact_at(&mut page, 0).unwrap();
        let [flags, ino, ..] = header(&page);
        assert_eq!((flags & 0x7ff, Ino(ino)), (1, DEFERRED_QUEUE));
        assert!(page.chunks(SLOT_BYTES).skip(1).all(|it| header(it)[0] == 0));
    }
}
