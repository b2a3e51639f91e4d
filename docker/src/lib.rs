//! The Docker volume plugin and the agent that installs it.
//!
//! The [`agent`] is an ordinary container. It writes the binary, the secret and the settings to a directory on the host,
//! and creates the managed [`plugin`]. The plugin runs the host's waypoint, node and mounts as child processes of that
//! binary, so this crate links none of the filesystem. See docs/docker.md.

pub mod agent;
mod command;
mod control;
mod engine;
mod host_dir;
mod local_host;
mod log_file;
mod options;
pub mod plugin;
mod settings;
mod uninstall;
mod unshadow;

pub use local_host::{LocalHost, Maintenance};
pub use uninstall::uninstall;

use polyfs_schema::ids::ClusterId;
use tokio::signal::unix::{SignalKind, signal};

/// Runs `work` on a single-threaded executor.
fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let executor = builder.enable_all().build()?;
    let result = executor.block_on(work);
    executor.shutdown_background();
    result
}

/// Handles SIGTERM and SIGINT from now on. The future completes on the first of them.
fn termination() -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// The inverse of the ID's `Display`.
fn parse_cluster_id(text: &str) -> Option<ClusterId> {
    u128::from_str_radix(text.trim(), 16).ok().map(ClusterId)
}

/// A random UUID.
fn unique_id() -> std::io::Result<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
    Ok(id.trim().to_owned())
}
