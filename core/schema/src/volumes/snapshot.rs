//! The records, log entries and messages of volume snapshots.

mod era;
mod internal;
mod table;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::internal::{BACKUP_PREFIX, COPY_PREFIX, RECOVERED_PREFIX};
pub use self::table::SNAPSHOTS_MAX;
use crate::ids::{SessionId, VolumeId};
use crate::time::Timestamp;

/// The most volumes whose snapshots are taken at one instant. Their names must fit in one log entry.
pub const GROUP_MAX: usize = 256;

/// A period in a volume's history. Each attempt at a snapshot ends one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Era(pub u64);

impl Era {
    /// The following era.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// An era of a volume. As a snapshot's ID, it means the state at the end of that era.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VolumeEra {
    /// The volume.
    pub volume: VolumeId,
    /// The era.
    pub era: Era,
}

impl VolumeEra {
    /// The volume's following era.
    #[must_use]
    pub const fn next(self) -> Self {
        Self {
            era: self.era.next(),
            ..self
        }
    }
}

/// A user of a snapshot, which prevents its removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    /// A mount, until its session ends.
    Session(SessionId),
    /// A clone, until it is purged.
    Volume(VolumeId),
}

/// The arguments of a new snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// The volume.
    pub volume: VolumeId,
    /// Unique in the volume.
    pub name: String,
    /// A random number that deduplicates retries.
    pub nonce: u64,
    /// The master removes it once it has had no holder for a while.
    pub is_temporary: bool,
}

/// The master's record of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// Its volume and era.
    pub id: VolumeEra,
    /// Unique in the volume.
    pub name: String,
    /// By the master's clock.
    pub created: Timestamp,
    /// That of the request that created it.
    pub nonce: u64,
    /// The master removes it once it has had no holder for a while.
    pub is_temporary: bool,
    /// Its mounts and clones.
    pub holders: BTreeSet<Holder>,
}

/// An entry of `.snapshots`. Level 9.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotName {
    /// The snapshot's volume and era.
    pub id: VolumeEra,
    /// Unique in the volume.
    pub name: String,
}

/// The master's record of one volume's snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotTable {
    /// The newest era.
    pub era: Era,
    /// The era after the last committed snapshot. No mount is in an earlier one.
    pub floor: Era,
    /// The attempt that began the newest era, until it commits or aborts.
    pub attempt: Option<u64>,
    /// The snapshots.
    pub snapshots: BTreeMap<Era, SnapshotInfo>,
    /// Rises with each change that needs a sweep.
    pub revision: u64,
    /// The last revision whose sweep should start at once.
    pub urgent: u64,
    /// The last revision that all regions have swept.
    pub swept: u64,
    /// The volume's purge has begun. Each snapshot lasts only while it has a holder.
    pub is_purged: bool,
}

/// The snapshots that regions must keep.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotList {
    /// That of the table. A region ignores older lists.
    pub revision: u64,
    /// This era and all later ones may have snapshots that the list omits.
    pub until: Era,
    /// The snapshots of earlier eras.
    pub kept: BTreeSet<Era>,
}

/// What a region knows of one volume's eras.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionEra {
    /// The era in which it applies changes.
    pub era: Era,
    /// The newest list that a sweep has delivered.
    pub list: SnapshotList,
}

/// A metadata record as it was before its first change in an era.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct OldRecord {
    pub volume: VolumeId,
    /// `None` if the record did not exist.
    pub value: Option<Bytes>,
}

/// An entry in the master's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum SnapshotEntry {
    /// Ends the era `id`, if it is the newest. `attempt` is random.
    Begin { id: VolumeEra, attempt: u64 },
    /// Records the snapshot, unless its attempt was aborted.
    Commit { new: NewSnapshot, attempt: u64 },
    /// Gives up an attempt.
    Abort { volume: VolumeId, attempt: u64 },
    /// Removes a snapshot that is not mounted. One with clones becomes temporary.
    Remove(VolumeEra),
    /// Adds a holder.
    Pin(VolumeEra, Holder),
    /// All regions have swept this revision of the volume's table.
    Swept { volume: VolumeId, revision: u64 },
    /// Removes scheduled snapshots at their volume's limit. Level 9.
    Trim(Trim),
    /// Records the snapshots of several volumes: all of them, or none if any attempt was aborted. Level 11.
    CommitGroup { all: Vec<NewSnapshot>, attempt: u64 },
}

/// The removal of scheduled snapshots at a limit. It has no effect if its premises have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The volume.
    pub volume: VolumeId,
    /// The limit that the master read.
    pub limit: u64,
    /// The revision of the volume's snapshot table that the master read.
    pub revision: u64,
    /// The snapshots to remove.
    pub eras: Vec<Era>,
}

