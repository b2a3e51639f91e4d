//! Threads that copy, checksum and encrypt large frames, so that the executor's thread does not.
//!
//! Each runs many transfers, so a slow peer occupies none. A thread starts only when all others have work: a process that
//! moves no bulk data has none.

use std::pin::Pin;
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll};
use std::{io, thread};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;

/// Each thread encrypts more than 1 GB/s.
const THREADS_MAX: usize = 4;

/// One core is left to the executor.
static THREADS: LazyLock<usize> = LazyLock::new(|| {
    thread::available_parallelism().map_or(0, |cores| (cores.get() - 1).min(THREADS_MAX))
});
/// A transfer holds a reference to its worker, so the reference count is the worker's load.
static WORKERS: Mutex<Vec<Arc<Handle>>> = Mutex::new(Vec::new());

#[cfg(test)]
thread_local! {
    /// The number of transfers that this thread has started.
    pub(crate) static SPAWNED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Whether moving so many bytes costs several times as much as waking a thread and being woken by it.
pub(crate) fn is_worthwhile(bytes: usize, is_encrypted: bool) -> bool {
    let least = if is_encrypted { 96 << 10 } else { 384 << 10 };
    bytes >= least && *THREADS > 0
}

/// The result of work on another thread. Dropping it cancels the work.
#[derive(Debug)]
pub(crate) struct Transfer<T> {
    task: JoinHandle<T>,
    _worker: Arc<Handle>,
}

/// Runs `work` on the least busy thread, or on the caller's executor if none can be started.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Transfer<T> {
    #[cfg(test)]
    SPAWNED.set(SPAWNED.get() + 1);
    let mut workers = WORKERS.lock();
    if workers.len() < *THREADS && workers.iter().all(|it| Arc::strong_count(it) > 1) {
        workers.extend(start_worker());
    }
    let least_busy = workers.iter().min_by_key(|it| Arc::strong_count(it));
    let worker = least_busy.map_or_else(|| Arc::new(Handle::current()), Arc::clone);
    Transfer {
        task: worker.spawn(work),
        _worker: worker,
    }
}

fn start_worker() -> io::Result<Arc<Handle>> {
    let (started, handle) = std::sync::mpsc::channel();
    // Built on the new thread: a runtime must not be dropped inside another.
    thread::Builder::new()
        .name("polyfs-net".into())
        .spawn(move || {
            if let Ok(executor) = Builder::new_current_thread().enable_all().build() {
                let worker = Arc::new(executor.handle().clone());
                let own = Arc::downgrade(&worker);
                if started.send(worker).is_ok() {
                    executor.block_on(until_retired(&own));
                }
            }
        })?;
    handle.recv().map_err(io::Error::other)
}

/// A transfer's socket stays registered with the executor that opened it, so it outlives this thread.
async fn until_retired(own: &Weak<Handle>) {
    while own.strong_count() > 0 {
        tokio::time::sleep(polyfs_threads::IDLE_MAX).await;
        WORKERS
            .lock()
            .retain(|it| Arc::as_ptr(it) != own.as_ptr() || Arc::strong_count(it) > 1);
    }
}

impl<T> Future for Transfer<T> {
    type Output = io::Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.task)
            .poll(context)
            .map_err(io::Error::other)
    }
}

impl<T> Drop for Transfer<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn stalled_transfers_block_no_other_and_end_when_dropped() {
        let stall = |_| {
            let (held, released) = oneshot::channel::<()>();
            let transfer = spawn(async move {
                let _held = held;
                std::future::pending::<()>().await;
            });
            (transfer, released)
        };
        let stalled: Vec<_> = (0..=THREADS_MAX).map(stall).collect();
        let ran_on = spawn(async { thread::current().id() }).await.unwrap();
        assert_eq!(ran_on != thread::current().id(), *THREADS > 0);
        assert!(WORKERS.lock().len() <= *THREADS);
        for (transfer, released) in stalled {
            drop(transfer);
            released.await.unwrap_err();
        }
    }
}
