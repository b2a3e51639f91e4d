//! The records, log entries and messages of volumes and quotas.

pub mod backup;
pub mod claim;
pub mod declaration;
pub mod identity;
mod lifecycle;
mod naming;
mod options;
pub mod space;
mod timeout;
mod usage;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::naming::{BORROWED_CHANGE, change_number, chunk_version, reserved_run};
pub use self::options::{Setting, SettingChoices, VolumeOptions, check_name};
pub use self::timeout::MountTimeout;
pub use self::usage::{Allowance, QuotaSource, Tally};
pub use crate::clone::*;
use crate::ids::{Epoch, GroupId, SessionId, VolumeId};
use crate::level::Level;
use crate::place::{Place, Salt};
use crate::pool::{POOLS_MAX, Policy, PoolList};
use crate::schedule::Schedule;
use crate::snapshot::{SnapshotList, VolumeEra};
use crate::time::Timestamp;

/// What a volume uses, or a part of that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Allocated bytes, as `du` counts them, before replication.
    pub bytes: u64,
    /// Inodes of every kind, the root included.
    pub files: u64,
}

/// Limits on [`Usage`]; `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The limit on bytes.
    pub bytes: Option<u64>,
    /// The limit on inodes.
    pub files: Option<u64>,
}

/// The [settings](crate::volume::Setting) of a volume that are on, one bit each, and its [timeout](MountTimeout). Level 5.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSettings(pub u64);

/// The initial attributes of a volume's root directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootSpec {
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The permission bits.
    pub mode: u16,
    /// Random. It also identifies the request that created the volume.
    pub salt: Salt,
}

/// The stage of a volume's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The root may not exist yet.
    Creating,
    /// It can be mounted.
    Ready,
    /// Its name is free and its data is intact.
    Removed {
        /// It can be restored until then, by the master's clock.
        purge_at: Timestamp,
    },
    /// Its data is being deleted.
    Purging,
}

/// The master's record of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Unique among the volumes that are not removed.
    pub name: String,
    /// The stage of its life.
    pub phase: Phase,
    /// Its limits.
    pub quota: Quota,
    /// How its root was created.
    pub root: RootSpec,
    /// Unknown for `default` and for recovered volumes.
    pub created: Option<Timestamp>,
    /// Rises with each change, so that a delayed command cannot undo a later one.
    pub revision: u64,
    /// Another volume has held its name since its removal, so a command with the bare name may mean that one.
    pub is_superseded: bool,
}

/// An entry in the master's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeEntry {
    /// Adds a volume, or returns the one with that name.
    Create {
        /// Its name.
        name: String,
        /// Its limits.
        quota: Quota,
        /// Its root.
        root: RootSpec,
    },
    /// Changes a volume.
    Change {
        /// The volume.
        id: VolumeId,
        /// The revision that the sender read.
        revision: u64,
        /// The change.
        change: VolumeChange,
    },
    /// [`Self::Create`] with settings, which an existing volume does not take. Level 5.
    CreateWith {
        /// Its name.
        name: String,
        /// Its limits.
        quota: Quota,
        /// Its root.
        root: RootSpec,
        /// Its settings.
        settings: VolumeSettings,
    },
    /// [`Self::CreateWith`] with a policy, which an existing volume does not take. Level 9.
    CreateWithPolicy {
        /// Its name.
        name: String,
        /// Its limits.
        quota: Quota,
        /// Its root.
        root: RootSpec,
        /// Its settings.
        settings: VolumeSettings,
        /// Its policy.
        policy: Policy,
    },
}

/// A change to a [`VolumeRecord`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeChange {
    /// The root exists.
    Activate,
    /// Replaces the limits.
    SetQuota(Quota),
    /// Frees the name and keeps the data.
    Remove,
    /// Brings a removed volume back under this name, or renames a ready one.
    Restore(String),
    /// Starts deleting the data.
    Purge,
    /// No region holds an inode of it any more.
    Forget,
    /// Replaces the settings. Level 5.
    Configure(VolumeSettings),
    /// Replaces the schedule of snapshots. Level 6.
    Schedule(Schedule),
    /// Seals chunks that go this long without a write; `None` stops that. Level 7.
    ErasureAfter(Option<Duration>),
    /// Limits the bytes of its snapshots; `None` removes the limit. Level 9.
    SnapshotLimit(Option<u64>),
    /// Replaces the policy of a volume that has one. Level 9.
    SetPolicy(Policy),
    /// Replaces or removes its claim. Level 9.
    Claim(Option<claim::Claim>),
    /// Replaces its declaration, unless that is newer. The revision is neither checked nor raised. Level 10.
    Declare(declaration::Declaration),
}

