//! Whatever happens to one node of a cluster that is otherwise well, no call takes more than 3 s, also if the node or one
//! link only half fails.
//!
//! Owns which faults count as that. A mount in that node goes with it, unless only a link is cut. The calls of all others
//! are judged.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_model::availability::PAUSE_MAX;
use polyfs_schema::limits::{LEASE_TERM, SESSION_TERM};

use crate::cluster::faults::Scope;
use crate::cluster::programs::INSIDE;
use crate::cluster::{Cluster, Fault, atlas};

/// Every mount makes a call within this, however short a fault was.
const AFTER: Duration = Duration::from_millis(500);
/// The bound is for a local network: a call may need dozens of round trips.
const LATENCY_MAX: Duration = Duration::from_millis(5);

impl Fault {
    /// Whether it affects only one machine or link.
    pub(in crate::cluster) fn is_of_one_machine(self) -> bool {
        matches!(
            self.scope(),
            Scope::Node | Scope::Groups | Scope::Members | Scope::Waypoint
        )
    }
}

impl Cluster {
    /// Whether a fault that begins now, with none beside it, is bound so.
    pub(in crate::cluster) fn is_of_one_node(&self, fault: Fault, node: usize) -> bool {
        let has_left_nothing = self.shared.story.faults().iter().all(|earlier| {
            let is_long_over = |to| to + SESSION_TERM + LEASE_TERM < self.world.now();
            earlier.fault.is_of_one_machine() || earlier.to.is_some_and(is_long_over)
        });
        fault.is_of_one_machine()
            && has_left_nothing
            && self.plan.latency <= LATENCY_MAX
            && atlas::keep_majorities(&BTreeSet::from([node]), &self.shared)
    }

    /// Judges the calls that were under way from then until now.
    pub(in crate::cluster) async fn judge_gap(&self, from: Duration) {
        let during = from.saturating_sub(PAUSE_MAX)..self.world.now() + AFTER;
        self.world.sleep(PAUSE_MAX + AFTER).await;
        let (notes, history) = (&self.shared.notes, self.shared.notes.history());
        let mut calls = notes.times();
        // The calls of a mount that has died with its node never end.
        let is_inside_healthy = self
            .shared
            .story
            .faults()
            .iter()
            .all(|it| it.fault == Fault::PairCut);
        calls.retain(|call, _| {
            is_inside_healthy || notes.seat_of(history.events()[*call].client) != INSIDE
        });
        let calls = calls.into_values().filter(|(made, answered)| {
            during.contains(made) && answered.is_none_or(|at| at > from)
        });
        let took =
            calls.map(|(made, answered)| answered.unwrap_or(self.world.now()) - made.max(from));
        let gap = took.max().unwrap_or(Duration::MAX);
        self.note(format!("the longest call took {gap:.2?}"));
        self.shared
            .seen
            .mark("gap under the fault of one node judged");
        if gap > PAUSE_MAX {
            self.shared.laws.break_one(format!(
                "the fault of one node kept a call waiting: {gap:.2?}, after {from:.3?}"
            ));
        }
    }
}
