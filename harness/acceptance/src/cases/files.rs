//! Many files whose content follows from their numbers, and a reader that verifies them during faults.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::bad_input::{store, stored};
use super::tree::content;

/// Files in a directory. Half of its bytes are in the first one; the others go from next to nothing to the average.
pub(super) const BATCH: u64 = 100;
/// Threads that work side by side.
pub(super) const THREADS: usize = 8;

/// Files numbered from 0.
#[derive(Clone, Copy)]
pub(super) struct Files {
    /// A multiple of [`BATCH`].
    pub(super) count: u64,
    /// Bytes in each, on average.
    pub(super) average: u64,
}

/// Does `work` for each number, in several threads.
pub(super) fn for_each(numbers: Range<u64>, work: impl Fn(u64) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let thread = |first| {
            let (mut own, work) = (numbers.clone().skip(first).step_by(THREADS), &work);
            scope.spawn(move || own.try_for_each(work))
        };
        let threads: Vec<_> = (0..THREADS).map(thread).collect();
        let mut ended = threads.into_iter().map(|thread| thread.join());
        ended.try_for_each(|ended| ended.ok().context("a thread panicked")?)
    })
}

fn directory(point: &Path, number: u64) -> PathBuf {
    point.join(format!("batch-{}", number / BATCH))
}

fn path(point: &Path, number: u64) -> PathBuf {
    directory(point, number).join(format!("file-{number}"))
}

impl Files {
    fn length(self, number: u64) -> u64 {
        match number % BATCH {
            0 => self.average * BATCH / 2,
            place => (self.average * place).div_ceil(BATCH - 1),
        }
    }

    /// What a file holds.
    pub(super) fn bytes(self, number: u64) -> Vec<u8> {
        content(number, self.length(number))
    }

    /// Of all together.
    pub(super) fn total(self) -> u64 {
        (0..self.count).map(|number| self.length(number)).sum()
    }

    /// Writes and syncs those from `first` on, which begins a batch.
    pub(super) fn write(self, point: &Path, first: u64) -> Result<()> {
        for number in (first..self.count).filter(|number| number.is_multiple_of(BATCH)) {
            std::fs::create_dir(directory(point, number)).context("making a directory")?;
        }
        for_each(first..self.count, |number| {
            store(&path(point, number), &self.bytes(number))
                .with_context(|| format!("writing file {number} of {}", self.count))
        })
    }

    /// Reads one past the kernel's pages, and compares it; how long the reading took.
    pub(super) fn check_one(self, point: &Path, number: u64) -> Result<Duration> {
        let started = Instant::now();
        let found = stored(&path(point, number));
        let took = started.elapsed();
        let found = found.with_context(|| format!("reading file {number}, after {took:.1?}"))?;
        let written = self.bytes(number);
        ensure!(
            found == written,
            "file {number} has {} bytes of {}; the first wrong one is at {:?}",
            found.len(),
            written.len(),
            found.iter().zip(&written).position(|(is, was)| is != was)
        );
        Ok(took)
    }

    /// All are as they were written, and listed.
    pub(super) fn check(self, point: &Path) -> Result<()> {
        for_each(0..self.count, |number| {
            if number.is_multiple_of(BATCH) {
                let listed = std::fs::read_dir(directory(point, number))?.count() as u64;
                ensure!(
                    listed == BATCH,
                    "{listed} names are listed beside file {number}"
                );
            }
            self.check_one(point, number).map(drop)
        })
    }
}

/// Reads file after file, all over the place, until it is ended or a call fails.
pub(super) struct Reader {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<Vec<(Instant, Duration)>>>,
}

impl Reader {
    /// A prime: steps of it come to every file.
    const STEP: u64 = 7919;
    /// Between two files, so that the reader leaves the processor to what it watches.
    const REST: Duration = Duration::from_millis(10);

    /// Begins.
    pub(super) fn start(files: Files, point: &Path) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, point) = (Arc::clone(&stop), point.to_owned());
        let thread = std::thread::spawn(move || {
            let (mut reads, mut number) = (Vec::new(), 0);
            while !stopped.load(Ordering::Acquire) {
                number = (number + Self::STEP) % files.count;
                reads.push((Instant::now(), files.check_one(&point, number)?));
                std::thread::sleep(Self::REST);
            }
            Ok(reads)
        });
        Self { stop, thread }
    }

    /// When each read began, and how long it took.
    pub(super) fn end(self) -> Result<Vec<(Instant, Duration)>> {
        self.stop.store(true, Ordering::Release);
        let ended = self.thread.join().ok().context("the reader panicked")?;
        ended.context("the reader")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_average_is_kept() {
        let (count, average) = (20_000, 200_000);
        let total = Files { count, average }.total();
        assert!((4_000_000_000..4_000_100_000).contains(&total), "{total}");
    }
}
