//! Lets a pod run the installed programs although the node mounts their filesystem `noexec`.

use anyhow::{Context as _, Result};
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::{FsFlags, statvfs};

/// A remount clears these unless it repeats them.
const KEPT: [(FsFlags, MsFlags); 3] = [
    (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
    (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
    (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
];

/// Clears `noexec` on this container's mount at `path`. A remount does not propagate, so the node's mount keeps it.
pub(crate) fn clear(path: &str) -> Result<()> {
    let current = statvfs(path)?.flags();
    if !current.contains(FsFlags::ST_NOEXEC) {
        return Ok(());
    }
    let kept = KEPT.into_iter().filter(|(flag, _)| current.contains(*flag));
    let flags = kept.fold(MsFlags::MS_REMOUNT | MsFlags::MS_BIND, |all, (_, flag)| {
        all | flag
    });
    mount(None::<&str>, path, None::<&str>, flags, None::<&str>).context(
        "the host directory is mounted noexec, and this pod cannot remount it; choose one that permits programs, such as /opt/polyfs: replace /var/lib/polyfs-kubernetes throughout the manifest, or set the chart's hostDir. Then delete the polyfs-host pods",
    )?;
    tracing::info!(
        "the host directory is mounted noexec; permitting its programs in this pod only"
    );
    Ok(())
}
