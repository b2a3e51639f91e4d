//! Wakes a task, on any executor.
//!
//! A notification without a waiter is stored for the next wait. Several such notifications count as one.

use std::future::poll_fn;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// Notifies one waiting task at a time.
#[derive(Debug, Default)]
pub struct Notify(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    is_pending: bool,
    waiting: Option<Waker>,
}

impl Notify {
    /// Wakes the waiting task, or the next one that waits.
    pub fn notify(&self) {
        let waiting = {
            let mut state = self.0.lock();
            state.is_pending = true;
            state.waiting.take()
        };
        if let Some(waker) = waiting {
            waker.wake();
        }
    }

    /// Waits for a notification since the last wait. Cancel-safe.
    pub async fn notified(&self) {
        poll_fn(|context| {
            let mut state = self.0.lock();
            if std::mem::take(&mut state.is_pending) {
                state.waiting = None;
                return Poll::Ready(());
            }
            state.waiting = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}
