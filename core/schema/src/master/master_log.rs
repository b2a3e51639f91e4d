//! Log entries of the master group and their results. Entries carry all times and random values that apply needs.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::admin::Topic;
use crate::codec::{self, DecodeError};
use crate::ids::{
    BootNumber, ClusterId, Epoch, GroupId, NodeId, ReplicaId, SessionId, StoreId, VolumeId,
};
use crate::level::Level;
use crate::messages::{Action, Cause};
use crate::place::Ino;
use crate::split::{Birth, Measure, Split};
use crate::time::Timestamp;

/// An [`Entry::All`] takes no more entries when it has this many bytes.
const PACKED_BYTES_MAX: usize = 128 << 10;

/// A replica's role, as last reported by its leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Role {
    /// Receives the log but does not vote.
    Learner,
    /// Counts towards the quorum.
    Voter,
}

/// The reason for adding a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Why {
    /// The group is growing to its target size.
    Growth,
    /// A replica is lost or on a dead node.
    Repair,
    /// A replica is on a draining node.
    Drain,
    /// Two replicas share a zone.
    Zone,
    /// A replica is on a full node.
    Full,
    /// Disk usage is uneven.
    Balance,
    /// A replica is on a node without the required or preferred tag. Level 9.
    Disks,
    /// A local volume has no replica on its writer's machine. Level 9.
    Locality,
}

impl Why {
    /// The cause in the event log.
    #[must_use]
    pub const fn cause(self) -> &'static Cause {
        match self {
            Self::Growth => &Cause::Growth,
            Self::Repair => &Cause::Repair,
            Self::Drain => &Cause::Drain,
            Self::Zone => &Cause::Zone,
            Self::Full => &Cause::Full,
            Self::Balance => &Cause::Balance,
            Self::Disks => &Cause::Disks,
            Self::Locality => &Cause::Locality,
        }
    }

    /// The released text of [`Self::cause`].
    #[must_use]
    pub const fn in_words(self) -> &'static str {
        self.cause().template()
    }
}

