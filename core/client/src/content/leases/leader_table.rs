//! The known leaders of the regions where this mount holds leases, and the renewals in flight to them.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{Epoch, GroupId, NodeId};
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::request::{Leadership, LeaseSerial};
use polyfs_schema::time::Instant;

use super::dormancy::Dormancy;
use crate::port::MessageId;

/// What is known of one region's leadership.
#[derive(Clone, Copy, Debug)]
pub(in crate::content) struct LeaderState {
    /// The latest known term. Grants and recalls from earlier terms are ignored.
    pub(in crate::content) term: u64,
    pub(in crate::content) node: NodeId,
    /// When the last request that it served as leader was sent.
    pub(in crate::content) heard: Instant,
    pub(in crate::content) suspected: bool,
    /// When it was last asked for a lease or a view.
    pub(in crate::content) used: Instant,
    /// The epoch of that term.
    pub(in crate::content) epoch: Epoch,
    /// Places that the region holds in that epoch.
    pub(in crate::content) places: Places,
    /// Its range at first contact. Every region split from it waits for this mount too.
    pub(in crate::content) reach: Places,
}

impl LeaderState {
    /// A region whose term is not known yet.
    pub(in crate::content) const fn new(
        node: NodeId,
        heard: Instant,
        epoch: Epoch,
        places: Places,
    ) -> Self {
        Self {
            term: Leadership::before(epoch),
            node,
            heard,
            suspected: false,
            used: heard,
            epoch,
            places,
            reach: places,
        }
    }

    /// Records a split. The region is only certain to keep its first place.
    pub(super) const fn outlive(&mut self) {
        self.epoch = Epoch(self.epoch.0.saturating_add(1));
        self.term = Leadership::before(self.epoch);
        self.places.end = self.places.start + 1;
    }
}

/// A lease frame in flight.
#[derive(Debug)]
pub(in crate::content) struct Frame {
    pub(in crate::content) node: NodeId,
    pub(in crate::content) sent: Instant,
    /// The regions that it renews.
    pub(in crate::content) regions: SortedSet<GroupId>,
    /// The leases that it reasserts, by leader.
    pub(super) asserted: SortedMap<Leadership, SortedMap<Ino, LeaseSerial>>,
}

/// The leaders of all regions that this mount has leased from.
#[derive(Debug, Default)]
pub(in crate::content) struct Leaders {
    pub(in crate::content) led: SortedMap<GroupId, LeaderState>,
    pub(super) frames: SortedMap<MessageId, Frame>,
    pub(super) frames_at: Option<Instant>,
    /// The nodes that have announced a leader change since the last frames.
    pub(super) announced: SortedSet<NodeId>,
    /// The rounds of frames since one went to all replicas.
    pub(super) round: u32,
    pub(in crate::content) dormancy: Dormancy,
    /// The regions that were told this session's volume unasked.
    pub(super) informed: SortedSet<GroupId>,
    /// A new leader waits for a reassertion, which waits for resends.
    pub(super) withholds_reassertion: bool,
}

impl Leaders {
    /// Whether a later leadership of a place is known.
    pub(super) fn is_deposed_at(&self, place: Place, term: u64) -> bool {
        let mut known = self.led.values();
        known.any(|led| term < led.term && led.places.contains(place))
    }

    /// Whether a leadership of these places under this epoch is known to be over.
    pub(super) fn is_over(&self, by: Leadership, epoch: Epoch, places: Places) -> bool {
        let succeeds =
            |led: &LeaderState| epoch < led.epoch && led.places.overlap(places).is_some();
        match self.led.get(&by.group) {
            Some(led) => by.term < led.term,
            None => self.led.values().any(succeeds),
        }
    }
}
