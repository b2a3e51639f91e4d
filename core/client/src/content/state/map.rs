//! The cached chunk map of a file (P9). A chunk in no run is a hole.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::request::Run;

/// Runs by first chunk; they don't overlap.
#[derive(Clone, Debug, Default)]
pub(in crate::content) struct ChunkMap {
    runs: SortedMap<u64, Run>,
    may_borrow: bool,
}

impl ChunkMap {
    /// The map of these runs.
    pub(in crate::content) fn of(runs: &[Run]) -> Self {
        let mut map = Self::default();
        for run in runs {
            map.set(*run);
        }
        map
    }

    pub(in crate::content) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Whether it has ever had a borrowed run.
    pub(in crate::content) const fn may_borrow(&self) -> bool {
        self.may_borrow
    }

    pub(in crate::content) fn is_borrowed(&self, chunk: u64) -> bool {
        self.may_borrow && self.find(chunk).is_some_and(|run| run.is_borrowed())
    }

    /// The run that names a chunk.
    pub(in crate::content) fn find(&self, chunk: u64) -> Option<Run> {
        let (_, run) = self.runs.range(..=chunk).next_back()?;
        (chunk < run.first + run.count).then_some(*run)
    }

    /// The first run that ends after a chunk.
    pub(in crate::content) fn from(&self, chunk: u64) -> Option<Run> {
        self.find(chunk)
            .or_else(|| self.runs.range(chunk..).next().map(|(_, run)| *run))
    }

    /// One past the last chunk.
    pub(in crate::content) fn end(&self) -> u64 {
        self.runs
            .last_key_value()
            .map_or(0, |(_, run)| run.first + run.count)
    }

    /// Makes a hole of `first..end`.
    pub(in crate::content) fn remove(&mut self, first: u64, end: u64) {
        let before = self.find(first).map(|run| run.first);
        let touched: Vec<u64> = before
            .into_iter()
            .chain(
                self.runs
                    .range(first..end.max(first))
                    .map(|(start, _)| *start),
            )
            .collect();
        for start in touched {
            let Some(run) = self.runs.remove(&start) else {
                continue;
            };
            let run_end = run.first + run.count;
            if run.first < first {
                self.put(Run {
                    count: first - run.first,
                    ..run
                });
            }
            if run_end > end {
                self.put(Run {
                    first: end,
                    count: run_end - end,
                    ..run
                });
            }
        }
    }

    pub(in crate::content) fn put(&mut self, run: Run) {
        self.may_borrow |= run.is_borrowed();
        self.runs.insert(run.first, run);
    }

    /// Inserts a run, replacing those it overlaps.
    pub(in crate::content) fn set(&mut self, run: Run) {
        if run.count > 0 {
            self.remove(run.first, run.first + run.count);
            self.put(run);
        }
    }

    /// Marks chunks written.
    pub(super) fn mark_written(&mut self, first: u64, end: u64) {
        let mut at = first;
        while let Some(run) = self.from(at).filter(|run| run.first < end) {
            let low = run.first.max(first);
            let high = (run.first + run.count).min(end);
            self.set(Run {
                first: low,
                count: high - low,
                version: run.version,
                written: true,
            });
            at = high;
            if at >= end {
                break;
            }
        }
    }

    /// Holes in `first..end`, as (first, count).
    pub(in crate::content) fn holes(&self, first: u64, end: u64) -> Vec<(u64, u64)> {
        let mut holes = Vec::new();
        let mut at = first;
        while at < end {
            match self.from(at).filter(|run| run.first < end) {
                None => {
                    holes.push((at, end - at));
                    break;
                }
                Some(run) => {
                    if run.first > at {
                        holes.push((at, run.first - at));
                    }
                    at = run.first + run.count;
                }
            }
        }
        holes
    }

    pub(in crate::content) fn runs(&self) -> Vec<Run> {
        self.runs.values().copied().collect()
    }
}

/// One past the last chunk that `size` bytes touch.
pub(in crate::content) const fn chunks_of(size: u64) -> u64 {
    size.div_ceil(CHUNK_BYTES)
}