/// A metadata operation that only the cluster itself proposes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOp {
    /// It goes to the region that holds this place.
    pub place: Place,
    /// What that region does.
    pub action: VolumeAction,
}

/// See [`VolumeOp`]. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeAction {
    /// Creates this region's part of a volume's root.
    CreateRoot(VolumeId, RootSpec),
    /// Fails with EBUSY while the region coordinates a transaction of an ended session.
    Drain,
    /// Deletes a batch of directory entries and fragments, from a key on. Returns the next key, if there is more.
    PurgeNames(BTreeSet<VolumeId>, Vec<u8>),
    /// The same for inodes, whose chunks become garbage.
    PurgeInodes(BTreeSet<VolumeId>, Vec<u8>),
    /// Replaces a client's operation and records EDQUOT in its slot, so that a late duplicate is refused too.
    RefuseOverQuota,
    /// Raises a volume's era, in a region of either space. Level 6.
    RaiseEra(VolumeEra),
    /// In a region of either space: raises these eras, stores their volumes' lists, and deletes a batch of versions that no
    /// snapshot reads, from a cursor on. Returns the next cursor, if there is more. Level 6.
    SweepOld(Vec<(VolumeEra, SnapshotList)>, Vec<u8>),
    /// Adds to the tree of a clone. Level 6.
    Import(VolumeId, alloc::boxed::Box<Import>),
    /// Refuses further imports. Level 6.
    Seal(ImportSeal),
}

impl VolumeAction {
    /// Whether it concerns snapshots, and therefore data regions too.
    #[must_use]
    pub const fn is_for_snapshots(&self) -> bool {
        matches!(self, Self::RaiseEra(_) | Self::SweepOld(..))
    }
}

/// A request to the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeRequest {
    /// All volumes, but only as many removed ones as fit in a list of 4,096.
    List,
    /// The volumes with this name or claim. It does not wait for usage reports after a failover.
    Find(String),
    /// An admin command.
    Propose(VolumeEntry),
    /// A mount's statfs.
    Stats {
        /// The mount's session.
        session: SessionId,
    },
    /// A node's periodic report.
    Report(UsageReport),
    /// The settings of a session's volume, or of all volumes. Level 5.
    Settings(Option<SessionId>),
    /// An admin command that clones or restores. Level 6.
    Clone(CloneEntry),
    /// The records of all clones. Level 6.
    Clones,
    /// The schedules of all volumes. Level 6.
    Schedules,
    /// The erasure policies of all volumes. Level 7.
    ErasurePolicies,
    /// The summary of all sealed blocks. Level 7.
    ErasureStatus,
    /// The writers of all exclusive volumes. Level 8.
    Writers,
    /// The last backups of all volumes, after applying the entry if there is one. Level 8.
    Backups(Option<backup::BackupEntry>),
    /// A node's new measurements. Level 9.
    ReportSpace(space::SpaceReport),
    /// The division of the cluster's used space. Level 9.
    Space,
    /// The space of a volume's snapshots. Level 9.
    SnapshotSpace(VolumeId),
    /// The policies of all volumes that have one. Level 9.
    Policies,
    /// The pools that exist. Level 9.
    Pools,
    /// A page of the volumes with higher IDs. Level 9.
    Page(VolumeId),
    /// A page of the claims of the volumes with higher IDs. Level 9.
    Claims(VolumeId),
    /// The volumes that a snapshot keeps from being purged. Level 9.
    Retained,
    /// A node's counts of writes to pools. Level 9.
    ReportWrites(Vec<crate::writer::WriteCount>),
    /// A page of the declarations of the volumes with higher IDs. Level 10.
    Declarations(VolumeId),
    /// A node's counts of commits by region. The response is [`VolumeReply::WritesCounted`]. Level 10.
    ReportCommits(Vec<crate::writer::CommitCount>),
    /// Stops waiting for these absent mounts of a volume. Level 11.
    Release(VolumeId, ReleaseScope),
    /// The space that background work may take in a volume. Level 11.
    SpareSpace(VolumeId),
    /// When the last mount of each volume ended. Level 11.
    LastUses,
}

/// The absent mounts that a [`VolumeRequest::Release`] covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseScope {
    /// Those on any host.
    AllHosts,
    /// Those on the sender's host, and on the hosts of live nodes. These hosts reach the master, so the mounts have crashed.
    ReachableHosts,
}

impl VolumeRequest {
    /// The feature level that it needs.
    #[must_use]
    pub const fn level(&self) -> Level {
        if matches!(self, Self::Release(..)) {
            return Level::OCCUPANTS;
        }
        if matches!(self, Self::SpareSpace(_)) {
            return Level::SPARE_SPACE;
        }
        if matches!(self, Self::LastUses) {
            return Level::LAST_USES;
        }
        Level::BASE
    }
}

