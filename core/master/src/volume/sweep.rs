//! The sequence of region operations that creates or purges volumes.
//!
//! A sweep advances by place rather than by region, so a split cannot hide records from it. A new master starts over.

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::MetaReply;
use polyfs_schema::volume::{RootSpec, VolumeAction, VolumeOp};

/// Passes over a range of places; each finishes everywhere before the next begins.
#[derive(Clone, Debug)]
pub struct Sweep {
    places: Places,
    at: Place,
    passes: VecDeque<VolumeAction>,
}

impl Sweep {
    /// Creates a root, with a fragment in every region that holds a part of its bucket.
    #[must_use]
    pub fn create(volume: VolumeId, root: RootSpec) -> Self {
        Self::new(
            volume.root().bucket().places(),
            [VolumeAction::CreateRoot(volume, root)].into(),
        )
    }

    /// Purges volumes whose sessions have ended in every region. Their last transactions must finish first, because
    /// those would recreate records. Names go before inodes, so that no entry dangles in between.
    #[must_use]
    pub fn purge(volumes: &BTreeSet<VolumeId>) -> Self {
        let passes = [
            VolumeAction::Drain,
            VolumeAction::PurgeNames(volumes.clone(), Vec::new()),
            VolumeAction::PurgeInodes(volumes.clone(), Vec::new()),
        ];
        Self::new(Places::ALL, passes.into())
    }

    /// Makes all regions refuse further imports. It precedes a clone's first mount, or its purge.
    #[must_use]
    pub fn close_imports(closed: polyfs_schema::clone::ImportSeal) -> Self {
        Self::new(Places::ALL, [VolumeAction::Seal(closed)].into())
    }

    const fn new(places: Places, passes: VecDeque<VolumeAction>) -> Self {
        Self {
            places,
            at: Place(places.start),
            passes,
        }
    }

    /// The operation to send until it succeeds; `None` at the end.
    #[must_use]
    pub fn operation(&self) -> Option<VolumeOp> {
        Some(VolumeOp {
            place: self.at,
            action: self.passes.front()?.clone(),
        })
    }

    /// The operation succeeded in a region that held `held`.
    pub fn advance(&mut self, reply: &MetaReply, held: Places) {
        if let (
            MetaReply::Bytes(next),
            Some(VolumeAction::PurgeNames(_, from) | VolumeAction::PurgeInodes(_, from)),
        ) = (reply, self.passes.front_mut())
        {
            *from = next.to_vec();
        } else if held.end < self.places.end {
            self.at = Place(held.end);
        } else {
            self.at = Place(self.places.start);
            self.passes.pop_front();
        }
    }
}
