//! Decides when a holder must ask a region which of its shards are garbage.

use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::{Place, Places};
use polyfs_schema::shard::ReleaseCount;

/// The regions whose shards on this node all had owners at some release count. Counts only trigger checks, so a stale one
/// can delay a deletion but never cause one.
#[derive(Debug, Default)]
pub struct CheckedRegions(SortedMap<GroupId, (Places, ReleaseCount)>);

impl CheckedRegions {
    /// Whether the region may have released a shard since its last check.
    #[must_use]
    pub fn is_due(&self, group: GroupId, count: ReleaseCount) -> bool {
        self.0
            .get(&group)
            .is_none_or(|(_, checked)| *checked < count)
    }

    /// Records a complete check. `count` must have been read before it began.
    pub fn checked(&mut self, group: GroupId, places: Places, count: ReleaseCount) {
        self.0.insert(group, (places, count));
    }

    /// Records a new shard. Its attempt may have been cancelled before it arrived, so its region is due.
    pub fn stored(&mut self, place: Place) {
        self.0.retain(|_, (places, _)| !places.contains(place));
    }
}
