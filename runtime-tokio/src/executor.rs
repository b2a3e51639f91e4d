//! Creates the process's executor, and adapts it for openraft.
//!
//! Each Raft group has its own deadlines for heartbeats and elections, which would wake an idle process once per group. So
//! waits until a deadline are aligned by [`timer_coalescing`].

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant as _, OptionalSend};
use openraft_rt_tokio::{TokioInstant, TokioRuntime as Tokio};

use crate::{heap, heap_report, timer_coalescing};

/// Waits until a deadline end at a multiple of this. A heartbeat is due at every second one, and an election begins at most
/// this much after its timeout (docs/design/replication.md).
const TICK: Duration = timer_coalescing::SLOT.saturating_mul(2);

/// openraft's executor.
#[derive(Debug)]
pub struct Executor(Tokio);

/// The executor of a process, of one thread: two were 10% slower.
///
/// # Errors
/// When the host refuses what it needs to wait for events.
pub fn executor() -> io::Result<tokio::runtime::Runtime> {
    timer_coalescing::begin();
    let executor = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    executor.spawn(heap::shrink_when_idle());
    executor.spawn(heap_report::run());
    Ok(executor)
}

/// Waits for less than this are not ticks, and end on time.
const SHORT: Duration = Duration::from_millis(10);

/// Waits for less than this end at once: tokio's own would take until its next millisecond. openraft waits a microsecond
/// for more completions of the log to come together.
const NOTHING: Duration = Duration::from_micros(50);

/// When a wait until `deadline` that begins at `now` ends.
fn end_of_wait(now: TokioInstant, deadline: TokioInstant) -> TokioInstant {
    if deadline <= now + NOTHING {
        // tokio rounds up to the millisecond after it.
        return now - Duration::from_millis(2);
    }
    if deadline <= now + SHORT {
        return deadline;
    }
    timer_coalescing::next(deadline, TICK)
}

impl AsyncRuntime for Executor {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <Tokio as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = <Tokio as AsyncRuntime>::Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // Tokio's task code is compiled for each type of future.
        let future: Pin<Box<dyn Future<Output = T::Output> + Send>> = Box::pin(future);
        Tokio::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Tokio::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Tokio::sleep_until(end_of_wait(TokioInstant::now(), deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout_at(end_of_wait(TokioInstant::now(), deadline), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Tokio::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Tokio::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(Tokio::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_come_together_and_short_waits_are_short() {
        let now = TokioInstant::now();
        let end = |after: u64| end_of_wait(now, now + Duration::from_micros(after));
        let apart = end(1_000_000) - end(40_600);
        assert_eq!(apart.as_micros() % TICK.as_micros(), 0);
        assert_eq!(end(5_000), now + Duration::from_millis(5));
        assert!(end(1) < now);
    }
}
