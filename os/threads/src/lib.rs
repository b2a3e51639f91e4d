//! Threads that start on demand and exit when idle.
//!
//! Each thread counts against the PID limit of its container. At that limit `std::thread::spawn` and tokio's
//! `spawn_blocking` panic; here, work is delayed or fails with an error.
#![warn(missing_docs)]

pub mod parallel;
mod pool;

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{io, thread};

use futures::channel::oneshot;
use parking_lot::Mutex;

pub use self::pool::{Job, Pool};

/// A thread exits after this long without work.
pub const IDLE_MAX: Duration = Duration::from_secs(10);

/// The process's pool of unlimited size. Its users share one idle thread.
pub static SHARED: LazyLock<Pool> = LazyLock::new(|| Pool::new("polyfs-shared", usize::MAX));

/// Starts a thread.
///
/// # Errors
/// If the host refuses. The message names the limits to check.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    let thread = thread::Builder::new().name(name.into());
    thread.spawn(work).map_err(refused)
}

/// Adds advice to the error of a thread that did not start.
#[must_use]
pub fn refused(cause: io::Error) -> io::Error {
    io::Error::other(format!(
        "cannot start a thread: {cause}; raise the PID limit (kubelet's podPidsLimit, systemd's TasksMax, or `ulimit -u`)"
    ))
}

/// Starts `work` on a new thread, or else queues it for a thread of [`SHARED`]. Dropping the future does not cancel it.
///
/// # Errors
/// If there is no such thread either. `work` is then dropped.
pub fn unblock<T, F>(work: F) -> impl Future<Output = io::Result<T>> + Send + Unpin + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let (sender, result) = oneshot::channel();
    let started = start(Box::new(move || drop(sender.send(work()))));
    Box::pin(async move {
        started?;
        result.await.map_err(io::Error::other)
    })
}

/// Resolves `HOST:PORT`. An IP address needs no thread.
///
/// # Errors
/// As [`unblock`], and if the lookup fails.
pub async fn lookup_host(address: &str) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    if let Ok(literal) = address.parse::<SocketAddr>() {
        return Ok(vec![literal].into_iter());
    }
    let address = address.to_owned();
    unblock(move || address.to_socket_addrs()).await?
}

fn start(job: Job) -> io::Result<()> {
    // A failed spawn drops its closure.
    let slot = Arc::new(Mutex::new(Some(job)));
    let run = move || {
        let job = slot.lock().take();
        job.expect("only one thread runs the job")();
    };
    if spawn("polyfs-blocking", run.clone()).is_err() {
        SHARED.reserve()?;
        SHARED.run(Box::new(run));
    }
    Ok(())
}
