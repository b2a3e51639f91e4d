//! The log positions from which any replica may serve a file's reads under its current lease (P8).

use polyfs_collections::SortedMap;
use polyfs_schema::codec;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Places;
use polyfs_schema::request::LogPosition;

use crate::routing::Route;

/// For each data region, a position that follows all acknowledged writes to the file, and the region's range at it.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadPositions(SortedMap<GroupId, (LogPosition, Places)>);

impl ReadPositions {
    pub(super) fn get(&self, group: GroupId) -> Option<LogPosition> {
        self.0.get(&group).map(|(position, _)| *position)
    }

    /// A leader confirmed a read during which the file was not written.
    pub(super) fn confirm(&mut self, position: LogPosition, places: Places) {
        if self.get(position.group) < Some(position) {
            self.0.insert(position.group, (position, places));
        }
    }

    /// A write has ended; without a route its outcome is unknown. Drops the positions that its response cannot raise.
    pub(super) fn raise(&mut self, route: Option<&Route>) {
        self.0.retain(|_, (position, places)| {
            let Some(route) = route else { return false };
            match codec::decode::<LogPosition>("log position", &route.payload) {
                Ok(written)
                    if (written.group, written.epoch) == (position.group, position.epoch) =>
                {
                    *position = written.max(*position);
                    true
                }
                Ok(_) | Err(_) => places.overlap(route.places).is_none(),
            }
        });
    }
}
