//! Region splits, as recorded in the logs of the master and the region.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::ids::{Epoch, GroupId, NodeId, ReplicaId};
use super::place::Place;

/// What a split is to divide evenly.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Measure {
    /// Bytes.
    Size,
    /// Requests.
    Load,
}

/// A replica of the region that is cut, and the one of a new region that it gives birth to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seat {
    /// In the region that is cut.
    pub old: ReplicaId,
    /// In the new one.
    pub new: ReplicaId,
    /// Where both are.
    pub node: NodeId,
}

/// The ids of a new region, drawn by the master.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Birth {
    /// Its group.
    pub group: GroupId,
    /// One for each member of the region that is cut.
    pub seats: Vec<Seat>,
}

/// The entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The epoch that it ends; all pieces have the next one.
    pub epoch: Epoch,
    /// The first place of each new region, rising. What is before the first stays with the region that is cut.
    pub cuts: Vec<(Place, Birth)>,
}
