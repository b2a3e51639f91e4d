//! The reads of stale mounts, which any replica serves from its applied state. Level 9.
//!
//! A replica's *horizon* is the latest time at which it is known to have had every committed entry.
//! A node's *running time* is its monotonic clock, continued across restarts.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::command::Descriptor;
use crate::data::{ChunkName, ChunkRead};
use crate::erasure::SealedRead;
use crate::error::FsError;
use crate::ids::{Epoch, GroupId, ReplicaId, VolumeId};
use crate::meta::{MetaQuery, MetaReply};
use crate::old_pages::PageMask;
use crate::place::Ino;
use crate::snapshot::VolumeEra;
use crate::time::Timestamp;

/// A node's record of the horizons of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Horizons(pub BTreeMap<(GroupId, ReplicaId), Timestamp>);

/// A node's record of events in its running time. The default is always safe, since it has no horizons.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineRecord {
    /// When it was saved.
    pub saved: Duration,
    /// Any file may have changed until this time.
    pub floor: Duration,
    /// The later changes of files with chunks, each with a lower bound on the file's ctime.
    pub files: BTreeMap<Ino, (Duration, Timestamp)>,
    /// Changes that did not fit, oldest first: until that time, any file with at least that ctime may have changed.
    pub bursts: Vec<(Duration, Timestamp)>,
    /// The horizons of the data replicas.
    pub horizons: BTreeMap<(GroupId, ReplicaId), Duration>,
}

/// How far a replica has applied its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedPosition {
    /// The index of its last applied entry.
    pub index: u64,
    /// The voters as of that entry. A joint configuration has two sets.
    pub voters: Vec<Vec<ReplicaId>>,
}

impl AppliedPosition {
    /// The greatest value that a majority of each set of voters reaches.
    pub fn quorum<T: Ord>(&self, value: impl Fn(ReplicaId) -> Option<T>) -> Option<T> {
        let majority = |voters: &Vec<ReplicaId>| {
            let mut values: Vec<_> = voters.iter().map(|it| value(*it)).collect();
            values.sort_unstable();
            values.into_iter().nth_back(voters.len() / 2).flatten()
        };
        self.voters.iter().map(majority).min().flatten()
    }
}

/// A stale mount's request to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StaleRequest {
    /// Lists the readable replicas, and looks up the volume with this name.
    Survey(String),
    /// Reads the replica of a region, if it is still in this epoch.
    Query(GroupId, Epoch, StaleQuery),
    /// Asks where the logs of these groups end. Nodes send it too.
    LogEnds(Vec<GroupId>),
    /// The same, and which groups have woken since the position in the last response on this connection. Level 10.
    LogEndsAndWakeups(Vec<GroupId>, Option<u64>),
    /// The master asks for the last entry in the logs of these groups. Level 11.
    LastEntries(Vec<GroupId>),
}

/// A read of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StaleQuery {
    /// A metadata query. An open returns a grant, which is not recorded.
    Meta(MetaQuery),
    /// What a file's metadata implies for one of the chunks that it reads.
    Expect(Ino, ChunkName),
    /// File data, whatever its fence. A borrowed chunk is read at a snapshot.
    Read(ChunkRead, Option<VolumeEra>),
}

/// The response to a [`StaleRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StaleReply {
    /// The response to [`StaleRequest::Survey`].
    Survey(NodeSurvey),
    /// The response to [`StaleQuery::Meta`].
    Meta(MetaReply),
    /// The response to [`StaleQuery::Expect`].
    Expected(ExpectedChunk),
    /// The response to [`StaleQuery::Read`]. The data is in the payload.
    Read(FoundChunk),
    /// The query fails. `Io` means that the replica lacks the data, or cannot read it.
    Failed(FsError),
    /// The replica has been split or removed since the survey.
    Moved,
    /// The response to [`StaleRequest::LogEnds`]: none of these replicas has an entry above that index.
    LogEnds(Vec<(GroupId, ReplicaId, u64)>),
    /// The response to [`StaleRequest::LogEndsAndWakeups`].
    LogEndsAndWakeups(LogEndsAndWakeups),
    /// The response to [`StaleRequest::LastEntries`]: the term and index for each replica that is sure of them.
    LastEntries(Vec<(ReplicaId, (u64, u64))>),
}

/// The ends of some logs, and which earlier reports on hibernated replicas no longer hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEndsAndWakeups {
    /// As in [`StaleReply::LogEnds`], for the replicas that run.
    pub running: Vec<(GroupId, ReplicaId, u64)>,
    /// The same for hibernated replicas. Each report holds until a response lists its group in `woken`.
    pub hibernated: Vec<(GroupId, ReplicaId, u64)>,
    /// The groups that have woken since the requested position. `None` stands for all.
    pub woken: Option<Vec<GroupId>>,
    /// The position for the next request.
    pub position: u64,
}

/// What a node can serve.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSurvey {
    /// Its replicas of regions.
    pub replicas: Vec<SurveyedReplica>,
    /// The applied index of its replica of the master group, if it has one.
    pub master_index: Option<u64>,
    /// The volume and its root, according to that replica.
    pub volume: Option<(VolumeId, Ino)>,
}

/// One replica of a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyedReplica {
    /// The region's group.
    pub group: GroupId,
    /// The region, as this replica knows it.
    pub region: Descriptor,
    /// The term and index of its last applied entry.
    pub applied: (u64, u64),
    /// Its horizon, if that is known.
    pub horizon: Option<Timestamp>,
}

/// What a metadata replica knows of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedChunk {
    /// The chunk's length within the file's size.
    pub len: u32,
    /// The pages that may have been written.
    pub allocated: PageMask,
    /// The offset and the serial of each clearing of a truncated tail (P15).
    pub clears: Vec<(u32, u64)>,
    /// The file's change number.
    pub change: u64,
    /// The running time by which the node had applied the last change of its content.
    pub changed: Duration,
    /// That time is of a recent change, and not the bound for all files.
    pub is_recent: bool,
    /// The file's ctime.
    pub ctime: Timestamp,
}

/// What a data replica has of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundChunk {
    /// Where the data is, if the chunk is sealed.
    pub sealed: Option<SealedRead>,
    /// The pages that it stores.
    pub stored: PageMask,
    /// The replica had applied at least this much.
    pub applied: AppliedPosition,
    /// The serial of the last clearing that it has applied.
    pub cleared: Option<u64>,
    /// The read is at a snapshot, all of whose writes the replica has applied.
    pub is_final: bool,
    /// The replica's horizon in its node's running time, if that is known.
    pub horizon: Option<Duration>,
    /// Its estimated horizon by its node's wall clock, if that is known.
    pub estimate: Option<Timestamp>,
}
