//! Timers and the clock of the simulation, as free functions.

use std::ops::Add;
use std::time::Duration;

use futures::future::{Either, FutureExt as _, select};
use openraft_rt::AsyncRuntime as _;
use polyfs_runtime_sim::{Elapsed, SimAsync, Sleep, true_time};

/// A point in simulated time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Instant(Duration);

impl Instant {
    pub(crate) fn now() -> Self {
        Self(true_time())
    }

    pub(crate) fn elapsed(self) -> Duration {
        true_time().saturating_sub(self.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        Self(self.0 + span)
    }
}

pub(crate) fn sleep(span: Duration) -> Sleep {
    SimAsync::sleep(span)
}

pub(crate) fn sleep_until(deadline: Instant) -> Sleep {
    sleep(deadline.0.saturating_sub(true_time()))
}

/// Unlike the executor's own, it also takes futures that are not `Send`.
pub(crate) fn timeout<F: Future>(
    span: Duration,
    future: F,
) -> impl Future<Output = Result<F::Output, Elapsed>> {
    select(Box::pin(future), sleep(span)).map(|first| match first {
        Either::Left((output, _)) => Ok(output),
        Either::Right(_) => Err(Elapsed),
    })
}
