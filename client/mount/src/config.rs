//! The settings of a mount.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use polyfs_connect::cluster::ClusterAddress;
use polyfs_driver::ClientHandle;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::task::{MOUNT_ID_VARIABLE, MountId};

/// A process serves one mount.
static FORCES_NOTIFICATIONS: AtomicBool = AtomicBool::new(false);

/// Makes this process's mount raise events for other mounts' changes, whatever the volume's option.
pub fn force_notifications() {
    FORCES_NOTIFICATIONS.store(true, Ordering::Release);
}

/// What `polyfs mount` mounts, and how.
#[derive(Debug)]
pub struct MountConfig {
    /// The local directory to mount on.
    pub mountpoint: PathBuf,
    /// Where to look for the cluster.
    pub cluster: ClusterAddress,
    /// The name of the volume.
    pub volume: String,
    /// A snapshot of the volume to mount instead of its current state.
    pub snapshot: Option<String>,
    /// A directory of the volume to mount instead of its root.
    pub subdir: Option<PathBuf>,
    /// The `ro` mount flag.
    pub read_only: bool,
    /// The `nosuid` mount flag.
    pub nosuid: bool,
    /// The `nodev` mount flag.
    pub nodev: bool,
    /// The `noexec` mount flag.
    pub noexec: bool,
    /// The source that the mount table shows.
    pub source: Option<String>,
    /// Whether to continue in the background once the filesystem is mounted.
    pub daemon: bool,
    /// The behaviour of system calls.
    pub client: ClientSettings,
    /// The directory of the disk cache, if there is one.
    pub cache_dir: Option<PathBuf>,
    /// The size of the disk cache in bytes, unless it is the default.
    pub cache_size: Option<u64>,
    /// How long to wait at the start for the cluster, and for another writer to leave an exclusive volume.
    pub wait: Duration,
    /// Environment variables that a worker needs to derive the same configuration from the keeper's arguments.
    pub worker_environment: Vec<(&'static str, String)>,
}

/// The settings that all kinds of mount share.
#[derive(Clone, Copy, Debug)]
pub struct ClientSettings {
    /// A system call fails after this long without progress. `None` waits forever. See also [`Self::VOLUME_TIMEOUT`].
    pub timeout: Option<Duration>,
    /// Whether `close()` waits until the file is durable on a deferred or exclusive volume too.
    pub sync_on_close: bool,
}

impl ClientSettings {
    /// The value of `timeout` with which a mount follows its volume's.
    pub const VOLUME_TIMEOUT: Option<Duration> = Some(Duration::ZERO);

    /// How long calls wait for a worker. The keeper does not know the volume's timeout, and ends no wait at an exit.
    pub(crate) const fn timeout_or_default(self) -> Option<Duration> {
        match self.timeout {
            Self::VOLUME_TIMEOUT => Some(CALL_DEADLINE),
            own => own,
        }
    }

    pub(crate) fn apply(self, client: &ClientHandle) {
        match self.timeout {
            // It is used while nodes are lost, and must not wait for their return.
            Self::VOLUME_TIMEOUT if crate::stale::is_enabled() => {
                client.set_timeout(Some(CALL_DEADLINE));
            }
            Self::VOLUME_TIMEOUT => client.follow_volume_timeout(),
            own => client.set_timeout(own),
        }
        client.report_timeout();
        client.set_sync_on_close(self.sync_on_close);
        if let Some(id) = std::env::var(MOUNT_ID_VARIABLE)
            .ok()
            .and_then(|it| it.parse().ok())
        {
            client.set_mount_id(MountId(id));
        }
        if FORCES_NOTIFICATIONS.load(Ordering::Acquire) {
            polyfs_driver::notify::force(client);
        }
    }
}
