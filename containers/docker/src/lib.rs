//! The Docker volume plugin and the agent that installs it.
//!
//! The [`agent`] is an ordinary container. It writes the binary, the secret and the settings to a directory on the host,
//! and creates the managed [`plugin`]. The plugin runs the host's waypoint, node and mounts as child processes of that
//! binary, through `polyfs-supervisor`. See docs/guides/docker.md.

pub mod agent;
mod control;
pub mod declared;
mod engine;
mod exclusive;
mod fill;
mod lifecycle;
pub mod local_volumes;
mod log_file;
mod mode;
pub mod plugin;
pub mod rotation;
mod stranded;
mod tasks;
mod uninstall;
mod unshadow;

use polyfs_supervisor::local_host::LocalHost;
use polyfs_supervisor::{
    block_on, command, host_dir, options, parse_cluster_id, settings, termination,
};
pub use uninstall::{Uninstalled, uninstall};

/// The host directory's name. It differs from the default data directory of `polyfs up`.
const HOST_DIR_NAME: &str = "polyfs-docker";

/// Imports the local volume `name` as the cluster volume `to`, and removes it. Returns the new name.
///
/// # Errors
/// If it hides no cluster volume, a container uses it, or the import fails. The local volume is then kept.
pub fn unshadow(
    host: &LocalHost,
    socket: &str,
    name: &str,
    to: Option<&str>,
) -> anyhow::Result<String> {
    block_on(unshadow::run(host.dir(), socket, name, to))
}

/// Ends an interrupted first fill of `volume`. Unless it `keeps_files`, it empties the volume, and returns the name of a
/// snapshot of its files.
///
/// # Errors
/// If the volume has no interrupted fill, or cannot be mounted or changed.
pub fn refill(host: &LocalHost, volume: &str, keeps_files: bool) -> anyhow::Result<Option<String>> {
    fill::repair::run(host.dir(), volume, keeps_files)
}

/// Ends all mounts of this host. The agent then restarts their containers.
///
/// # Errors
/// If the engine is unreachable, or cannot restart the plugin.
pub async fn restart_plugin(socket: &str) -> anyhow::Result<()> {
    let (docker, host) = (engine::connect(socket).await?, LocalHost::detect());
    let lifecycle = lifecycle::Lifecycle::lock(&docker, host.as_ref().map(LocalHost::dir));
    lifecycle.await?.restart().await
}