/// A log entry of the master group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Entry {
    /// Registers a new or restarted store (P1).
    Join {
        /// The ID of the data directory.
        store: StoreId,
        /// The store's current boot number.
        boot: BootNumber,
        /// A random process ID, which distinguishes copies of a store that have the same boot number.
        process: u128,
        /// The node's advertised address.
        address: String,
        /// The failure domain. If empty, the node is its own zone.
        zone: String,
        /// The node's capacity in bytes.
        capacity: u64,
    },
    /// Starts or stops draining a node.
    SetDraining {
        /// The affected node.
        node: NodeId,
        /// Whether the node is being drained.
        draining: bool,
    },
    /// Places a new replica as a learner.
    Place {
        /// The Raft group.
        group: GroupId,
        /// The target node, which must have no replica of the group.
        node: NodeId,
    },
    /// Records a role that the group's leader reported.
    SetRole {
        /// The Raft group.
        group: GroupId,
        /// The replica's ID.
        replica: ReplicaId,
        /// Voter or learner.
        role: Role,
    },
    /// Removes a departed or lost replica from the map. Two concurrent removals could cost the quorum, so the second is
    /// refused.
    Unplace {
        /// The Raft group.
        group: GroupId,
        /// The replica's ID.
        replica: ReplicaId,
        /// The expected version of the group.
        version: u64,
    },
    /// Allocates the IDs for a split (P5). Idempotent while the region's replicas are unchanged.
    DrawSplit {
        /// The target region.
        group: GroupId,
        /// The region's current epoch.
        epoch: Epoch,
        /// The number of child regions.
        births: u8,
        /// The threshold that was exceeded.
        by: Measure,
    },
    /// A replica reported that its region has split.
    Split {
        /// The parent region.
        group: GroupId,
        /// The entry of the region's own log.
        split: Split,
    },
    /// Creates a volume, or returns the existing one of that name.
    CreateVolume {
        /// The volume's name.
        name: String,
        /// The root directory, which must exist already.
        root: Ino,
    },
    /// Removes a volume's name.
    RemoveVolume {
        /// The volume's name.
        name: String,
    },
    /// Opens a session; the nonce makes it idempotent. A writable session marks the cluster as written (P3).
    CreateSession {
        /// The volume's name.
        volume: String,
        /// Whether the session is read-only.
        read_only: bool,
        /// A random number from the client that deduplicates retries.
        nonce: u64,
    },
    /// Ends a closed or expired session.
    EndSession {
        /// The session to end.
        session: SessionId,
    },
    /// Deletes a session after every region has recorded its end.
    ForgetSession {
        /// The ended session.
        session: SessionId,
    },
    /// Changes a cluster setting.
    Set {
        /// The setting's name.
        name: String,
        /// Its value; empty removes it.
        value: String,
    },
    /// Dissolves a single-node cluster that was never writable, so that its node can join another (P3).
    Dissolve {
        /// The surviving cluster.
        in_favour_of: ClusterId,
    },
    /// A batch of entries, with a timestamp for their events. See [`Entry::pack`].
    All {
        /// The proposer's time.
        at: Timestamp,
        /// Encoded separately, so that malformed input cannot cause unbounded recursion.
        entries: Vec<Vec<u8>>,
    },
    /// A new replica of a group, as a learner, unless the group has changed since this was decided.
    Add {
        /// The Raft group.
        group: GroupId,
        /// The expected version of the group.
        version: u64,
        /// The target node, which must have no replica of the group.
        node: NodeId,
        /// The replica that leaves when the new one has caught up: a move.
        instead_of: Option<ReplicaId>,
        /// The reason for adding a replica.
        why: Why,
    },
    /// Cancels a move and keeps the source replica.
    CallOff {
        /// The Raft group.
        group: GroupId,
        /// The expected version of the group.
        version: u64,
    },
    /// Records that a node is dead or has returned, so that a failover does not restart the timeout.
    SetDead {
        /// The affected node.
        node: NodeId,
        /// Whether the node is considered dead.
        dead: bool,
    },
    /// Drains a node, if enough other nodes remain.
    Drain {
        /// The node to drain.
        node: NodeId,
        /// The minimum number of other nodes that are neither draining nor dead.
        others_min: u8,
    },
    /// Removes a node. Its store can never rejoin.
    Remove {
        /// The node to remove.
        node: NodeId,
    },
    /// Adds an event without changing other state.
    Tell {
        /// The category of an event.
        topic: Topic,
        /// A description of the action.
        what: String,
        /// The reason for the action.
        why: String,
    },
    /// Restores a member that was presumed lost, in place of its planned replacement on that node.
    Restore {
        /// The Raft group.
        group: GroupId,
        /// The expected version of the group.
        version: u64,
        /// The replica's ID.
        replica: ReplicaId,
        /// The node that hosts the replica.
        node: NodeId,
    },
    /// The cluster's feature level rises, unless a node has joined or started again since this was decided.
    Raise {
        /// The new level.
        to: Level,
        /// The boot number with which each node reported support for it.
        known_by: BTreeMap<NodeId, BootNumber>,
    },
    /// Creates or changes a volume. Level 4.
    Volume(crate::volume::VolumeEntry),
    /// A change to the token table. Level 4.
    Token(crate::security::TokenEntry),
    /// A change to the mirror registry. Level 6.
    Mirror(crate::mirror::MirrorEntry),
    /// A change to the catalog of snapshots. Level 6.
    Snapshot(crate::snapshot::SnapshotEntry),
    /// A step in cloning or restoring a volume. Level 6.
    Clone(crate::clone::CloneEntry),
    /// Replaces the record of a node's recent absences. Level 7.
    SetAbsences {
        /// The node's ID.
        node: NodeId,
        /// When each absence ended, oldest first.
        ends: Vec<Timestamp>,
    },
    /// [`Self::CreateSession`] for a writable mount that states its epoch. Level 8.
    CreateWriter {
        /// The token that will own the session, unless the mount has the cluster secret.
        token: Option<crate::security::PublicKey>,
        /// The mount's request.
        request: crate::writer::OpenWriter,
    },
    /// Replaces a host's report, and drops the expired ones. Level 8.
    Host(crate::host::Reporter, crate::host::HostRecord),
    /// The result of a backup. Level 8.
    Backup(crate::volume::backup::BackupEntry),
    /// Replaces a node's tags. Level 9.
    SetTags(crate::placement::TagReport),
    /// A step in creating a volume's pool. Level 9.
    Pool(VolumeId, crate::pool::PoolEntry),
    /// Like [`Self::SetDead`], but its event names an admin command as the cause. Level 10.
    MarkDead(NodeId),
    /// Records whether a session's mount has no timeout. Level 10.
    SetPatient(SessionId, bool),
    /// Records that a mount has lost writes, and drops the oldest records. Level 10.
    WritesLost(VolumeId, crate::mount_health::WriteLoss),
    /// [`Self::Join`] for a node that is copy-only until its next start. Level 10.
    JoinCopyOnly(crate::master_rpc::Joiner),
    /// A change of the claims of containers. Level 11.
    Task(crate::task::TaskEntry),
    /// Records a session's mount as an occupant of its volume, on this host. `None` removes the record. Level 11.
    SetOccupant(SessionId, Option<String>),
    /// A change of the webhook's record. Level 11.
    Webhook(crate::webhook::WebhookChange),
    /// [`Self::Join`] for a node that is a witness until its next start. Level 11.
    JoinWitness(crate::master_rpc::Joiner),
}