/// The response to a [`VolumeRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeReply {
    /// In order of creation.
    Volumes(Vec<VolumeInfo>),
    /// The volume after the command.
    Changed(Result<VolumeInfo, VolumeError>),
    /// The figures for statfs.
    Stats(VolumeStats),
    /// The same for `default` without a quota.
    ClusterStats(crate::vfs::FsStats),
    /// The response to a report.
    Quotas(QuotaUpdate),
    /// The settings of each requested volume.
    Settings(BTreeMap<VolumeId, VolumeSettings>),
    /// The records of all clones. Level 6.
    Clones(BTreeMap<VolumeId, CloneRecord>),
    /// The schedules that are not empty. Level 6.
    Schedules(BTreeMap<VolumeId, Schedule>),
    /// The age at which each volume's chunks are sealed. Level 7.
    ErasurePolicies(BTreeMap<VolumeId, Duration>),
    /// `None` if no volume has ever had an erasure policy. Level 7.
    ErasureStatus(Option<crate::shard_health::ErasureStatus>),
    /// The host of the writable mount of each exclusive volume that has one. Level 8.
    Writers(BTreeMap<VolumeId, String>),
    /// The last backups; `None` if the entry was refused. Level 8.
    Backups(Option<Vec<backup::BackupInfo>>),
    /// The ID of the ledger that has the measurements. When it changes, the node sends all of them again. Level 9.
    SpaceLedger(u64),
    /// The division of the cluster's used space. Level 9.
    Space(space::SpaceStatus),
    /// The space of each named snapshot. Level 9.
    SnapshotSpace(BTreeMap<crate::snapshot::Era, space::SnapshotSpace>),
    /// The policies of the volumes that have one. Level 9.
    Policies(BTreeMap<VolumeId, Policy>),
    /// The pools that exist. Level 9.
    Pools(PoolList),
    /// A page of claims. Level 9.
    Claims(BTreeMap<VolumeId, claim::Claim>),
    /// The volumes that a snapshot keeps from being purged. Level 9.
    Retained(BTreeSet<VolumeId>),
    /// The response to [`VolumeRequest::ReportWrites`]. Level 9.
    WritesCounted,
    /// A page of declarations. Level 10.
    Declarations(BTreeMap<VolumeId, declaration::Declaration>),
    /// The hosts of the mounts that this request has released. Level 11.
    Released(Vec<String>),
    /// `None` until the nodes have reported to this master. Level 11.
    SpareSpace(Option<space::SpareSpace>),
    /// Replaces [`Self::Stats`] and [`Self::ClusterStats`]. Level 11.
    Statfs {
        /// `None` for `default` without a quota.
        volume: Option<VolumeStats>,
        /// The figures of the whole cluster.
        cluster: crate::vfs::FsStats,
        /// The bytes that a quorum of the volume's replicas can still take. Writes succeed up to this.
        writable_bytes: u64,
    },
    /// The volumes of which a mount has ended, and when. Level 11.
    LastUses(BTreeMap<VolumeId, Timestamp>),
}

/// A volume as an operator sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// Its ID.
    pub id: VolumeId,
    /// Its record.
    pub record: VolumeRecord,
    /// As last reported.
    pub usage: Usage,
    /// The distinct hosts that keep it in use, absent ones included.
    pub mounts: Vec<String>,
}

/// What a mount needs for statfs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStats {
    /// The volume's limits.
    pub quota: Quota,
    /// As last reported.
    pub usage: Usage,
    /// Free bytes in the cluster, before replication.
    pub cluster_free: u64,
}

/// The usage of each volume in one metadata region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionUsage {
    /// The region's epoch.
    pub epoch: Epoch,
    /// Its applied index, which orders the reports of successive leaders.
    pub index: u64,
    /// Volumes without an inode there are left out.
    pub volumes: BTreeMap<VolumeId, Usage>,
}

/// A node's report on the metadata regions that it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// All of them, with their applied indexes.
    pub led: BTreeMap<GroupId, u64>,
    /// Those that the master may not have at that index.
    pub changed: BTreeMap<GroupId, RegionUsage>,
}

/// The master's response to a [`UsageReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUpdate {
    /// The regions whose usage the next report must include.
    pub missing: BTreeSet<GroupId>,
    /// `None` just after a failover or a split: the node keeps its previous table.
    pub table: Option<QuotaTable>,
}

/// What one node needs to enforce quotas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaTable {
    /// Volumes with higher IDs are newer than this table.
    pub last_volume: VolumeId,
    /// For each volume with a quota: the quota, and the usage outside the regions in the node's report.
    pub limited: BTreeMap<VolumeId, (Quota, Usage)>,
}

