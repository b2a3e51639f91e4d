//! The single-threaded executor of a command.

use std::pin::{Pin, pin};
use std::time::Duration;

use crate::open_files;

/// Runs `work` on a new executor.
pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut result = None;
    run(pin!(async { result = Some(work.await) }))?;
    result.expect("the future has completed")
}

/// Not generic, so that tokio's scheduler loop, which polls every task of the process, is compiled in this crate.
#[inline(never)]
fn run(work: Pin<&mut dyn Future<Output = ()>>) -> std::io::Result<()> {
    open_files::raise_limit();
    let executor = polyfs_runtime_tokio::executor()?;
    executor.block_on(work);
    executor.shutdown_timeout(Duration::from_secs(1));
    Ok(())
}
