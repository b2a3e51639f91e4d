//! The records and messages of a node's shard store. Level 7.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::clone::Borrower;
use crate::data::{ChunkName, ChunkState};
use crate::erasure::{ContentHash, Layout, ShardId};
use crate::ids::{Epoch, GroupId, SessionId};
use crate::snapshot::VolumeEra;

/// The most shards in one [`ShardRequest::Probe`].
pub const PROBE_SHARDS_MAX: usize = 1024;

/// What a holder stores beside a shard's pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRecord {
    /// The hash of the shard, verified when it arrived.
    pub hash: ContentHash,
    /// The shard's length.
    pub bytes: u32,
    /// Verification has failed. Intact pages stay readable until the shard is replaced.
    pub is_damaged: bool,
}

/// The basis of a token's access to shards. Ignored for peers that have the cluster secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reader {
    /// The mount's session.
    pub session: SessionId,
    /// The cloned file and the snapshot that it borrows from, if the chunk belongs to another volume.
    pub borrows: Option<(Borrower, VolumeEra)>,
}

/// A byte range of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRange {
    /// The shard.
    pub id: ShardId,
    /// The hash in the layout. A shard with another hash counts as missing.
    pub hash: ContentHash,
    /// The first byte.
    pub offset: u32,
    /// The number of bytes.
    pub len: u32,
}

/// A request to any node. All are safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ShardRequest {
    /// Stores the payload durably. Only nodes may send it.
    Put { id: ShardId, hash: ContentHash },
    /// Returns the range in the payload.
    Read { reader: Reader, range: ShardRange },
    /// Returns the state of each shard. With `verify`, the holder reads and hashes them.
    Probe { shards: Vec<ShardId>, verify: bool },
    /// Counts the node's shards.
    Counts,
    /// Returns the release counters of the node's replicas of these regions, without waking them.
    Releases { groups: Vec<GroupId> },
    /// Asks the shard's region, in a linearizable read, whether it still owns the shard.
    IsOwned { reader: Reader, id: ShardId },
    /// Asks whether this is the chunk's current layout, and too many of its shards are gone for good. Level 8.
    IsLost {
        reader: Reader,
        chunk: ChunkName,
        layout: Layout,
    },
    /// Counts the damaged shards that the node's latest scrub has read, even if they have been rebuilt since. Level 8.
    ScrubDamage,
}

impl ShardRequest {
    /// The reader and the shard, if a token may send this request.
    #[must_use]
    pub const fn token_access(&self) -> Option<(Reader, ShardId)> {
        match self {
            Self::Read { reader, range } => Some((*reader, range.id)),
            Self::IsOwned { reader, id } => Some((*reader, *id)),
            Self::IsLost {
                reader,
                chunk,
                layout,
            } => match layout.shards.as_slice().first() {
                Some(first) => {
                    let id = ShardId {
                        chunk: *chunk,
                        attempt: first.attempt,
                        index: 0,
                    };
                    Some((*reader, id))
                }
                None => None,
            },
            Self::Put { .. }
            | Self::Probe { .. }
            | Self::Counts
            | Self::Releases { .. }
            | Self::ScrubDamage => None,
        }
    }
}

/// The successful response to a [`ShardRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardReply {
    /// The shard is durable, or its range is in the payload.
    Done,
    /// The states, in request order.
    States(Vec<ChunkState>),
    /// The node's totals.
    Counts(ShardCounts),
    /// The counters of the regions that have a replica on the node.
    Releases(Vec<(GroupId, ReleaseCount)>),
    /// Whether the shard has an owner.
    Owned(bool),
    /// Whether the block can never be read whole again. Level 8.
    Lost(bool),
    /// The number of damaged shards. Level 8.
    ScrubDamage(u64),
}

/// The shards on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardCounts {
    /// All shards, including damaged ones and those that await collection.
    pub shards: u64,
    /// Their total length.
    pub bytes: u64,
    /// The shards known to be damaged.
    pub damaged: u64,
}

/// A value that rises whenever a region releases a shard or splits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReleaseCount {
    /// The region's epoch.
    pub epoch: Epoch,
    /// The region's release counter.
    pub releases: u64,
}

/// The cause of a failed [`ShardRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum ShardError {
    /// The node does not have the shard.
    #[error("the shard is missing")]
    Missing,
    /// A checksum or the hash does not match.
    #[error("the shard is damaged")]
    Damaged,
    /// The disk is down to its reserve.
    #[error("the node's disk is full")]
    Full,
    /// A retry may succeed.
    #[error("the node is unreachable, overloaded or not ready")]
    Unavailable,
    /// The sender may not make this request.
    #[error("access to the shard is denied")]
    Denied,
    /// The request is malformed.
    #[error("the request has a wrong length, range or hash")]
    Invalid,
}
