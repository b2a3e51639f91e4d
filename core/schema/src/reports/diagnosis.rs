//! What a node reports to `polyfs doctor` and the console. Level 6.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::time::Timestamp;

/// A node's report on itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// Its wall clock when it responded.
    pub clock: Timestamp,
    /// Its kernel's boot ID, which all nodes of one machine share.
    pub machine: Option<u128>,
    /// Its host name.
    pub host: Option<String>,
    /// The recent latency of a synced log write.
    pub sync_time: Duration,
    /// The flaws of its filesystem when it started.
    pub flaws: Vec<FilesystemFlaw>,
    /// The round trip to each node that it was asked to probe; `None` without a response.
    pub round_trips: BTreeMap<NodeId, Option<Duration>>,
    /// The distinct quorums of all groups and sealed blocks. Empty unless the node is the master.
    pub quorums: BTreeSet<Quorum>,
}

/// The nodes that a group depends on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Quorum {
    /// The nodes whose voters are running, intact and caught up.
    pub voters: BTreeSet<NodeId>,
    /// How many of them the group needs.
    pub needed: usize,
}

/// Why a filesystem is a poor place for a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilesystemFlaw {
    /// This filesystem type keeps files in memory.
    Volatile(String),
    /// This mount option makes fsync return before data is durable.
    UnsafeOption(String),
    /// It is an overlay, as a container's root is.
    Overlay,
    /// This filesystem type is a network or FUSE filesystem.
    Remote(String),
    /// Every overwrite needs free space.
    CopyOnWrite,
    /// It cannot preallocate or punch holes.
    NoFallocate,
}
