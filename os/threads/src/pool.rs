//! A queue of blocking jobs, with as many threads as it needs at the moment.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use parking_lot::{Condvar, Mutex, MutexGuard};

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Work that may block. If it panics, the process aborts.
pub type Job = Box<dyn FnOnce() + Send>;

type Spawn = fn(&str, Job) -> io::Result<()>;

/// Jobs start in the order of their submission. After a drop, the threads finish the queue and exit.
pub struct Pool(Arc<Shared>);

struct Shared {
    name: &'static str,
    /// The limit on threads, and on jobs in progress.
    width: usize,
    idle_max: Duration,
    spawn: Spawn,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// Sorted, with the earliest last.
    periodic: Vec<Periodic>,
    threads: usize,
    /// Jobs in progress, including those in [`Pool::work_here`].
    running: usize,
    is_reserved: bool,
    is_closed: bool,
    warned_at: Option<Instant>,
}

struct Periodic {
    due: Instant,
    interval: Duration,
    job: Box<dyn FnMut() -> bool + Send>,
}

impl Pool {
    /// A pool that runs at most `width` jobs at a time. It has no threads yet.
    #[must_use]
    pub fn new(name: &'static str, width: usize) -> Self {
        let spawn: Spawn = |name, work| crate::spawn(name, work).map(drop);
        Self::with(name, width, crate::IDLE_MAX, spawn)
    }

    fn with(name: &'static str, width: usize, idle_max: Duration, spawn: Spawn) -> Self {
        Self(Arc::new(Shared {
            name,
            width,
            idle_max,
            spawn,
            state: Mutex::default(),
            changed: Condvar::new(),
        }))
    }

    /// Keeps one thread from now on, so that jobs also run at the PID limit.
    ///
    /// # Errors
    /// If the pool has none, and the host refuses one.
    pub fn reserve(&self) -> io::Result<()> {
        let mut state = self.0.state.lock();
        state.is_reserved = true;
        match state.threads {
            0 => self.0.start_thread(&mut state),
            _ => Ok(()),
        }
    }

    /// Queues a job. Returns false if the host refuses a thread for it. It then waits for a busy thread, a later job,
    /// [`Self::retry`] or [`Self::work_here`].
    pub fn run(&self, job: Job) -> bool {
        let mut state = self.0.state.lock();
        state.jobs.push_back(job);
        self.0.dispatch(state)
    }

    /// Tries again to start the threads that were refused. Returns whether none is missing now.
    pub fn retry(&self) -> bool {
        self.0.dispatch(self.0.state.lock())
    }

    /// Whether the queue makes progress without a new thread.
    #[must_use]
    pub fn has_threads(&self) -> bool {
        self.0.state.lock().threads > 0
    }

    /// Queues a job without waking a thread. The caller must call [`Self::work_here`] soon.
    ///
    /// # Errors
    /// Returns the job if another is queued or running.
    pub fn queue_if_idle(&self, job: Job) -> Result<(), Job> {
        let mut state = self.0.state.lock();
        if state.running > 0 || !state.jobs.is_empty() {
            return Err(job);
        }
        state.jobs.push_back(job);
        Ok(())
    }

    /// Runs the next job, if it may start, on the calling thread. Without threads, runs all of them.
    pub fn work_here(&self) {
        let mut state = self.0.state.lock();
        while self.0.run_next(&mut state) && state.threads == 0 {}
        if !state.jobs.is_empty() {
            self.0.dispatch(state);
        }
    }

    /// Calls `job` after each `interval`, until it returns false.
    pub fn repeat(&self, interval: Duration, job: Box<dyn FnMut() -> bool + Send>) {
        let mut state = self.0.state.lock();
        self.0.schedule(&mut state, interval, job);
        self.0.dispatch(state);
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        self.0.dispatch(state);
        self.0.changed.notify_all();
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0.name)
    }
}

impl Shared {
    /// Starts the missing threads, and wakes one. Returns false if the host refuses.
    fn dispatch(self: &Arc<Self>, mut state: MutexGuard<'_, State>) -> bool {
        let wanted = state.running + state.jobs.len() + usize::from(!state.periodic.is_empty());
        let mut missing = state.threads..wanted.min(self.width);
        let result = missing.try_for_each(|_| self.start_thread(&mut state));
        if let Err(error) = &result
            && state
                .warned_at
                .is_none_or(|at| at.elapsed() > WARNING_INTERVAL)
        {
            state.warned_at = Some(Instant::now());
            tracing::warn!(pool = self.name, %error, "work is delayed");
        }
        drop(state);
        self.changed.notify_one();
        result.is_ok()
    }

    fn start_thread(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let this = Arc::clone(self);
        (self.spawn)(self.name, Box::new(move || this.work()))?;
        state.threads += 1;
        Ok(())
    }

