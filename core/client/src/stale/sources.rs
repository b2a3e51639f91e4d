//! Selects the freshest replicas of each place. Their ranges may overlap, because some have missed a split.

use alloc::vec::Vec;
use core::cmp::Reverse;

use polyfs_collections::CompactSort as _;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, VolumeId};
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::Space;
use polyfs_schema::stale::SurveyedReplica;
use polyfs_schema::time::Timestamp;

/// The replicas of the nodes that responded to a survey, freshest first.
#[derive(Debug, Default)]
pub struct Sources(Vec<(NodeId, SurveyedReplica)>);

/// Where to read a place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The region.
    pub group: GroupId,
    /// The epoch of its freshest replicas.
    pub epoch: Epoch,
    /// Their nodes.
    pub nodes: Vec<NodeId>,
    /// The range around the place for which no fresher replica exists.
    pub places: Places,
    horizon: Option<Timestamp>,
}

/// How old and how complete a volume's readable state is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Staleness {
    /// Changes after this time may be missing. `None` if some replica's age is unknown.
    pub horizon: Option<Timestamp>,
    /// Whether all metadata regions, and the data regions that the volume writes to, have a replica.
    pub is_complete: bool,
}

impl Sources {
    /// Ranks the replicas. Equally fresh ones keep their order.
    #[must_use]
    pub fn new(mut replicas: Vec<(NodeId, SurveyedReplica)>) -> Self {
        // Both halves of a split have a higher epoch than their parent had.
        replicas.compact_sort_by_key(|(_, it)| Reverse((it.region.epoch, it.applied, it.group)));
        Self(replicas)
    }

    /// The replicas of one node.
    #[must_use]
    pub fn on(&self, node: NodeId) -> Self {
        Self(self.0.iter().filter(|it| it.0 == node).cloned().collect())
    }

    /// The nodes with a replica of a group.
    #[must_use]
    pub fn holders(&self, group: GroupId) -> Vec<NodeId> {
        let replicas = self.0.iter().filter(|it| it.1.group == group);
        replicas.map(|it| it.0).collect()
    }

    fn of(&self, space: Space) -> impl Iterator<Item = &(NodeId, SurveyedReplica)> {
        self.0.iter().filter(move |it| it.1.region.space == space)
    }

    /// `None` if no replica holds the place.
    #[must_use]
    pub fn find(&self, space: Space, place: Place) -> Option<Source> {
        let (_, best) = self
            .of(space)
            .find(|it| it.1.region.places.contains(place))?;
        let mut source = Source {
            group: best.group,
            epoch: best.region.epoch,
            nodes: Vec::new(),
            places: best.region.places,
            horizon: None,
        };
        for (node, other) in self.of(space) {
            let Places { start, end } = other.region.places;
            if (other.group, other.applied) == (best.group, best.applied) {
                source.nodes.push(*node);
                source.horizon = source.horizon.max(other.horizon);
            } else if other.region.epoch > source.epoch && start > place.0 {
                source.places.end = source.places.end.min(start);
            } else if other.region.epoch > source.epoch && end <= place.0 {
                source.places.start = source.places.start.max(end);
            }
        }
        Some(source)
    }

    /// Whether every replica has the same state as in an earlier survey.
    #[must_use]
    pub fn is_same_as(&self, earlier: &Self) -> bool {
        let position = |it: &(NodeId, SurveyedReplica)| (it.1.group, it.1.applied);
        self.0
            .iter()
            .map(position)
            .eq(earlier.0.iter().map(position))
    }

    /// The age of the oldest replica that reads of the volume may use. Borrowed chunks never change, so they do not count.
    #[must_use]
    pub fn staleness(&self, volume: VolumeId) -> Staleness {
        let (mut horizons, mut is_complete) = (Vec::new(), true);
        let data = volume.pool().unwrap_or(Places::ALL);
        for (space, Places { mut start, end }) in [(Space::Meta, Places::ALL), (Space::Data, data)]
        {
            while start < end {
                if let Some(source) = self.find(space, Place(start)) {
                    horizons.push(source.horizon);
                    start = source.places.end;
                } else {
                    is_complete = false;
                    let starts = self.of(space).map(|it| it.1.region.places.start);
                    start = starts.filter(|it| *it > start).min().unwrap_or(end);
                }
            }
        }
        Staleness {
            horizon: horizons.into_iter().min().flatten(),
            is_complete,
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::command::Descriptor;

    use super::*;

    #[test]
    fn a_replica_that_missed_a_split_serves_only_what_no_child_holds() {
        let replica = |node, group, epoch, (start, end), seconds| {
            let places = Places { start, end };
            let replica = SurveyedReplica {
                group: GroupId(group),
                region: Descriptor {
                    space: Space::Meta,
                    places,
                    epoch: Epoch(epoch),
                },
                applied: (1, 9 - epoch),
                horizon: Some(Timestamp { seconds, nanos: 0 }),
            };
            (NodeId(node), replica)
        };
        let (parent, child) = (replica(1, 1, 1, (0, 90), 5), replica(2, 2, 2, (30, 60), 8));
        let sources = Sources::new([parent, child].into());
        let found = [0, 30, 89, 90].map(|place| {
            let source = sources.find(Space::Meta, Place(place))?;
            Some((source.nodes[0].0, source.places.start, source.places.end))
        });
        assert_eq!(
            found,
            [Some((1, 0, 30)), Some((2, 30, 60)), Some((1, 60, 90)), None]
        );
        let staleness = sources.staleness(VolumeId::DEFAULT);
        assert_eq!(staleness.horizon.map(|it| it.seconds), Some(5));
        assert!(!staleness.is_complete);
    }
}
