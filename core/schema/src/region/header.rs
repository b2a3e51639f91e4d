//! The header of a request to a region.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, GroupId, Renewal, SessionId};
use crate::place::Ino;
use crate::time::Timestamp;

/// The two key spaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Space {
    /// Directories, entries, inodes.
    Meta,
    /// Chunks of files.
    Data,
}

/// The fields common to all region requests. They are checked on receipt, and again at apply (P5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The target region.
    pub group: GroupId,
    /// The epoch under which the sender believes that region holds the request's keys.
    pub epoch: Epoch,
    /// The requesting session.
    pub session: SessionId,
    /// The session's renewal number when the request was made.
    pub renewal: Renewal,
    /// Deduplicates retries of an operation. Queries have no slot.
    pub slot: Option<SlotUse>,
    /// The highest file time this mount has seen, so that times never run backwards along one program's actions (P9).
    /// It stays within a minute of the mount's clock, so that the leader can check its own.
    pub seen: Timestamp,
    /// The state of the sender's view cache.
    pub aside: Aside,
}

impl Header {
    /// The header of a request that a node or a tool makes, without a session.
    #[must_use]
    pub fn of_cluster(group: GroupId, epoch: Epoch) -> Self {
        Self {
            group,
            epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        }
    }
}

/// The views that a client has suspended itself (P8). The leader must recall all other affected views before a change
/// becomes visible.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Aside {
    /// Incremented, and the cache cleared, whenever the client abandons a change with an unknown outcome. If that change is
    /// applied later, views of newer generations must be recalled. 0 means that the client caches no views.
    pub generation: u64,
    /// The inodes whose affected views the client does not use while this change is in flight. They need no recall.
    pub inos: Vec<Ino>,
}

impl Aside {
    /// Marks a query as passive: it gets the committed state, and causes no grant and no recall. A leader below level 11
    /// only omits the views.
    #[must_use]
    pub fn passive() -> Self {
        Self {
            generation: 0,
            inos: alloc::vec![Ino(0)],
        }
    }

    /// See [`Self::passive`].
    #[must_use]
    pub fn is_passive(&self) -> bool {
        self.generation == 0 && self.inos == [Ino(0)]
    }
}

/// One use of one of a session's slots (P6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SlotUse {
    /// Below `limits::SLOTS_PER_SESSION`.
    pub slot: u8,
    /// Increases with each new operation in the slot. A retry keeps its number.
    pub sequence: u64,
}

/// A region and a leader's term. A lease is valid only while the granting leadership renews it (P8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Leadership {
    /// The region.
    pub group: GroupId,
    /// The Raft term plus [`Leadership::before`] of the epoch, so that terms increase across splits.
    pub term: u64,
}

impl Leadership {
    /// A term above those of earlier epochs and below those of this epoch.
    #[must_use]
    pub const fn before(epoch: Epoch) -> u64 {
        epoch.0.saturating_sub(1).saturating_mul(1 << 40)
    }
}
