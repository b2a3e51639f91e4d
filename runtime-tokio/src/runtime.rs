//! The parts put together: [`TokioRuntime`].

use std::any::Any;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use openraft_rt::{AsyncRuntime as _, Instant as _};
use openraft_rt_tokio::{TokioInstant, TokioRuntime as Tokio};
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::time::Now;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::clock;
use crate::disk::TokioDir;
use crate::executor::Executor;
use crate::lanes::Lanes;
use crate::net::SocketNet;
use crate::timer_coalescing;

/// From an append to its sending there are openraft's core, its replication and the connection's sender.
const TURNS: u32 = 3;

/// The machine this process runs on. Cheap to clone; used from within a tokio runtime, best a current_thread one
/// (two workers were 10% slower), with time and io enabled.
#[derive(Clone)]
pub struct TokioRuntime {
    lanes: Arc<Lanes>,
    net: SocketNet,
    /// Tasks are started from threads outside the executor too: those that take requests from the kernel.
    executor: Handle,
}

impl TokioRuntime {
    /// The threads that wait for disks start on demand.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn new() -> Self {
        Self {
            lanes: Arc::new(Lanes::new()),
            net: SocketNet,
            executor: Handle::current(),
        }
    }

    /// The log is never written on the executor's thread, which costs a commit some 40 us: for a process with a mount that other
    /// nodes would go on serving if this one's disk hung.
    pub fn keep_log_apart(&self) {
        self.lanes.keep_apart();
    }

    /// Starts and keeps the few threads that a node needs even if its host later reaches a PID limit.
    ///
    /// # Errors
    /// If the host refuses one.
    pub fn reserve_threads(&self) -> std::io::Result<()> {
        self.lanes.reserve()
    }

    /// Not generic, so that tokio's task code is compiled once.
    #[inline(never)]
    fn spawn_boxed(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        drop(self.executor.spawn(task));
    }

    /// Not generic, so that the channel's code is compiled once.
    #[inline(never)]
    fn queue(
        &self,
        lane: Lane,
        work: Box<dyn FnOnce() -> AnyOutput + Send>,
    ) -> oneshot::Receiver<AnyOutput> {
        let (done, result) = oneshot::channel();
        let job = Box::new(move || {
            // If the work panics, unwinding must not wake the waiter before the lane aborts the process.
            let done = std::mem::ManuallyDrop::new(done);
            let output = work();
            // Nobody may be waiting any more; the work counts all the same.
            let _ = std::mem::ManuallyDrop::into_inner(done).send(output);
        });
        if self.lanes.push(lane, job) {
            self.work_here_soon();
        }
        result
    }

    fn work_here_soon(&self) {
        let lanes = Arc::clone(&self.lanes);
        self.executor.spawn(async move {
            after_what_is_ready().await;
            lanes.work_here();
        });
    }
}

/// The result of blocking work.
type AnyOutput = Box<dyn Any + Send>;

async fn output_of<T: 'static>(result: oneshot::Receiver<AnyOutput>) -> T {
    let output = result
        .await
        .expect("a lane runs every job, or the process ends");
    *output.downcast().expect("the work returns this type")
}

impl Default for TokioRuntime {
    fn default() -> Self {
        Self::new()
    }
}

impl Runtime for TokioRuntime {
    type Async = Executor;
    type Net = SocketNet;
    type Dir = TokioDir;

    fn now(&self) -> Now {
        clock::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn net(&self) -> &SocketNet {
        &self.net
    }

    fn blocking<T, F>(&self, lane: Lane, work: F) -> impl Future<Output = T> + Send
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        output_of(self.queue(lane, Box::new(move || Box::new(work()))))
    }

    fn look_up(&self, work: Box<dyn FnOnce() + Send>) {
        if self.lanes.look_up(work) {
            self.work_here_soon();
        }
    }

    fn compute(&self, work: Box<dyn FnOnce() + Send>) {
        if self.lanes.compute(work) {
            self.work_here_soon();
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    fn sleep(&self, span: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(span)
    }

    fn rest(&self, span: Duration) -> impl Future<Output = ()> + Send {
        Tokio::sleep_until(timer_coalescing::next(
            TokioInstant::now() + span,
            timer_coalescing::SLOT,
        ))
    }

    fn give_way(&self) -> impl Future<Output = ()> + Send {
        // It comes back when tokio next looks for events: with nothing else to do, or after 61 turns.
        tokio::task::yield_now()
    }
}

/// Lets the tasks that are ready go first, and those that they make ready: what a leader writes to its own log it also
/// sends to its followers, whose disks take as long as its own.
async fn after_what_is_ready() {
    let mut turns = TURNS;
    poll_fn(|context| {
        if turns == 0 {
            return Poll::Ready(());
        }
        turns -= 1;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