    fn schedule(
        &self,
        state: &mut State,
        interval: Duration,
        job: Box<dyn FnMut() -> bool + Send>,
    ) {
        let due = Instant::now() + interval;
        let index = state.periodic.partition_point(|it| it.due > due);
        state
            .periodic
            .insert(index, Periodic { due, interval, job });
        self.changed.notify_all();
    }

    fn work(&self) {
        let mut state = self.state.lock();
        // Periodic jobs do not postpone this, or they would keep every thread alive in turn.
        let mut expiry = None;
        loop {
            if self.run_next(&mut state) {
                expiry = None;
                continue;
            }
            let now = Instant::now();
            let expiry = *expiry.get_or_insert(now + self.idle_max);
            if let Some(mut next) = state.periodic.pop_if(|it| it.due <= now) {
                if execute(&mut state, &mut next.job) {
                    self.schedule(&mut state, next.interval, next.job);
                }
                continue;
            }
            let due = state.periodic.last().map(|it| it.due);
            let is_needed =
                (state.is_reserved || due.is_some()) && state.threads <= state.running + 1;
            if state.jobs.is_empty() && (state.is_closed || now >= expiry && !is_needed) {
                state.threads -= 1;
                return;
            }
            match due
                .into_iter()
                .chain((expiry > now).then_some(expiry))
                .min()
            {
                Some(until) => _ = self.changed.wait_until(&mut state, until),
                None => self.changed.wait(&mut state),
            }
        }
    }

    /// Returns whether a job could start.
    fn run_next(&self, state: &mut MutexGuard<'_, State>) -> bool {
        if state.running < self.width
            && let Some(job) = state.jobs.pop_front()
        {
            execute(state, job);
            return true;
        }
        false
    }
}

fn execute<T>(state: &mut MutexGuard<'_, State>, job: impl FnOnce() -> T) -> T {
    state.running += 1;
    let result = MutexGuard::unlocked(state, || catch_unwind(AssertUnwindSafe(job)));
    state.running -= 1;
    // The process must not go on with a log write or a checkpoint that is half done.
    result.unwrap_or_else(|_| {
        tracing::error!("a blocking job panicked; aborting");
        std::process::abort()
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::{Barrier, mpsc};

    use super::*;

    thread_local! {
        /// How many more threads this test may start.
        static ALLOWED: Cell<usize> = const { Cell::new(usize::MAX) };
    }

    /// Its threads exit as soon as they are idle.
    fn pool(width: usize) -> Pool {
        Pool::with("test", width, Duration::ZERO, |name, work| {
            ALLOWED.set(
                ALLOWED
                    .get()
                    .checked_sub(1)
                    .ok_or(io::ErrorKind::WouldBlock)?,
            );
            crate::spawn(name, work).map(drop)
        })
    }

    fn meet(barrier: &Arc<Barrier>) -> Job {
        let barrier = Arc::clone(barrier);
        Box::new(move || _ = barrier.wait())
    }

    fn await_threads(pool: &Pool, count: usize) {
        while pool.0.state.lock().threads != count {
            std::thread::yield_now();
        }
    }

    #[test]
    fn threads_start_up_to_the_width_and_exit_when_idle() {
        let (pool, barrier) = (pool(3), Arc::new(Barrier::new(4)));
        assert!(!pool.has_threads());
        assert!((0..6).all(|_| pool.run(meet(&barrier))));
        assert_eq!(pool.0.state.lock().threads, 3);
        barrier.wait();
        barrier.wait();
        await_threads(&pool, 0);
    }

    #[test]
    fn at_the_limit_the_reserved_thread_works_and_a_retry_frees_it() {
        let (pool, barrier) = (pool(9), Arc::new(Barrier::new(2)));
        ALLOWED.set(1);
        pool.reserve().unwrap();
        assert!(pool.run(meet(&barrier)));
        assert!(!pool.run(meet(&barrier)) && !pool.retry());
        ALLOWED.set(1);
        assert!(pool.retry());
        await_threads(&pool, 1);
        assert!(pool.run(meet(&barrier)));
        barrier.wait();
    }

    #[test]
    fn without_threads_the_caller_runs_the_jobs_in_order() {
        let (pool, (sender, order)) = (pool(1), mpsc::channel());
        ALLOWED.set(0);
        assert!(pool.reserve().is_err());
        for number in 0..3 {
            let sender = sender.clone();
            assert!(!pool.run(Box::new(move || sender.send(number).unwrap())));
        }
        pool.work_here();
        assert_eq!(Vec::from_iter(order.try_iter()), [0, 1, 2]);
    }

    #[test]
    fn a_periodic_job_runs_beside_a_blocked_one() {
        let (pool, barrier) = (pool(9), Arc::new(Barrier::new(2)));
        let (sender, ticks) = mpsc::sync_channel(0);
        pool.repeat(Duration::ZERO, Box::new(move || sender.send(()).is_ok()));
        pool.run(meet(&barrier));
        assert_eq!(ticks.into_iter().take(9).count(), 9);
        barrier.wait();
        await_threads(&pool, 0);
    }
}
