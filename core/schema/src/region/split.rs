//! Region splits, as recorded in the logs of the master and the region.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::place::{Place, Places};

/// The quantity that the split divides evenly.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Measure {
    /// Bytes.
    Size,
    /// Requests.
    Load,
}

/// A parent replica and the child replica that it creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seat {
    /// The parent replica.
    pub old: ReplicaId,
    /// The child replica.
    pub new: ReplicaId,
    /// The node that hosts both.
    pub node: NodeId,
}

/// The IDs of a child region, allocated by the master.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Birth {
    /// Its group.
    pub group: GroupId,
    /// One for each member of the parent.
    pub seats: Vec<Seat>,
}

/// The log entry that splits a region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The epoch before the split. Parent and children continue with the next.
    pub epoch: Epoch,
    /// The first place of each child, ascending. The parent keeps the places before the first child.
    pub cuts: Vec<(Place, Birth)>,
}

impl Split {
    /// The epoch of the parent and the children after the split.
    #[must_use]
    pub const fn next_epoch(&self) -> Epoch {
        Epoch(self.epoch.0.saturating_add(1))
    }

    /// The part of `places` that the parent keeps, and each child's range. `None` unless there are boundaries, in
    /// ascending order and within `places`.
    #[must_use]
    pub fn pieces(&self, places: Places) -> Option<(Places, Vec<(Places, &Birth)>)> {
        let mut end = places.end;
        let mut born = Vec::with_capacity(self.cuts.len());
        for (Place(start), birth) in self.cuts.iter().rev() {
            if *start <= places.start || *start >= end {
                return None;
            }
            born.push((Places { start: *start, end }, birth));
            end = *start;
        }
        born.reverse();
        (!born.is_empty()).then_some((Places { end, ..places }, born))
    }
}
