//! Catch-up by difference: the messages, and the receiver's record of its progress. Level 9.
//!
//! See `docs/design/replication.md#catch-up`.

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::Descriptor;
use crate::ids::{GroupId, Lineage, ReplicaId};
use crate::limits::PAGE_BYTES;
use crate::node::Share;
use crate::old_pages::PageMask;
use crate::place::Places;
use crate::time::Timestamp;

/// The first 128 bits of a BLAKE3 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint(u128);

impl Fingerprint {
    /// Differs from the fingerprint of any content.
    pub const UNKNOWN: Self = Self(0);

    /// The fingerprint of some bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut prefix = [0; 16];
        prefix.copy_from_slice(&blake3::hash(bytes).as_bytes()[..16]);
        Self(u128::from_le_bytes(prefix))
    }
}

/// The two tables of a replica's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Table {
    /// Keys and values.
    Records,
    /// The pages of chunks.
    Chunks,
}

/// The first keys of a range, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyListing {
    /// Each key, with the fingerprint of its value or page map.
    pub items: Vec<(Bytes, Fingerprint)>,
    /// Where the unlisted rest of the range begins, if there is one.
    pub rest: Option<Bytes>,
}

impl KeyListing {
    /// The fingerprint of all its items.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&crate::codec::encode(&self.items))
    }
}

/// The number and the fingerprint of each stored page of a chunk, in order.
pub type PageHashes = Vec<(u16, Fingerprint)>;

/// The new content of a chunk. Pages that are neither kept nor sent are holes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkPatch {
    /// The chunk's key.
    pub key: Bytes,
    /// The stamp of the leader's page map.
    pub stamp: u64,
    /// The pages that the receiver already has.
    pub kept: PageMask,
    /// The pages in the payload.
    pub sent: PageMask,
}

/// A part of the difference. Staging it twice has the same effect as once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatePatch {
    /// Deletes keys.
    Delete(Table, Vec<Bytes>),
    /// Sets keys to values.
    Records(Vec<(Bytes, Bytes)>),
    /// Creates or changes chunks.
    Chunks(Vec<ChunkPatch>),
}

impl StatePatch {
    /// The size in bytes, including the payload.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let chunk = |it: &ChunkPatch| it.key.len() + it.sent.count() as usize * PAGE_BYTES;
        match self {
            Self::Delete(_, keys) => keys.iter().map(Bytes::len).sum(),
            Self::Records(all) => all.iter().map(|(key, value)| key.len() + value.len()).sum(),
            Self::Chunks(all) => all.iter().map(chunk).sum(),
        }
    }
}

/// A leader's request within a pass. It concerns the receiver's state with all staged patches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatchUpRequest {
    /// Compares a range of keys.
    Compare {
        /// The table.
        table: Table,
        /// The first key.
        from: Bytes,
        /// The key after the last; `None` for the end of the table.
        to: Option<Bytes>,
        /// The fingerprint of the leader's listing.
        expected: Fingerprint,
    },
    /// Hashes the pages of these chunks.
    HashPages(Vec<Bytes>),
    /// Stages a patch.
    Stage(StatePatch),
}

/// The receiver's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatchUpResponse {
    /// The pass has begun.
    Begun {
        /// The receiver has nothing to compare.
        is_empty: bool,
    },
    /// The receiver's keys; `None` if the range is equal.
    Compared(Option<KeyListing>),
    /// The readable pages of each chunk, in request order.
    Hashed(Vec<PageHashes>),
    /// The patch is staged.
    Staged,
    /// The pass cannot begin or continue. The leader must begin another.
    Aborted,
}

/// A difference that a replica is receiving or merging.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedDifference {
    /// The replica's group.
    pub group: GroupId,
    /// The replica.
    pub replica: ReplicaId,
    /// Its applied index. The difference is void once it applies another entry.
    pub applied: Option<u64>,
    /// The region's range at the leader.
    pub places: Places,
    /// The state that the difference applies to; `None` for an empty one.
    pub base: Option<(Lineage, Option<Share>)>,
    /// The base has reached level 9, so its chunks without a stamp have not changed since that level began.
    pub is_stamped: bool,
    /// Holds the new records and pages.
    pub changes: Lineage,
    /// Holds, for each deleted key and changed chunk, the pages of the base that remain.
    pub masks: Lineage,
    /// The replica's record already describes the new state. Nothing may read the base until the merge is complete.
    pub is_merging: bool,
}

/// The old state of a range that a replica gave up in a split, kept until a replica on the same node replaces it. Level 10.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remnant {
    /// The group whose state it was.
    pub group: GroupId,
    /// Its range, with the epoch of that state.
    pub region: Descriptor,
    /// The term and index of the last entry in that state.
    pub applied: (u64, u64),
    /// Holds the records and chunks of its places.
    pub lineage: Lineage,
    /// Holds its records without a place, such as its descriptor.
    pub own: Lineage,
    /// When the state was last known to have every committed entry, by the wall clock.
    pub horizon: Option<Timestamp>,
}

impl Remnant {
    /// A remnant of unknown age.
    #[must_use]
    pub const fn new(
        group: GroupId,
        region: Descriptor,
        applied: (u64, u64),
        lineage: Lineage,
        own: Lineage,
    ) -> Self {
        Self {
            group,
            region,
            applied,
            lineage,
            own,
            horizon: None,
        }
    }

    /// The ID under which stale mounts read it. The master issues none that is so high.
    #[must_use]
    pub const fn alias(&self) -> GroupId {
        GroupId(self.own.0 | (1 << 63))
    }
}
