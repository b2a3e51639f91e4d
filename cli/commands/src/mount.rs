//! Translates the flags of the commands that mount into the settings of [`polyfs_mount`].

pub(crate) mod guard;
pub(crate) mod mount_helper;
pub(crate) mod systemd_helper;

use std::path::Path;

use polyfs_cli_support::output::usage;
use polyfs_cli_support::signals::ShutdownSignals;
use polyfs_command_line::Mount;
use polyfs_command_line::configuration::{PIPED, PIPED_VARIABLE};
use polyfs_command_line::mount_options::MountOptions;
use polyfs_daemon::node::{JoinError, RunningNode};
use polyfs_mount::in_process::{self, Ended, HostNode, NodeExit};
use polyfs_mount::{ClientSettings, MountConfig};
use polyfs_runtime_tokio::Credentials;

use crate::cluster;

/// `polyfs mount`.
pub(crate) fn run(options: Mount) -> anyhow::Result<()> {
    if polyfs_mount::background::is_child() {
        crate::logging::syslog::enable();
    }
    let options = with_defaults(options);
    if options.mounting.notify() && (options.read_only || options.stale) {
        return Err(usage(
            "--notify needs a writable mount, because the kernel refuses the calls that raise events on a read-only one; give programs a read-only bind mount of it instead",
        ));
    }
    let piped = PIPED.get().map(|text| (PIPED_VARIABLE, text.clone()));
    let config = MountConfig {
        mountpoint: options.mountpoint,
        cluster: cluster::address(&options.cluster),
        volume: options.tree.volume().to_owned(),
        snapshot: options.tree.snapshot,
        subdir: options.tree.subdir,
        read_only: options.read_only,
        nosuid: options.nosuid,
        nodev: options.nodev,
        noexec: options.noexec,
        source: options.source,
        daemon: options.daemon,
        client: client_settings(options.mounting),
        cache_dir: options.cache.cache_dir,
        cache_size: options.cache.cache_size,
        wait: options.wait,
        worker_environment: piped.into_iter().collect(),
    };
    match options.stale {
        true => polyfs_mount::run_stale(config),
        false => polyfs_mount::run(&config),
    }
}

/// Mounts the default volume through a node of this process, until the mount or the node ends.
pub(crate) async fn run_in_process(
    node: &mut dyn RunningNode,
    mountpoint: &Path,
    options: MountOptions,
    end: &mut ShutdownSignals,
) -> anyhow::Result<Ended> {
    let handle = node.handle();
    let host = HostNode {
        access: handle.access(),
        store_report: Box::new(move |report| handle.insert_mount_report(report)),
        ended: Box::pin(async {
            let reason = node.ended().await;
            let is_planned = matches!(reason.downcast_ref(), Some(JoinError::Removed));
            NodeExit { reason, is_planned }
        }),
    };
    in_process::run(host, mountpoint, client_settings(options), end).await
}

fn client_settings(options: MountOptions) -> ClientSettings {
    if options.notify() {
        polyfs_mount::force_notifications();
    }
    ClientSettings {
        timeout: match options.timeout() {
            Some(own) => own.0,
            None => ClientSettings::VOLUME_TIMEOUT,
        },
        sync_on_close: options.sync_on_close(),
    }
}

/// Takes a mount's volume and access mode from its token, if it has one. A snapshot is always read-only.
fn with_defaults(mut options: Mount) -> Mount {
    options.read_only |= options.tree.snapshot.is_some();
    if let Some(token) = Credentials::installed().and_then(|it| it.token()) {
        options.read_only |= token.read_only;
        options.tree.volume.get_or_insert(token.volume);
    }
    options
}