/// Why a volume command failed. The strings are volume names.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum VolumeError {
    /// The name breaks the naming rule.
    #[error(
        "a volume name has 1 to 255 characters: an ASCII letter or digit, then letters, digits, '_', '.' or '-'"
    )]
    InvalidName,
    /// No such volume.
    #[error("there is no volume {0}; see `polyfs volume list --all`")]
    NotFound(String),
    /// A create found the name in use.
    #[error(
        "volume {0} already exists with different options; to change them, see `polyfs volume set --help`"
    )]
    Exists(String),
    /// A restore found the name in use.
    #[error("another volume is named {0}; restore under a different name with --as NAME")]
    NameTaken(String),
    /// It is in use.
    #[error("volume {name} is mounted on {}; unmount it there first, or release a dead mount with `polyfs volume release {name}`", hosts.join(", "))]
    Mounted {
        /// The volume.
        name: String,
        /// Where it is mounted.
        hosts: Vec<String>,
    },
    /// `default` is permanent.
    #[error("the volume `default` cannot be removed")]
    IsDefault,
    /// It is too late to restore it.
    #[error("volume {0} is being purged and cannot be restored")]
    Purging(String),
    /// Its revision or phase is not the expected one.
    #[error("another command changed volume {0} at the same time; try again")]
    Conflict(String),
    /// The table is full, or the IDs are used up.
    #[error(
        "the cluster has too many volumes, removed ones included; purge some with `polyfs volume remove NAME --now`"
    )]
    TooMany,
    /// The cluster's feature level is too low.
    #[error(
        "this needs a higher feature level; upgrade all nodes and mounts (`polyfs status` lists those that hold it back)"
    )]
    Unsupported,
    /// The outcome is unknown.
    #[error(
        "the cluster is unavailable; run `polyfs status` for the cause. It is safe to retry this command"
    )]
    Unavailable,
    /// A purge by bare name found only an older volume of that name. Holds its label.
    #[error(
        "only an older removed volume has that name; to delete it for good, run `polyfs volume remove {0} --now`"
    )]
    Superseded(String),
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    SettingsUnsupported,
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    ExclusiveUnsupported,
    /// It has several writable sessions, so it cannot become exclusive. Level 8.
    #[error("volume {name} has several writable mounts, on {}; unmount all but one first, or release a dead mount with `polyfs volume release {name}`", hosts.join(", "))]
    SeveralWriters {
        /// The volume.
        name: String,
        /// The host of each writable mount.
        hosts: Vec<String>,
    },
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    SnapshotLimitUnsupported,
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    SnapshotDirUnsupported,
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    PolicyUnsupported,
    /// The cluster has [`POOLS_MAX`] pools. Level 9.
    #[error(
        "at most {max} volumes can have a policy (--replicas, --disks or --local), including removed ones and those that clones still read; purge some with `polyfs volume remove NAME --now`", max = POOLS_MAX
    )]
    TooManyPools,
    /// Its data is in the shared regions, so it cannot get a policy. Level 9.
    #[error(
        "volume {0} was created without a policy; copy it into one with `polyfs volume copy {0}` and --replicas, --disks or --local"
    )]
    NoPolicy(String),
    /// The policy needs more replicas than the shared regions have, from which this volume or `VOLUME@SNAPSHOT` reads.
    /// Level 9.
    #[error(
        "volume {0} has data that was written without a policy and keeps the cluster's number of replicas; for more, copy it with `polyfs volume copy {0}{new} --replicas N`",
        new = if .0.contains('@') { " NEW" } else { "" }
    )]
    SharedData(String),
    /// The nodes cannot meet the policy. Level 9.
    #[error("{0}")]
    Policy(crate::pool::PolicyError),
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    ClaimsUnsupported,
    /// Several volumes have this claim. It is never sent.
    #[error("the claim {0} belongs to several volumes; name one of {volumes}", volumes = .1.join(", "))]
    AmbiguousClaim(String, Vec<String>),
    /// A purge found retained snapshots. Holds the volume's label. Level 9.
    #[error(
        "volume {0} has VolumeSnapshots, which `polyfs snapshot list {0}` shows as csi.*; delete them first, with kubectl or `polyfs snapshot remove {0} SNAPSHOT`"
    )]
    Retained(String),
    /// The limit on volumes that are not removed is reached. Level 9.
    #[error("the cluster has too many volumes: the limit is 4,096; remove some")]
    TooManyLive,
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    DeclarationsUnsupported,
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    RootSnapshotDirUnsupported,
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    TimeoutUnsupported,
    /// Unused.
    #[error("{}", crate::legacy::RETIRED)]
    NotifyUnsupported,
    /// The cluster's feature level is too low to release mounts. It is never sent.
    #[error(
        "releasing mounts needs feature level 11; below it, a dead mount is in no command's way after 10 s"
    )]
    ReleaseUnsupported,
}
