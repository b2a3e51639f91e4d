//! The counters that the processes of a round share, in a mapped local file.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use anyhow::Result;
use memmap2::MmapRaw;

use super::mix::WRITERS_MAX;

pub(super) const SLOTS_MAX: usize = 2048;
pub(super) const CHANGES_MAX: usize = 1 << 16;

#[repr(transparent)]
pub(super) struct Counter(AtomicUsize);

impl Counter {
    pub(super) fn get(&self) -> usize {
        self.0.load(SeqCst)
    }

    pub(super) fn set(&self, value: usize) {
        self.0.store(value, SeqCst);
    }

    /// Returns the new value.
    pub(super) fn add(&self, amount: usize) -> usize {
        self.0.fetch_add(amount, SeqCst) + amount
    }

    pub(super) fn raise_to(&self, value: usize) {
        self.0.fetch_max(value, SeqCst);
    }
}

/// A rising value. A call may see anything from `acknowledged` at its start to `started` at its end.
#[repr(C)]
pub(super) struct Progress {
    pub(super) started: Counter,
    pub(super) acknowledged: Counter,
}

/// The bytes that a change may alter, and the file's size after it.
#[repr(C)]
pub(super) struct Change {
    pub(super) start: Counter,
    pub(super) end: Counter,
    pub(super) size: Counter,
}

/// The write calls of all writers.
#[repr(C)]
pub(super) struct Writes {
    calls: [Progress; WRITERS_MAX],
    /// The calls that returned an error or a short count.
    pub(super) failed: Counter,
}

impl Writes {
    /// Counts a call of `writer`, which should write `length` bytes.
    pub(super) fn count(
        &self,
        writer: usize,
        length: usize,
        call: impl FnOnce() -> io::Result<usize>,
    ) -> io::Result<usize> {
        self.calls[writer].started.add(1);
        let result = call();
        if !result.as_ref().is_ok_and(|count| *count == length) {
            self.failed.add(1);
        }
        self.calls[writer].acknowledged.add(1);
        result
    }

    /// Waits until the calls that are running now have returned.
    pub(super) fn wait_for_running(&self) {
        let started = self.calls.each_ref().map(|calls| calls.started.get());
        for (calls, started) in self.calls.iter().zip(started) {
            while calls.acknowledged.get() < started {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
}

/// Consists only of counters, which start at 0.
#[repr(C)]
pub(super) struct Board {
    /// The number of processes that have started.
    pub(super) ready: Counter,
    stop: Counter,
    pub(super) steps: Counter,
    pub(super) refusals: Counter,
    pub(super) writes: Writes,
    /// Phases ranges and records: the file's size.
    pub(super) size: Progress,
    /// Phase records: the acknowledged records of each writer.
    pub(super) records: [Counter; WRITERS_MAX],
    /// Phase ranges: the version of each slot.
    pub(super) versions: [Progress; SLOTS_MAX],
    /// Phases locked and turns: an index of `changes`, whose first entry stands for the empty file.
    pub(super) latest: Progress,
    pub(super) changes: [Change; CHANGES_MAX],
    /// The reads of a log that returned zeros while it was being changed.
    pub(super) zero_reads: Counter,
}

impl Board {
    /// Announces a change in the phases locked and turns, and returns its number.
    pub(super) fn begin_change(&self, range: &Range<usize>, new_size: usize) -> usize {
        let change = &self.changes[self.latest.started.get() + 1];
        change.start.set(range.start);
        change.end.set(range.end);
        change.size.set(new_size);
        self.latest.started.add(1)
    }

    pub(super) fn acknowledge_changes(&self) {
        self.latest.acknowledged.set(self.latest.started.get());
    }

    pub(super) fn stop(&self) {
        self.stop.set(1);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stop.get() != 0
    }
}

/// A mapping of a round's board.
pub(super) struct SharedBoard(MmapRaw);

impl SharedBoard {
    pub(super) fn open(home: &Path) -> Result<Self> {
        let file = open_or_create(&home.join("board"))?;
        if file.metadata()?.len() < size_of::<Board>() as u64 {
            file.set_len(size_of::<Board>() as u64)?;
        }
        Ok(Self(MmapRaw::map_raw(&file)?))
    }

    #[expect(unsafe_code, reason = "atomics in memory that processes share")]
    pub(super) fn get(&self) -> &Board {
        // SAFETY: the mapping is aligned and long enough. A board has only atomic integers, so any content is valid.
        unsafe { &*self.0.as_ptr().cast() }
    }
}

pub(super) fn open_or_create(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}
