//! Finds the readers of old data among a volume's snapshots.

use alloc::vec::Vec;
use core::ops::{Range, RangeInclusive};

use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::{Era, Holder, SnapshotInfo, SnapshotTable};

/// The eras of some snapshots, oldest first.
pub(super) struct Eras(pub(super) Vec<Era>);

impl Eras {
    pub(super) fn of(table: &SnapshotTable, is_wanted: &dyn Fn(&SnapshotInfo) -> bool) -> Self {
        let wanted = table.snapshots.values().filter(|it| is_wanted(it));
        Self(wanted.map(|it| it.id.era).collect())
    }

    /// The positions of those in a span.
    pub(super) fn within(&self, span: &RangeInclusive<Era>) -> Range<usize> {
        self.0.partition_point(|it| it < span.start())
            ..self.0.partition_point(|it| it <= span.end())
    }

    pub(super) fn any_in(&self, span: &RangeInclusive<Era>) -> bool {
        !self.within(span).is_empty()
    }
}

/// The clones that hold a snapshot.
pub(super) fn clones(snapshot: &SnapshotInfo) -> impl Iterator<Item = VolumeId> {
    snapshot.holders.iter().filter_map(|holder| match holder {
        Holder::Volume(id) => Some(*id),
        Holder::Session(_) => None,
    })
}

pub(super) fn is_cloned(snapshot: &SnapshotInfo) -> bool {
    clones(snapshot).next().is_some()
}
