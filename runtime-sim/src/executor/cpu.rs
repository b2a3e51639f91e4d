//! An optional cost of computation, which makes tasks queue and timers fire late.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;

use super::Sleep;
use crate::context;

/// The resolution of timers. A task with a shorter queue runs at once, and delays the later ones.
const WAIT_MIN_NANOS: u64 = 1_000_000;

thread_local! {
    static POLL_NANOS: Cell<u64> = const { Cell::new(0) };
    /// The true time at which the queued polls will have run.
    static BUSY_UNTIL: Cell<u64> = const { Cell::new(0) };
}

/// Sets the cost of each poll in this thread's simulation.
pub(crate) fn set_poll_nanos(nanos: u64) {
    POLL_NANOS.set(nanos);
}

/// Queues one poll, and returns the wait for its turn.
fn enqueue() -> Option<Sleep> {
    if POLL_NANOS.get() == 0 {
        return None;
    }
    let now = context::true_now();
    let start = BUSY_UNTIL.get().max(now);
    BUSY_UNTIL.set(start + POLL_NANOS.get());
    (start - now >= WAIT_MIN_NANOS).then(|| Sleep::until(start))
}

/// A task that waits for the processor before each poll.
pub(super) struct Scheduled<T> {
    task: BoxFuture<'static, T>,
    turn: Option<Sleep>,
}

impl<T> Scheduled<T> {
    pub(super) fn new(task: BoxFuture<'static, T>) -> Self {
        Self { task, turn: None }
    }
}

impl<T> Future for Scheduled<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        if self.turn.is_none() {
            self.turn = enqueue();
        }
        if let Some(turn) = &mut self.turn {
            ready!(Pin::new(turn).poll(context));
            self.turn = None;
        }
        self.task.as_mut().poll(context)
    }
}
