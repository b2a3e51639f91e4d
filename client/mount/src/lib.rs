//! Mounts a volume: the data path between the kernel and the client.
//!
//! `polyfs mount` is served by a keeper and a worker process (docs/design/containers.md#mount-keeper), and [`run`] chooses the role
//! of this one. [`in_process`] serves a mount beside a node. No entry point to the data path is generic or an `async fn`,
//! so its code is compiled in this crate.

pub mod background;
mod channel;
mod config;
mod disk_cache;
pub mod in_process;
mod keeper;
pub mod kept_secret;
mod pause;
mod process;
pub mod reload;
mod reporter;
mod session;
pub mod shutdown;
mod stale;
mod token;
mod trace_socket;
mod unmount;
mod upgrade;
pub mod worker;

pub use crate::config::{ClientSettings, MountConfig, force_notifications};

/// Whether this process only starts a background child. `daemon` is [`MountConfig::daemon`].
pub fn goes_to_background(daemon: bool) -> bool {
    daemon && !background::is_child() && !worker::is_worker()
}

/// Runs until the mount ends. With `--daemon`, returns once the filesystem is mounted.
#[inline(never)]
pub fn run(options: &MountConfig) -> anyhow::Result<()> {
    if worker::is_worker() {
        return worker::run(options);
    }
    if goes_to_background(options.daemon) {
        return background::start();
    }
    if background::is_child() {
        background::exit_with_parent()?;
    }
    // Report a bad mount point before contacting the cluster.
    polyfs_fuse::check(&options.mountpoint)?;
    disk_cache::check(options)?;
    keeper::run(options)
}

/// As [`run`], read-only and without a quorum. It uses no disk cache, which other mounts would trust.
pub fn run_stale(mut options: MountConfig) -> anyhow::Result<()> {
    if options.snapshot.is_some() {
        return Err(polyfs_cli_support::output::usage(
            "--stale cannot mount a snapshot; mount the volume itself",
        ));
    }
    anyhow::ensure!(
        token::installed().is_none(),
        "--stale needs the cluster secret, because a token's revocation cannot be checked without a quorum; pass --secret-file instead"
    );
    (options.read_only, options.cache_dir) = (true, None);
    stale::enable();
    run(&options)
}
