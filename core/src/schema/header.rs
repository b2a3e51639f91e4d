//! The header of a request to a region.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::ids::{Epoch, GroupId, Renewal, SessionId};
use super::place::Ino;
use super::time::Timestamp;

/// The two key spaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Space {
    /// Directories, entries, inodes.
    Meta,
    /// Chunks of files.
    Data,
}

/// What every request to a region says first. Checked at receipt to save work, and again when applied (P5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The region it is meant for.
    pub group: GroupId,
    /// The epoch under which the sender believes that region holds the request's keys.
    pub epoch: Epoch,
    /// Who asks.
    pub session: SessionId,
    /// The session's renewal number when the request was made.
    pub renewal: Renewal,
    /// Of an operation: what makes it happen once. Queries have none.
    pub slot: Option<SlotUse>,
    /// The highest file time this mount has seen, so that times never run backwards along one program's actions (P9).
    pub seen: Timestamp,
    /// What the sender makes of its own views.
    pub aside: Aside,
}

/// What a sender says of the views that it holds (P8): a change is shown to nobody before everybody who was shown what it
/// changes has forgotten that, but for the sender itself where it says so.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Aside {
    /// Raised whenever the sender has given up a change whose outcome it does not know: it has forgotten all views by
    /// then, and what it is shown later must be recalled if that change comes after all. 0: it caches no views.
    pub generation: u64,
    /// Of a change: the inodes of whose views the sender uses none that the change concerns, from before it was sent
    /// until it is answered. They need not be recalled from it.
    pub inos: Vec<Ino>,
}

/// One use of one of a session's slots (P6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SlotUse {
    /// Below `limits::SLOTS_PER_SESSION`.
    pub slot: u8,
    /// Rises by at least one with each new operation in the slot; a repetition keeps it.
    pub sequence: u64,
}
