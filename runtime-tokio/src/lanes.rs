//! Threads for work that waits for disks.
//!
//! Owns one queue per [`Lane`], served in order by one thread for the log and one for checkpoints, and by a few for
//! reads; and that the log's work is done by whoever asked for it while its disk is [quick](Pace): handing it to a thread
//! and hearing of it cost more then. Deliberately knows nothing of what the work is.
//!
//! Threads start on demand. If a lane has none and the host refuses one, the executor runs its jobs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use polyfs_net::runtime::Lane;
use polyfs_threads::{Job, Pool};

use crate::pace::Pace;

/// Reads that may wait for the disk at the same time: enough to keep an SSD's queue busy.
const READ_THREADS: usize = 8;
/// One for the master's controller, and one for status requests.
const COMPUTE_THREADS: usize = 2;

/// All lanes of a process. Dropping it lets the threads finish what is queued and end.
pub(crate) struct Lanes {
    log: Pool,
    checkpoint: Pool,
    read: Pool,
    lookup: Pool,
    /// Separate, so that a stalled disk cannot occupy its threads.
    compute: Pool,
    log_pace: Arc<Pace>,
    /// However quick the log is, its own thread writes it.
    always_apart: AtomicBool,
}

impl Lanes {
    pub(crate) fn new() -> Self {
        Self {
            log: Pool::new("polyfs-log", 1),
            checkpoint: Pool::new("polyfs-ckpt", 1),
            read: Pool::new("polyfs-read", READ_THREADS),
            lookup: Pool::new("polyfs-lookup", READ_THREADS),
            compute: Pool::new("polyfs-compute", COMPUTE_THREADS),
            log_pace: Arc::default(),
            always_apart: AtomicBool::new(false),
        }
    }

    /// From now on no job is left to whoever asked for it.
    pub(crate) fn keep_apart(&self) {
        self.always_apart.store(true, Ordering::Relaxed);
    }

    /// Puts a job at the end of a lane's queue. True when no thread was woken for it: then whoever asked calls
    /// [`work_here`](Self::work_here) soon.
    pub(crate) fn push(&self, lane: Lane, job: Job) -> bool {
        match lane {
            Lane::Log => {
                let pace = Arc::clone(&self.log_pace);
                let timed: Job = Box::new(move || {
                    let begun = Instant::now();
                    job();
                    pace.note(begun.elapsed());
                });
                let apart = self.always_apart.load(Ordering::Relaxed);
                let queued = match self.log_pace.is_quick() && !apart {
                    true => self.log.queue_if_idle(timed),
                    false => Err(timed),
                };
                queued.err().is_none_or(|job| submit(&self.log, job))
            }
            Lane::Checkpoint => submit(&self.checkpoint, job),
            Lane::Read => submit(&self.read, job),
        }
    }

    /// Returns as [`Self::push`] does.
    pub(crate) fn look_up(&self, job: Job) -> bool {
        submit(&self.lookup, job)
    }

    /// Returns as [`Self::push`] does.
    pub(crate) fn compute(&self, job: Job) -> bool {
        submit(&self.compute, job)
    }

    /// Keeps a thread for each lane, so that a slow disk does not stall the executor at the PID limit.
    pub(crate) fn reserve(&self) -> std::io::Result<()> {
        let all = [&self.log, &self.checkpoint, &self.read, &self.lookup];
        all.into_iter().try_for_each(Pool::reserve)
    }

    /// Does the log's next job on this thread, unless its own has it by now, and the jobs of lanes without a thread.
    pub(crate) fn work_here(&self) {
        self.log.work_here();
        for pool in [&self.checkpoint, &self.read, &self.lookup, &self.compute] {
            if !pool.has_threads() {
                pool.work_here();
            }
        }
    }
}

/// Returns whether the job is left to the caller.
fn submit(pool: &Pool, job: Job) -> bool {
    !pool.run(job) && !pool.has_threads()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_log_that_is_kept_apart_is_written_by_its_thread_however_quick() {
        let lanes = Lanes::new();
        (0..1000).for_each(|_| lanes.log_pace.note(Duration::ZERO));
        lanes.keep_apart();
        assert!(!lanes.push(Lane::Log, Box::new(|| ())));
    }

    #[test]
    fn a_quick_log_is_written_by_whoever_asks_in_order_with_what_its_thread_does() {
        let lanes = Lanes::new();
        let (done, order) = mpsc::channel();
        let job = |number: u32| {
            let done = done.clone();
            Box::new(move || done.send(number).unwrap())
        };
        assert!(!lanes.push(Lane::Log, job(1)), "nobody knows the disk yet");
        assert_eq!(order.recv(), Ok(1));
        // Jobs are timed, so one that is preempted looks like a slow disk.
        let make_quick = || (0..1000).for_each(|_| lanes.log_pace.note(Duration::ZERO));
        make_quick();

        lanes.work_here();
        while !lanes.push(Lane::Log, job(2)) {
            // The thread has said that it is done, and is about to be.
            assert_eq!(order.recv(), Ok(2));
            make_quick();
        }
        lanes.work_here();
        assert_eq!(order.try_recv(), Ok(2), "done here");

        make_quick();
        assert!(lanes.push(Lane::Log, job(3)));
        assert!(!lanes.push(Lane::Log, job(4)), "behind one that waits");
        lanes.work_here();
        assert_eq!([order.recv(), order.recv()], [Ok(3), Ok(4)]);

        lanes.push(Lane::Log, job(5));
        drop(lanes);
        assert_eq!(order.recv(), Ok(5), "if nobody comes the thread has it");
    }
}
