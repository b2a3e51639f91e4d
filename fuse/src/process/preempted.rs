//! Waits for reader threads that were preempted inside read(2).
//!
//! The kernel takes a page, then loads the file size, then copies, all without a lock (`filemap_read`). A thread that
//! loses its CPU after the first step keeps its page through an invalidation. If the file grows before the thread runs
//! again, it copies that page's zero padding. FUSE has no event for the end of a read, so this module asks procfs.

use std::time::Duration;

use procfs::process::Schedstat;

use crate::process::proc_files::{read, state};

const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// A starved reader delays a writer by this many intervals at most.
const POLLS_MAX: u32 = 2000;

/// Returns once each thread has slept or used the CPU. Skips threads that procfs does not show.
pub(crate) fn wait_for(tids: &[u32]) {
    let runnable = tids
        .iter()
        .filter_map(|&tid| Some((tid, runtime_if_runnable(tid)?)));
    let mut waiting: Vec<_> = runnable.collect();
    for _ in 0..POLLS_MAX {
        if waiting.is_empty() {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
        waiting.retain(|&(tid, before)| runtime_if_runnable(tid) == Some(before));
    }
}

/// CPU time in nanoseconds.
fn runtime_if_runnable(tid: u32) -> Option<u64> {
    state(tid).filter(|state| *state == 'R')?;
    let times: Schedstat = read(tid, "schedstat")?;
    Some(times.sum_exec_runtime).filter(|nanos| *nanos > 0)
}