impl Entry {
    /// An entry that only records an event.
    #[must_use]
    pub fn event(topic: Topic, action: &Action, cause: &Cause) -> Self {
        let (what, why) = (action.released_text(), cause.released_text());
        Self::Tell { topic, what, why }
    }

    /// These entries in as few [`Entry::All`] as their size allows.
    #[must_use]
    pub fn pack(at: Timestamp, entries: &[Self]) -> Vec<Self> {
        let mut packs: Vec<Vec<Vec<u8>>> = Vec::new();
        let mut bytes = 0;
        for entry in entries.iter().map(codec::encode) {
            bytes += entry.len();
            match packs.last_mut() {
                Some(pack) if bytes <= PACKED_BYTES_MAX => pack.push(entry),
                Some(_) | None => {
                    bytes = entry.len();
                    packs.push(alloc::vec![entry]);
                }
            }
        }
        let all = |entries| Self::All { at, entries };
        packs.into_iter().map(all).collect()
    }

    /// Decodes the entries of an [`Entry::All`].
    ///
    /// # Errors
    /// If an entry is invalid.
    pub fn unpack(entries: &[Vec<u8>]) -> Result<Vec<Self>, DecodeError> {
        let decode = |entry: &Vec<u8>| codec::decode("master entry", entry);
        entries.iter().map(decode).collect()
    }
}

/// The result of applying an entry. A refusal has no effect.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The entry took effect, now or earlier.
    Done,
    /// The store's node ID.
    Joined(NodeId),
    /// The store is a copy or was rolled back. The node must rejoin with an empty data directory (P1).
    ComeBackEmpty,
    /// The new replica, or the one that is on that node already.
    Placed(ReplicaId),
    /// The ids for a split.
    SplitDrawn(Vec<Birth>),
    /// The volume.
    Volume(VolumeId, Ino),
    /// The session and its volume's root.
    Session(SessionId, Ino),
    /// The node, group, replica, volume or session does not exist, or the epoch or version is stale.
    NotFound,
    /// The cluster was dissolved in favour of this one.
    Dissolved(ClusterId),
    /// Refused: the cluster has been writable or has several nodes, or too few nodes would remain.
    InUse,
    /// A name or value is too long, or a table is full.
    TooLarge,
    /// The store belongs to a removed node.
    Removed,
    /// The result of [`Entry::Volume`].
    VolumeChanged(Result<(VolumeId, crate::volume::VolumeRecord), crate::volume::VolumeError>),
    /// The result of [`Entry::Snapshot`].
    Snapshot(Result<(), crate::snapshot::SnapshotError>),
    /// The volume does not admit this writable session.
    WriterRefused(crate::writer::WriterRefusal),
}
