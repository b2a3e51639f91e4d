//! A timer that stays armed while its deadline moves later.
//!
//! In tokio, arming the earliest timer costs a system call and a turn of the event loop. A busy log would pay that for
//! each entry.

use std::pin::Pin;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant as _};

/// Waits up to this long end on time. The executor may delay longer ones, so that idle tasks share a wake-up.
const EXACT_MAX: Duration = Duration::from_millis(100);

/// One timer of one task.
pub(crate) struct Alarm<A: AsyncRuntime>(Option<Set<A>>);

struct Set<A: AsyncRuntime> {
    at: A::Instant,
    is_exact: bool,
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
            let span = time.saturating_duration_since(A::Instant::now());
            let is_exact = span <= EXACT_MAX;
            let is_in_time = |set: &Set<A>| set.at <= time && (set.is_exact || !is_exact);
            let sooner = self.0.take().filter(is_in_time);
            let set = self.0.insert(sooner.unwrap_or_else(|| Set {
                at: time,
                is_exact,
                sleep: Box::pin(match is_exact && !span.is_zero() {
                    true => A::sleep(span),
                    false => A::sleep_until(time),
                }),
            }));
            set.sleep.as_mut().await;
            self.0 = None;
            if time <= A::Instant::now() {
                return;
            }
        }
    }
}
