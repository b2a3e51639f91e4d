//! Threads for work that waits for disks.
//!
//! Owns one queue per [`Lane`], served in order by one thread for the log and one for checkpoints, and by a few for
//! reads; and that the log's work is done by whoever asked for it while its disk is [quick](Pace): handing it to a thread
//! and hearing of it cost more then. Deliberately knows nothing of what the work is.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};
use polyfs_net::runtime::Lane;

use crate::pace::Pace;

type Job = Box<dyn FnOnce() + Send>;

/// Reads that may wait for the disk at the same time: enough to keep an SSD's queue busy.
const READ_THREADS: usize = 8;

/// All lanes of a process. Dropping it lets the threads finish what is queued and end.
pub(crate) struct Lanes {
    log: Queue,
    checkpoint: Queue,
    read: Queue,
    /// Started on first use.
    lookup: OnceLock<Queue>,
    log_pace: Arc<Pace>,
    /// However quick the log is, its own thread writes it.
    always_apart: AtomicBool,
}

impl Lanes {
    /// Starts the threads.
    ///
    /// # Panics
    /// When the host refuses a thread: a node can't work without them.
    pub(crate) fn new() -> Self {
        Self {
            log: Queue::start("polyfs-log", 1),
            checkpoint: Queue::start("polyfs-ckpt", 1),
            read: Queue::start("polyfs-read", READ_THREADS),
            lookup: OnceLock::new(),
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
                let timed = Box::new(move || {
                    let begun = Instant::now();
                    job();
                    pace.note(begun.elapsed());
                });
                let apart = self.always_apart.load(Ordering::Relaxed);
                self.log.push(timed, self.log_pace.is_quick() && !apart)
            }
            Lane::Checkpoint => self.checkpoint.push(job, false),
            Lane::Read => self.read.push(job, false),
        }
    }

    pub(crate) fn look_up(&self, job: Job) {
        let queue = self
            .lookup
            .get_or_init(|| Queue::start("polyfs-lookup", READ_THREADS));
        queue.push(job, false);
    }

    /// Does the log's next job on this thread, unless its own has it by now.
    pub(crate) fn work_here(&self) {
        self.log.work_here();
    }
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// Jobs that are being done.
    in_hand: usize,
    closed: bool,
}

struct Shared {
    state: Mutex<State>,
    ready: Condvar,
    /// So many jobs may be in hand at the same time.
    side_by_side: usize,
}

struct Queue(Arc<Shared>);

impl Queue {
    fn start(name: &str, threads: usize) -> Self {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            ready: Condvar::new(),
            side_by_side: threads,
        });
        for _ in 0..threads {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || shared.work())
                .expect("the host gives a node the few threads it needs");
        }
        Self(shared)
    }

    /// True when the job is the caller's to do: only if that is what it wants and nothing else waits.
    fn push(&self, job: Job, here: bool) -> bool {
        let mut state = self.0.state.lock();
        let here = here && state.jobs.is_empty() && state.in_hand == 0;
        state.jobs.push_back(job);
        drop(state);
        if !here {
            self.0.ready.notify_one();
        }
        here
    }

    fn work_here(&self) {
        let job = self.0.take(&mut self.0.state.lock());
        if let Some(job) = job {
            self.0.carry_out(job);
        }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.0.state.lock().closed = true;
        self.0.ready.notify_all();
    }
}

impl Shared {
    fn work(&self) {
        loop {
            let job = {
                let mut state = self.state.lock();
                loop {
                    if let Some(job) = self.take(&mut state) {
                        break job;
                    }
                    if state.closed && state.jobs.is_empty() {
                        return;
                    }
                    self.ready.wait(&mut state);
                }
            };
            self.carry_out(job);
        }
    }

    fn take(&self, state: &mut State) -> Option<Job> {
        if state.in_hand == self.side_by_side {
            return None;
        }
        let job = state.jobs.pop_front()?;
        state.in_hand += 1;
        Some(job)
    }

    fn carry_out(&self, job: Job) {
        if catch_unwind(AssertUnwindSafe(job)).is_err() {
            // The panic's message is out already. Release builds abort by themselves; a debug build must not go on
            // with a log or a checkpoint that is half done either.
            tracing::error!("disk thread panicked; aborting");
            std::process::abort();
        }
        let mut state = self.state.lock();
        state.in_hand -= 1;
        // What came meanwhile woke a thread that could not take it.
        let waits = !state.jobs.is_empty() || state.closed;
        drop(state);
        if waits {
            self.ready.notify_one();
        }
    }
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
        for _ in 0..1000 {
            lanes.log_pace.note(Duration::ZERO);
        }

        lanes.work_here();
        while !lanes.push(Lane::Log, job(2)) {
            // The thread has said that it is done, and is about to be.
            assert_eq!(order.recv(), Ok(2));
        }
        lanes.work_here();
        assert_eq!(order.try_recv(), Ok(2), "done here");

        assert!(lanes.push(Lane::Log, job(3)));
        assert!(!lanes.push(Lane::Log, job(4)), "behind one that waits");
        lanes.work_here();
        assert_eq!([order.recv(), order.recv()], [Ok(3), Ok(4)]);

        lanes.push(Lane::Log, job(5));
        drop(lanes);
        assert_eq!(order.recv(), Ok(5), "if nobody comes the thread has it");
    }
}
