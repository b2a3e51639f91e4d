//! The errors of opening a client.

use thiserror::Error;

/// Why a client could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum OpenClientError {
    /// The cluster has no such volume.
    #[error("the cluster has no volume {0}; check the name with polyfs volume list")]
    NoVolume(String),
    /// The node stopped during the mount.
    #[error("the node stopped before the mount was ready")]
    Stopped,
    /// The snapshot cannot be mounted.
    #[error(transparent)]
    Snapshot(#[from] polyfs_schema::snapshot::SnapshotError),
    /// The volume is exclusive, and another mount can still write.
    #[error("volume {volume} is exclusive, and {}", held_by(host, *is_ending))]
    Held {
        /// The volume's name.
        volume: String,
        /// The host of the other mount; empty if a new master does not know it yet.
        host: String,
        /// That mount has ended, but some region has yet to record that.
        is_ending: bool,
    },
}

fn held_by(host: &str, is_ending: bool) -> String {
    let host = match host {
        "" => "a host that has not contacted the master since its election",
        known => known,
    };
    if is_ending {
        format!(
            "not every region has recorded the end of its last writer, on {host}; `polyfs status` shows unavailable regions"
        )
    } else {
        format!(
            "is mounted for writing on {host}; unmount it there first (a crashed mount expires after 10 s)"
        )
    }
}
