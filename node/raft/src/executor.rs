//! The executor as openraft sees it: the node's own, without openraft's short RPC timeouts.
//!
//! openraft abandons a heartbeat after one heartbeat interval and a vote after the shortest election timeout, and its
//! configuration cannot change while it runs. [`super::network`] sets deadlines from the measured delays instead.

use std::io;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, OptionalSend};
use polyfs_schema::limits::RAFT_ELECTION_MIN;

/// This makes openraft's timeouts of heartbeats and votes longer than any deadline of ours.
const STRETCH: u32 = 64;

/// Delegates to `A`, except that short relative timeouts are stretched. No lease or election timer uses those.
#[derive(Debug)]
pub struct RaftExecutor<A>(A);

impl<A: AsyncRuntime> AsyncRuntime for RaftExecutor<A> {
    type JoinError = A::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = A::JoinHandle<T>;
    type Sleep = A::Sleep;
    type Instant = A::Instant;
    type TimeoutError = A::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = A::Timeout<R, T>;
    type ThreadLocalRng = A::ThreadLocalRng;
    type Mpsc = A::Mpsc;
    type Watch = A::Watch;
    type Oneshot = A::Oneshot;
    type Mutex<T: OptionalSend + 'static> = A::Mutex<T>;

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        match duration <= RAFT_ELECTION_MIN {
            true => A::timeout(duration * STRETCH, future),
            false => A::timeout(duration, future),
        }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        A::timeout_at(deadline, future)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        A::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        A::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        A::sleep_until(deadline)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        A::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        A::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(A::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        A::spawn_blocking(work)
    }
}
