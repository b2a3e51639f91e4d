//! Unmounts within the mount's `--timeout`, and names the files that could not be saved.

use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use polyfs_cli_support::signals::ShutdownSignals;
use polyfs_driver::ClientHandle;
use polyfs_fuse::Mounted;
use polyfs_schema::escape::escaped;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_threads::unblock;

use crate::shutdown::{STALL_LIMIT, ShutdownSocket};

/// An unmount that takes longer logs what it is waiting for.
const QUIET_UNMOUNT: Duration = Duration::from_secs(2);
/// One message lists this many files.
const LISTED_MAX: usize = 100;

/// Unmounts and saves all buffered writes. The error names the files that could not be saved.
pub(crate) async fn unmount(
    mounted: Mounted,
    signals: &mut ShutdownSignals,
    mut shutdown: Option<&mut ShutdownSocket>,
) -> anyhow::Result<()> {
    let follows_volume = mounted.client().follows_volume_timeout();
    let (progress, mut advanced) = tokio::sync::watch::channel(());
    let needs_time = || {
        extend_stop_timeout();
        progress.send_replace(());
    };
    let mut unmounting = std::pin::pin!(unmount_with(
        mounted,
        async || signals.wait().await,
        needs_time
    ));
    loop {
        tokio::select! {
            biased;
            result = &mut unmounting => return result,
            _ = advanced.changed() => {}
            () = tokio::time::sleep(STALL_LIMIT), if follows_volume => {
                if let Some(shutdown) = &mut shutdown {
                    shutdown.dismiss_waiters().await;
                }
            }
        }
    }
}

/// As [`unmount`]. `signalled` waits for another signal to end; `needs_time` is called while write-back goes on.
pub(crate) async fn unmount_with(
    mounted: Mounted,
    mut signalled: impl AsyncFnMut(),
    needs_time: impl Fn(),
) -> anyhow::Result<()> {
    let (client, point) = (mounted.client().clone(), mounted.path().to_owned());
    let mut unmounting = unblock(move || mounted.unmount());
    let mut is_quiet = true;
    let unmounted = loop {
        tokio::select! {
            biased;
            unmounted = &mut unmounting => break unmounted?,
            () = tokio::time::sleep(QUIET_UNMOUNT) => {
                if std::mem::take(&mut is_quiet) {
                    warn_waiting(&client, &point);
                }
                // With a long timeout this could block a shutdown, so systemd's limit applies once it stalls.
                let may_end = !waits_long(&client) || client.stalled_for() < 2 * QUIET_UNMOUNT;
                if may_end && !client.unsaved_paths().is_empty() {
                    needs_time();
                }
            }
            () = signalled(), if waits_long(&client) => client.set_timeout(Some(CALL_DEADLINE)),
        }
    };
    let lost = client.lost_at_unmount();
    if !lost.is_empty() {
        bail!(
            "unmounted without saving all writes; write these files again: {}",
            list(&point, &lost)
        );
    }
    Ok(unmounted?)
}

/// Returns once nothing is left to save, but not before a failover is over. After its node has failed, a process then exits
/// without closing its session, because it may have held the only replicas and is needed to start again.
pub(crate) async fn until_saved(client: &ClientHandle) {
    const INTERVAL: Duration = Duration::from_secs(5);
    tokio::time::sleep(INTERVAL).await;
    while client.has_unsaved() || !client.lost_at_unmount().is_empty() {
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The mount was told to stop, as at a shutdown. Only its own `--timeout` may make that wait longer than usual.
pub(crate) fn limit_volume_timeout(client: &ClientHandle) {
    if client.follows_volume_timeout() && waits_long(client) {
        client.set_timeout(Some(CALL_DEADLINE));
    }
}

/// Keeps systemd from killing a slow write-back.
pub(crate) fn extend_stop_timeout() {
    const EXTENSION_MICROS: u32 = 15_000_000;
    let _ = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(EXTENSION_MICROS)]);
}

fn waits_long(client: &ClientHandle) -> bool {
    client
        .timeout()
        .is_none_or(|timeout| timeout > CALL_DEADLINE)
}

fn warn_waiting(client: &ClientHandle, point: &Path) {
    let unsaved = client.unsaved_paths();
    if unsaved.is_empty() {
        return tracing::warn!(
            "all writes are saved; waiting for the cluster to close the session"
        );
    }
    let files = list(point, &unsaved);
    match client.timeout().filter(|_| !waits_long(client)) {
        Some(timeout) => {
            tracing::warn!(%files, "still writing back; giving up after {timeout:?} without progress")
        }
        None => {
            tracing::warn!(%files, "still writing back; send SIGTERM to give up after {CALL_DEADLINE:?} without progress")
        }
    }
}

fn list(point: &Path, paths: &[Vec<u8>]) -> String {
    let point = escaped(point.as_os_str().as_encoded_bytes());
    let listed = paths.iter().take(LISTED_MAX);
    let mut listed: Vec<_> = listed
        .map(|path| format!("{point}/{}", escaped(path)))
        .collect();
    if paths.len() > LISTED_MAX {
        listed.push(format!("and {} more", paths.len() - LISTED_MAX));
    }
    listed.join(", ")
}
