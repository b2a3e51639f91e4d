//! Detects long absences of nodes, and keeps the replicated record of them current.
//!
//! An absence is recorded when the node returns. Silence counts only from this master's election, so a failover is not one.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::NodeId;
use polyfs_schema::status::Vitals;
use polyfs_schema::time::Timestamp;

use crate::entry::Entry;
use crate::state::{MasterState, OFTEN_AWAY_ABSENCES};

/// Shorter silences are restarts or network glitches.
pub(super) const ABSENCE_MIN: Duration = Duration::from_secs(5 * 60);
/// An absence counts for this long after it ended.
pub(super) const ABSENCE_KEPT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Whether a silence between two heartbeats counts. One that ends with another release was an upgrade.
pub(super) fn is_absence(silence: Duration, before: Option<&Vitals>, after: &Vitals) -> bool {
    let is_upgrade =
        before.is_some_and(|it| it.version != after.version || it.levels != after.levels);
    silence >= ABSENCE_MIN && !is_upgrade
}

/// The ends of absences that the replicated state does not have yet.
#[derive(Clone)]
pub(super) struct PendingAbsences(SortedMap<NodeId, Timestamp>);

impl PendingAbsences {
    pub(super) const NONE: Self = Self(SortedMap::new());

    pub(super) fn record(&mut self, node: NodeId, end: Timestamp) {
        self.0.insert(node, end);
    }

    /// The entries that add the pending absences and drop the expired ones. A draining node's absence is planned.
    pub(super) fn entries(&mut self, now: Timestamp, state: &MasterState) -> Vec<Entry> {
        let stored = |node: &NodeId| state.absences.get(node).cloned().unwrap_or_default();
        self.0.retain(|node, end| {
            !end.is_far_after(now)
                && state.nodes.get(node).is_some_and(|it| !it.draining)
                && !stored(node).contains(end)
        });
        let nodes: SortedSet<NodeId> = self
            .0
            .keys()
            .chain(state.absences.keys())
            .copied()
            .collect();
        let entry = |node: NodeId| {
            let mut ends = stored(&node);
            ends.extend(self.0.get(&node).copied());
            ends.iter_mut().for_each(|end| *end = end.capped_at(now));
            ends.retain(|end| now < *end + ABSENCE_KEPT);
            let ends = ends.split_off(ends.len().saturating_sub(OFTEN_AWAY_ABSENCES));
            (ends != stored(&node)).then_some(Entry::SetAbsences { node, ends })
        };
        nodes.into_iter().filter_map(entry).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    #[test]
    fn an_absence_from_a_wrong_clock_counts_from_now() {
        let (node, now) = (NodeId(1), Timestamp::default());
        let (mut state, mut pending) = (crate::state::tests::bootstrapped(), PendingAbsences::NONE);
        state.absences.insert(node, vec![now + ABSENCE_KEPT * 52]);
        let ends = vec![now];
        assert_eq!(
            pending.entries(now, &state),
            [Entry::SetAbsences { node, ends }]
        );
    }
}
