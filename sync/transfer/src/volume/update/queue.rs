//! Runs jobs that add further jobs, on enough threads that their round trips overlap.

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::Error;

const THREADS: usize = 32;
/// Bounds the memory of the jobs that need not wait.
const WAITING_MAX: usize = 256;

pub(super) struct Queue<J> {
    state: Mutex<State<J>>,
    changed: Condvar,
}

struct State<J> {
    /// A stack, so that a tree is walked depth first.
    waiting: Vec<J>,
    running: usize,
    error: Option<Error>,
}

type Work<'a, J> = &'a (dyn Fn(&Queue<J>, J) -> Result<(), Error> + Sync);

impl<J: Send> Queue<J> {
    /// Returns once all jobs have ended. After the first error, no further one starts.
    pub(super) fn run(waiting: Vec<J>, work: Work<'_, J>) -> Result<(), Error> {
        let queue = Self {
            state: Mutex::new(State {
                waiting,
                running: 0,
                error: None,
            }),
            changed: Condvar::new(),
        };
        std::thread::scope(|scope| {
            for _ in 1..THREADS {
                let thread = std::thread::Builder::new().name("transfer".into());
                // The others do the share of a refused thread.
                drop(thread.spawn_scoped(scope, || queue.serve(work)));
            }
            queue.serve(work);
        });
        queue.state.into_inner().error.map_or(Ok(()), Err)
    }

    pub(super) fn push(&self, job: J) {
        self.state.lock().waiting.push(job);
        self.changed.notify_one();
    }

    /// Whether the caller should run its job itself.
    pub(super) fn is_full(&self) -> bool {
        self.state.lock().waiting.len() >= WAITING_MAX
    }

    pub(super) fn has_failed(&self) -> bool {
        self.state.lock().error.is_some()
    }

    fn serve(&self, work: Work<'_, J>) {
        let mut state = self.state.lock();
        while state.error.is_none() && (state.running > 0 || !state.waiting.is_empty()) {
            let Some(job) = state.waiting.pop() else {
                self.changed.wait(&mut state);
                continue;
            };
            state.running += 1;
            let result = MutexGuard::unlocked(&mut state, || work(self, job));
            state.running -= 1;
            state.error = state.error.take().or(result.err());
        }
        self.changed.notify_all();
    }
}
