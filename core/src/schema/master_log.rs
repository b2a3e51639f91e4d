//! What can be proposed to group 0, and what its apply answers.
//!
//! Owns the vocabulary. Everything that is random or comes from a clock travels in the entry (DESIGN section 3).

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::admin::Topic;
use super::ids::{
    BootNumber, ClusterId, Epoch, GroupId, NodeId, ReplicaId, SessionId, StoreId, VolumeId,
};
use super::level::Level;
use super::place::Ino;
use super::split::{Birth, Measure, Split};
use super::time::Timestamp;
use crate::codec;
use crate::codec::DecodeError;

/// An [`Entry::All`] takes no more entries when it has this many bytes.
const PACKED_BYTES_MAX: usize = 128 << 10;

/// What a replica is in its group, as the master last heard from the group's leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Role {
    /// Receives, has no vote.
    Learner,
    /// Has a vote.
    Voter,
}

/// Why a group gets a new replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Why {
    /// It is to have more than it ever had.
    Growth,
    /// One is lost, or on a dead node.
    Repair,
    /// One is on a node that is being drained.
    Drain,
    /// Two are in one zone.
    Zone,
    /// One is on a full node.
    Full,
    /// One is on a node that is fuller than others.
    Balance,
}

impl Why {
    /// As it is told to people.
    #[must_use]
    pub const fn in_words(self) -> &'static str {
        match self {
            Self::Growth => "there are nodes for more copies",
            Self::Repair => "a copy is lost, or on a dead node",
            Self::Drain => "a node is being drained",
            Self::Zone => "two copies are in one zone",
            Self::Full => "a node is full",
            Self::Balance => "the nodes are unevenly filled",
        }
    }
}

