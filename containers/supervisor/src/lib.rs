//! Installs PolyFS in a directory of a container host, and supervises the waypoint, node and mounts that run from it.
//!
//! Docker and Kubernetes divide this work in the same way. An *agent*, which every upgrade replaces, calls [`install`] and
//! writes the [`settings`]. A *supervisor*, which outlives it, runs the [`reconciler`] and the [`mounts`]. All work is done
//! by child processes of the installed binary, so this crate links none of the filesystem.

pub mod agent;
pub mod cgroup;
pub mod checks;
pub mod command;
pub mod disk_key;
pub mod go_json;
pub mod health;
pub mod host_dir;
pub mod host_disks;
pub mod install;
mod legacy;
pub mod local_host;
pub mod mount_point;
pub mod mount_service;
pub mod mount_table;
pub mod mounts;
pub mod options;
mod process;
mod propagation;
pub mod reconciler;
pub mod role;
pub mod secret;
pub mod service;
pub mod settings;
pub mod snapshots;
pub mod socket;
pub mod stop_gate;
pub mod tags;
mod users;
pub mod volumes;

use polyfs_schema::ids::ClusterId;
use tokio::signal::unix::{SignalKind, signal};

/// Runs `work` on a single-threaded executor.
pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let executor = builder.enable_all().build()?;
    let result = executor.block_on(work);
    executor.shutdown_background();
    result
}

/// Handles SIGTERM and SIGINT from now on. The future completes on the first of them.
pub fn termination() -> std::io::Result<impl Future<Output = ()>> {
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
pub fn parse_cluster_id(text: &str) -> Option<ClusterId> {
    u128::from_str_radix(text.trim(), 16).ok().map(ClusterId)
}

/// A random UUID.
pub fn unique_id() -> std::io::Result<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
    Ok(id.trim().to_owned())
}
