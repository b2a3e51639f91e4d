//! Reports the allocated memory of a process, which distinguishes a leak from fragmentation.
//!
//! If `POLYFS_HEAP_REPORTS` names a directory, the file there that is named for the process ID is replaced every second. It
//! has two numbers of bytes: the live blocks of the C library's heap, and the [mapped tables](crate::allocator).

use std::io;
use std::path::Path;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use openraft_rt_tokio::TokioRuntime as Tokio;

use crate::{allocator, heap};

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run() {
    let Some(directory) = std::env::var_os("POLYFS_HEAP_REPORTS") else {
        return;
    };
    loop {
        Tokio::sleep(INTERVAL).await;
        if let Err(error) = write(Path::new(&directory)) {
            tracing::warn!(%error, "cannot write to POLYFS_HEAP_REPORTS; the reports end");
            return;
        }
    }
}

fn write(directory: &Path) -> io::Result<()> {
    let heap = heap::live_bytes().ok_or(io::ErrorKind::Unsupported)?;
    let path = directory.join(std::process::id().to_string());
    let temporary = path.with_extension("new");
    let report = format!("{heap} {}\n", allocator::mapped_bytes());
    std::fs::write(&temporary, report)?;
    std::fs::rename(temporary, path)
}
