//! What the master knows of each volume's backups, for status and alerts. No backup or restore depends on it. Level 8.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;
use crate::schedule::Interval;
use crate::snapshot::Era;
use crate::time::Timestamp;

/// The longest target, host name, ID or error, in bytes.
pub const TEXT_BYTES_MAX: usize = 300;

/// Identifies a series of backups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupKey {
    /// The volume.
    pub volume: VolumeId,
    /// A URL without a password, or `HOST:PATH`.
    pub target: String,
}

/// A complete backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedBackup {
    /// Its ID in the repository.
    pub id: String,
    /// The first era after its snapshot, which orders the backups of a volume whatever the clocks show.
    pub era: Era,
    /// The time of its snapshot, by the master's clock.
    pub created: Timestamp,
    /// The start of the names of the snapshots that the series keeps.
    pub snapshot_prefix: String,
}

/// The state of a series.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// The newest complete backup.
    pub last: Option<FinishedBackup>,
    /// The host of the last attempt.
    pub host: String,
    /// The time between backups, if a schedule makes them.
    pub interval: Option<Interval>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// A master log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupEntry {
    /// The series.
    pub key: BackupKey,
    /// The result of an attempt; `None` forgets the series. An absent backup or interval keeps the stored one.
    pub attempt: Option<BackupRecord>,
}

/// A series as an operator sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The series.
    pub key: BackupKey,
    /// The name of its volume.
    pub volume: String,
    /// Its state.
    pub record: BackupRecord,
    /// The age of its newest backup, by the master's clock.
    pub age_seconds: Option<u64>,
}
