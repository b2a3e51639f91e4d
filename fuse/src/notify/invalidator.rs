//! Threads for notifications that can block in the kernel.
//!
//! An invalidation waits for locked pages, whose requests may wait for another notification. So no job ever waits for a
//! thread: they start on demand, and exit when idle.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::calls::activity::Activity;
use crate::notify::notifier::Notifier;

const IDLE_MAX: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce(&Notifier) + Send>;

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    idle_threads: usize,
}

#[derive(Default)]
struct Pool {
    queue: Mutex<Queue>,
    has_job: Condvar,
    notifier: OnceLock<Notifier>,
}

impl Pool {
    /// Runs jobs until there has been none for [`IDLE_MAX`].
    fn work(&self) {
        let notifier = self.notifier.wait();
        let mut queue = self.queue.lock();
        loop {
            queue.idle_threads += 1;
            self.has_job
                .wait_while_for(&mut queue, |queue| queue.jobs.is_empty(), IDLE_MAX);
            queue.idle_threads -= 1;
            let Some(job) = queue.jobs.pop_front() else {
                return;
            };
            MutexGuard::unlocked(&mut queue, || job(notifier));
        }
    }
}

/// The job queue.
#[derive(Clone)]
pub(crate) struct Invalidator {
    pool: Arc<Pool>,
    activity: Activity,
}

impl Invalidator {
    pub(crate) fn new(activity: Activity) -> Self {
        Self {
            pool: Arc::default(),
            activity,
        }
    }

    /// Starts a thread that stays, so that jobs also run when no other can be started.
    pub(crate) fn start(&self, notifier: &Notifier) -> std::io::Result<()> {
        self.pool.notifier.get_or_init(|| notifier.clone());
        let pool = Arc::downgrade(&self.pool);
        spawn(move || std::iter::from_fn(|| pool.upgrade()).for_each(|pool| pool.work()))
    }

    /// The notifier, for notifications that cannot block.
    pub(crate) fn notifier(&self) -> &Notifier {
        self.pool.notifier.wait()
    }

    /// Runs a job for which an upgrade must wait.
    pub(crate) fn run(&self, job: impl FnOnce(&Notifier) + Send + 'static) {
        let step = self.activity.begin();
        self.run_detached(move |kernel| {
            job(kernel);
            drop(step);
        });
    }

    /// Runs a job that an upgrade may cut short.
    pub(crate) fn run_detached(&self, job: impl FnOnce(&Notifier) + Send + 'static) {
        let mut queue = self.pool.queue.lock();
        queue.jobs.push_back(Box::new(job));
        let lacks_thread = queue.jobs.len() > queue.idle_threads;
        drop(queue);
        self.pool.has_job.notify_one();
        let pool = Arc::clone(&self.pool);
        if lacks_thread && let Err(error) = spawn(move || pool.work()) {
            tracing::warn!(%error, "cannot start a thread; a cache invalidation is delayed");
        }
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name("polyfs-notify".into());
    thread.spawn(work).map(drop)
}