/// One entry of group 0.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Entry {
    /// A store joins, or starts again (P1).
    Join {
        /// The store.
        store: StoreId,
        /// How often it was started.
        boot: BootNumber,
        /// Random, drawn by the process at its start: tells two processes with one boot number apart.
        process: u128,
        /// Where it listens now.
        address: String,
        /// Its failure domain; empty: a zone of its own.
        zone: String,
        /// Bytes it offers.
        capacity: u64,
    },
    /// Its replicas are moved away, or no longer.
    SetDraining {
        /// Which node.
        node: NodeId,
        /// Whether.
        draining: bool,
    },
    /// A new replica of a group, as a learner.
    Place {
        /// Of which group.
        group: GroupId,
        /// On which node, which has none of it.
        node: NodeId,
    },
    /// What the group's leader reported as a replica's role.
    SetRole {
        /// In which group.
        group: GroupId,
        /// Which replica.
        replica: ReplicaId,
        /// What it is.
        role: Role,
    },
    /// A replica that is a member of its group no more, or is lost, is no longer placed. Two such decisions at once could
    /// take away a majority: the second is refused.
    Unplace {
        /// Of which group.
        group: GroupId,
        /// Which replica.
        replica: ReplicaId,
        /// The version of the group this was decided on.
        version: u64,
    },
    /// Draws the ids for the split of a region (P5); asked again while its replicas are the same, it gives the same ones.
    DrawSplit {
        /// Which region.
        group: GroupId,
        /// The epoch the drawn ids are for.
        epoch: Epoch,
        /// For how many new regions.
        births: u8,
        /// What it has too much of.
        by: Measure,
    },
    /// A replica reported that its region has split.
    Split {
        /// The region that was cut.
        group: GroupId,
        /// The entry of the region's own log.
        split: Split,
    },
    /// A new volume; a name that exists gives that volume.
    CreateVolume {
        /// Its name.
        name: String,
        /// Its root, made beforehand.
        root: Ino,
    },
    /// A volume's name goes.
    RemoveVolume {
        /// Its name.
        name: String,
    },
    /// A mount comes. The nonce makes a repetition give the same session. A writing one sets the bit of P3.
    CreateSession {
        /// Its volume's name.
        volume: String,
        /// It changes nothing.
        read_only: bool,
        /// Drawn by the mount.
        nonce: u64,
    },
    /// A session ends: closed, or its life ran out.
    EndSession {
        /// Which.
        session: SessionId,
    },
    /// Every region holds that the session is over: nothing remembers it any more.
    ForgetSession {
        /// Which.
        session: SessionId,
    },
    /// A setting of the cluster.
    Set {
        /// Its name.
        name: String,
        /// Its value; empty removes it.
        value: String,
    },
    /// A cluster of one node that never let anybody write gives way to another (P3).
    Dissolve {
        /// To which.
        in_favour_of: ClusterId,
    },
    /// Several entries as one, with the time for what they add to the events: [`Entry::pack`].
    All {
        /// The proposer's time.
        at: Timestamp,
        /// Each encoded by itself, so that no bytes can make the decoder descend without end.
        entries: Vec<Vec<u8>>,
    },
    /// A new replica of a group, as a learner, unless the group has changed since this was decided.
    Add {
        /// Of which group.
        group: GroupId,
        /// The version of the group this was decided on.
        version: u64,
        /// On which node, which has none of it.
        node: NodeId,
        /// The replica that leaves when the new one has caught up: a move.
        instead_of: Option<ReplicaId>,
        /// Why.
        why: Why,
    },
    /// The replica that a move was to take away stays.
    CallOff {
        /// Of which group.
        group: GroupId,
        /// The version of the group this was decided on.
        version: u64,
    },
    /// A node has been silent for too long, or is heard again: the next master need not wait as long.
    SetDead {
        /// Which node.
        node: NodeId,
        /// Whether.
        dead: bool,
    },
    /// A node's replicas are moved away, if enough other nodes remain.
    Drain {
        /// Which node.
        node: NodeId,
        /// So many must be neither draining nor dead.
        others_min: u8,
    },
    /// A node is one no more, and its store never again.
    Remove {
        /// Which node.
        node: NodeId,
    },
    /// For the events: something was done that changes nothing else here.
    Tell {
        /// What it is about.
        topic: Topic,
        /// What.
        what: String,
        /// Why.
        why: String,
    },
    /// A member that was given up for lost is there after all: it is placed again, instead of what was to follow it there.
    Restore {
        /// Of which group.
        group: GroupId,
        /// The version of the group this was decided on.
        version: u64,
        /// Which replica.
        replica: ReplicaId,
        /// Where it is.
        node: NodeId,
    },
    /// The cluster's feature level rises, unless a node has joined or started again since this was decided.
    Raise {
        /// To which.
        to: Level,
        /// The start of each node that has reported to know it.
        known_by: BTreeMap<NodeId, BootNumber>,
    },
}

impl Entry {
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

    /// What an [`Entry::All`] holds.
    ///
    /// # Errors
    /// When one is no entry.
    pub fn unpack(entries: &[Vec<u8>]) -> Result<Vec<Self>, DecodeError> {
        let decode = |entry: &Vec<u8>| codec::decode("master entry", entry);
        entries.iter().map(decode).collect()
    }
}

/// What apply answers. Refusals change nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// Done, or it was so before.
    Done,
    /// The store is this node.
    Joined(NodeId),
    /// The store's data is a copy or a rollback: come back with an empty data directory (P1).
    ComeBackEmpty,
    /// The new replica, or the one that is on that node already.
    Placed(ReplicaId),
    /// The ids for a split.
    SplitDrawn(Vec<Birth>),
    /// The volume.
    Volume(VolumeId, Ino),
    /// The session and its volume's root.
    Session(SessionId, Ino),
    /// There is no such node, group, replica, volume or session, or the report is of an older epoch, or the decision of an
    /// older version.
    NotFound,
    /// The cluster gave way to this one.
    Dissolved(ClusterId),
    /// It can't: sessions have been granted writing, or there is more than one node, or too few would remain.
    InUse,
    /// A name or value is too long, or a table is full.
    TooLarge,
    /// The store was a node, and that was removed.
    Removed,
}