/// A step in taking a snapshot, from the master to each writable mount. It is repeated until it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EraNotice {
    /// Write back what is buffered now. The number is the attempt's.
    Flush(u64),
    /// Enter this era, and send no change yet.
    Hold(VolumeEra),
    /// Send changes again.
    Resume(VolumeEra),
}

/// A request to the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum SnapshotRequest {
    /// Takes a snapshot. The sender repeats it while the response is [`SnapshotReply::Pending`].
    Create(NewSnapshot),
    /// A volume's snapshots.
    List(VolumeId),
    /// Removes a snapshot.
    Remove(VolumeEra),
    /// Adds a holder.
    Pin(VolumeEra, Holder),
    /// Finds a snapshot of the session's volume, and makes the session a holder.
    Mount { session: SessionId, name: String },
    /// Acknowledges a notice. `ok` is false if the mount's hold ended early.
    Ack {
        session: SessionId,
        notice: EraNotice,
        ok: bool,
    },
    /// The eras that a token may name.
    Eras(VolumeId),
    /// So many of the newest named snapshots of all volumes.
    Newest(u8),
    /// The snapshots in a session's `.snapshots`: all, or the one with this name. Level 9.
    Browse {
        session: SessionId,
        name: Option<String>,
    },
    /// As [`Self::Create`], but it fails with [`SnapshotError::Unresponsive`] instead of ending a retained session. Level 11.
    CreateUnlessAbsent(NewSnapshot),
    /// As [`Self::Create`], for up to [`GROUP_MAX`] volumes at one instant, in the order of their IDs. Level 11.
    CreateGroup(Vec<NewSnapshot>),
}

/// The response to a [`SnapshotRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum SnapshotReply {
    /// The created or mounted snapshot.
    Snapshot(Result<SnapshotInfo, SnapshotError>),
    /// The snapshot is not complete yet.
    Pending,
    /// Oldest first.
    List(Vec<SnapshotInfo>),
    /// The result of any other command.
    Done(Result<(), SnapshotError>),
    /// The fields of the volume's [`SnapshotTable`].
    Eras { era: Era, floor: Era },
    /// Oldest first; `None` if the volume has no `.snapshots`. Level 9.
    Names(Option<Vec<SnapshotName>>),
    /// The snapshots of a group, in the order of the request. Level 11.
    Group(GroupResult),
}

/// The snapshots of all volumes of a group, or of none.
pub type GroupResult = Result<Vec<SnapshotInfo>, GroupError>;

/// Why no volume of a group got a snapshot. Level 11.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupError {
    /// The volumes that caused it. The others may succeed without them.
    pub volumes: Vec<VolumeId>,
    /// The cause.
    pub error: SnapshotError,
}

impl GroupError {
    /// An error that these snapshots caused.
    #[must_use]
    pub fn of(snapshots: &[NewSnapshot], error: SnapshotError) -> Self {
        let volumes = snapshots.iter().map(|it| it.volume).collect();
        Self { volumes, error }
    }
}

/// Why a snapshot command failed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum SnapshotError {
    /// The name breaks the naming rule.
    #[error(
        "a snapshot name has 1 to 255 characters: an ASCII letter or digit, then letters, digits, '_', '.' or '-'"
    )]
    InvalidName,
    /// No snapshot has this name.
    #[error("the volume has no snapshot {0}; see `polyfs snapshot list`")]
    NotFound(String),
    /// Another snapshot has this name.
    #[error("snapshot {0} already exists; remove it or choose another name")]
    Exists(String),
    /// It has holders.
    #[error("snapshot {name} is in use by {}; unmount it first (a crashed mount expires after 10 s)", users.join(", "))]
    InUse {
        /// The snapshot.
        name: String,
        /// A description of each holder.
        users: Vec<String>,
    },
    /// The volume is not ready.
    #[error("the volume was removed or is still being created; see `polyfs volume list --all`")]
    NoVolume,
    /// The table is full.
    #[error(
        "the volume has too many snapshots; remove some with `polyfs snapshot remove VOLUME SNAPSHOT`"
    )]
    TooMany,
    /// The mounts on these hosts did not acknowledge in time.
    #[error("no snapshot was taken: the mounts on {} did not write back or respond in time; check them and `polyfs status`, then retry", .0.join(", "))]
    Unresponsive(Vec<String>),
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    Unsupported,
    /// The outcome is unknown.
    #[error(
        "the cluster is unavailable; run `polyfs status` for the cause. It is safe to retry this command"
    )]
    Unavailable,
}
