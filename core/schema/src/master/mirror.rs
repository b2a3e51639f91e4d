//! The master's registry of mirrors: their locks and their lag.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// Identifies a mirror.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MirrorKey {
    /// The volume's name.
    pub volume: String,
    /// A URL without a password, or `HOST:PATH`.
    pub target: String,
}

/// One tenure of a mirror's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunnerId {
    /// Identifies a file lock on the runner's machine. Its next holder has proof that the previous one has stopped.
    pub local_lock: u128,
    /// Rises with each tenure under that file lock, so that a predecessor's delayed requests have no effect.
    pub serial: u64,
}

/// The direction in which a runner copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorMode {
    /// From the volume to the target.
    OneWay,
    /// In both directions.
    TwoWay,
    /// From the target to the volume.
    Restore,
}

/// What a runner reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorReport {
    /// The direction.
    pub mode: MirrorMode,
    /// The runner's host name.
    pub host: String,
    /// The target's identity file, once read. It reveals one target under two names.
    pub identity: Option<u128>,
    /// The number of paths that wait for a retry.
    pub pending: u64,
    /// The number of paths that the other side cannot store.
    pub skipped: u64,
    /// Why the mirror is behind.
    pub error: Option<String>,
}

/// The master's record of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorRecord {
    /// The last runner, unless it has released the lock.
    pub runner: Option<RunnerId>,
    /// Its last report.
    pub report: MirrorReport,
    /// The master's time of that report.
    pub reported: Timestamp,
    /// The target has all changes from before this time.
    pub synced: Option<Timestamp>,
}

/// A master log entry: replaces or removes a record, unless its lock has changed hands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorEntry {
    /// The mirror.
    pub key: MirrorKey,
    /// The runner that the stored record must name.
    pub expected: Option<RunnerId>,
    /// The new record.
    pub record: Option<MirrorRecord>,
}

/// What a runner does with its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockAction {
    /// Takes it, if it is free or has expired.
    Acquire,
    /// Extends it.
    Renew,
    /// Frees it.
    Release,
    /// Frees it, and forgets the mirror unless it was ever in sync.
    Withdraw,
}

/// A runner's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorUpdate {
    /// The mirror.
    pub key: MirrorKey,
    /// The sender.
    pub runner: RunnerId,
    /// The change to the lock.
    pub action: LockAction,
    /// The runner's state.
    pub report: MirrorReport,
    /// The target has all changes older than this. `None` until the runner's first complete round.
    pub lag_ms: Option<u64>,
}

/// A request to the master. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorRequest {
    /// Lists all mirrors.
    List,
    /// Changes a lock and reports progress.
    Update(MirrorUpdate),
    /// Removes the record of a mirror that is not running.
    Forget(MirrorKey),
}

/// The response to a [`MirrorRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorReply {
    /// All mirrors, by volume and target.
    Mirrors(Vec<MirrorInfo>),
    /// The request took effect.
    Done,
    /// Another runner holds the lock.
    Locked(MirrorInfo),
    /// The sender no longer holds the lock.
    Lost,
    /// A text is too long, or the registry is full.
    TooLarge,
}

/// A mirror as an operator sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorInfo {
    /// The mirror.
    pub key: MirrorKey,
    /// Its latest record.
    pub record: MirrorRecord,
    /// Whether its lock is held and has not expired.
    pub is_running: bool,
    /// The target has all changes older than this. `None` if it was never complete.
    pub lag_ms: Option<u64>,
}
