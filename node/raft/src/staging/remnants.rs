//! The ranges that replicas gave up when they caught up past a split.
//!
//! They are kept for a while, in memory only, as the bases of the children that the master then creates here.

use std::time::Duration;

use polyfs_schema::ids::Lineage;
use polyfs_schema::place::Places;
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;

use crate::holding::{Holding, Share};

/// The master creates a missed child within seconds, unless it has moved to another node.
const KEPT: Duration = Duration::from_secs(60);

/// A range of a lineage that no replica holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Remnant {
    pub(crate) space: Space,
    pub(crate) lineage: Lineage,
    pub(crate) places: Places,
    /// Its region had reached level 9.
    pub(crate) is_stamped: bool,
    pub(crate) since: Instant,
}

impl Remnant {
    /// Its keys in `places`, with `own` for records without a place.
    pub(crate) const fn holding(&self, places: Places, own: Lineage) -> Holding {
        Holding {
            lineage: self.lineage,
            share: Some(Share { places, own }),
        }
    }
}

/// The remnants of a node.
#[derive(Debug, Default)]
pub(crate) struct Remnants(Vec<Remnant>);

impl Remnants {
    /// Keeps the parts of `all` outside `taken`, which lies within it.
    pub(crate) fn keep(&mut self, all: Remnant, taken: Places) {
        for (start, end) in [(all.places.start, taken.start), (taken.end, all.places.end)] {
            if start < end {
                let places = Places { start, end };
                self.0.push(Remnant { places, ..all });
            }
        }
    }

    /// Takes a range out of the remnant that covers it, and returns that remnant.
    pub(crate) fn claim(&mut self, space: Space, places: Places) -> Option<Remnant> {
        let covers = |it: &Remnant| it.space == space && it.places.overlap(places) == Some(places);
        let position = self.0.iter().position(covers)?;
        let found = self.0.remove(position);
        self.keep(found, places);
        Some(found)
    }

    /// The keys that no sweep may delete.
    pub(crate) fn holdings(&self) -> Vec<Holding> {
        self.0
            .iter()
            .map(|it| it.holding(it.places, it.lineage))
            .collect()
    }

    /// Removes the old ones, and returns their lineages.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Lineage> {
        let old = self.0.extract_if(.., |it| now.since(it.since) >= KEPT);
        old.map(|it| it.lineage).collect()
    }
}
