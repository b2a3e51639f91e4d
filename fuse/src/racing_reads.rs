//! Detects page reads that may have overtaken a buffered write.
//!
//! The kernel copies a write into its pages and unlocks them before it sends WRITE (`fuse_fill_write_pages`). If such a page is
//! invalidated meanwhile, another thread can read the old bytes back into the cache.

use std::ops::Range;

/// Beyond this many, all reads are merged into one range.
const READS_MAX: usize = 32;
/// Stands for several threads, and is the ID of a thread in another PID namespace.
const ANY_THREAD: u32 = 0;

/// The page reads of a file since its last buffered write, with their threads. The kernel serialises those writes.
#[derive(Default)]
pub(crate) struct RacingReads(Vec<(u32, Range<u64>)>);

impl RacingReads {
    pub(crate) fn record(&mut self, tid: u32, range: Range<u64>) {
        let is_full = self.0.len() >= READS_MAX;
        match self.0.last_mut() {
            Some((last, before)) if *last == tid && before.end == range.start => {
                before.end = range.end;
            }
            _ if is_full => {
                let all = self.0.drain(..);
                let merged = all.fold((tid, range), |(tid, all), (thread, one)| {
                    let tid = if tid == thread { tid } else { ANY_THREAD };
                    (tid, all.start.min(one.start)..all.end.max(one.end))
                });
                self.0.push(merged);
            }
            _ => self.0.push((tid, range)),
        }
    }

    /// A thread's write has been applied. Returns whether another thread may have cached the bytes that it replaced.
    pub(crate) fn finish_write(&mut self, tid: u32, written: &Range<u64>) -> bool {
        let has_raced = self.0.iter().any(|(reader, read)| {
            (*reader != tid || tid == ANY_THREAD)
                && read.start < written.end
                && written.start < read.end
        });
        self.0.clear();
        has_raced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn races(reads: impl IntoIterator<Item = (u32, u64)>, writer: u32) -> bool {
        let mut racing = RacingReads::default();
        for (tid, start) in reads {
            racing.record(tid, start..start + 10);
        }
        let has_raced = racing.finish_write(writer, &(100..110));
        assert!(!racing.finish_write(writer, &(100..110)), "it counts once");
        has_raced
    }

    #[test]
    fn only_overlapping_reads_of_other_threads_race() {
        assert!(races([(1, 95)], 2));
        assert!(races([(1, 90), (1, 100)], 2));
        assert!(races([(ANY_THREAD, 100)], ANY_THREAD));
        assert!(!races([(2, 100)], 2));
        assert!(!races([(1, 90), (1, 110)], 2));
    }

    #[test]
    fn merging_forgets_no_read() {
        let own = || (0..99).map(|at| (2, at * 20));
        assert!(races([(1, 100)].into_iter().chain(own()), 2));
        assert!(!races(own(), 2));
    }
}
