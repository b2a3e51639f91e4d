//! A timer that stays armed while its deadline moves later.
//!
//! In tokio, arming the earliest timer costs a system call and a turn of the event loop. A busy log would pay that for
//! each entry.

use std::pin::Pin;

use openraft_rt::{AsyncRuntime, Instant as _};

/// One timer of one task.
pub(crate) struct Alarm<A: AsyncRuntime>(Option<Set<A>>);

struct Set<A: AsyncRuntime> {
    at: A::Instant,
    sleep: Pin<Box<A::Sleep>>,
}

impl<A: AsyncRuntime> Default for Alarm<A> {
    fn default() -> Self {
        Self(None)
    }
}

impl<A: AsyncRuntime> Alarm<A> {
    /// Waits until `time`. Cancel-safe, and the next call may use any time.
    pub(crate) async fn until(&mut self, time: A::Instant) {
        loop {
            let sooner = self.0.take().filter(|set| set.at <= time);
            let set = self.0.insert(sooner.unwrap_or_else(|| Set {
                at: time,
                sleep: Box::pin(A::sleep_until(time)),
            }));
            set.sleep.as_mut().await;
            self.0 = None;
            if time <= A::Instant::now() {
                return;
            }
        }
    }
}
