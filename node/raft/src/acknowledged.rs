//! Detects a follower that has lost entries that it acknowledged (P10).
//!
//! A replica's log and state can go back without a trace, if a disk ignored a sync or a directory was restored. Only
//! the leader can tell. With each append it sends how far this follower has acknowledged this leadership. A follower
//! that lacks an entry at or below that point has lost data, and must rejoin under a new ID (P1). Only the latest
//! leadership is tracked: election quorums protect the entries of earlier ones.

use polyfs_collections::SortedMap;
use polyfs_schema::ids::ReplicaId;

use super::types::{LogId, Vote};

/// How far each follower has acknowledged, and to which leadership.
#[derive(Debug, Default)]
pub(super) struct Acknowledged(SortedMap<ReplicaId, (Vote, LogId)>);

impl Acknowledged {
    /// Records that a follower's log durably matches that of the leadership `vote` up to `matching`.
    pub(super) fn note(&mut self, by: ReplicaId, vote: Vote, matching: LogId) {
        let known = self.0.entry(by).or_insert((vote, matching));
        if known.0 == vote {
            known.1 = known.1.max(matching);
        } else if known.0.leader_id.term < vote.leader_id.term {
            *known = (vote, matching);
        }
    }

    /// How far a follower has acknowledged to the leadership `vote`.
    pub(super) fn by(&self, by: ReplicaId, vote: Vote) -> Option<LogId> {
        let (to, matching) = *self.0.get(&by)?;
        (to == vote).then_some(matching)
    }
}

/// Whether a follower that lacks `missing` has lost an entry that it acknowledged to its current leader. A leader never
/// overwrites its own log.
pub(super) fn has_lost_acknowledged(missing: LogId, acknowledged: Option<LogId>) -> bool {
    acknowledged.is_some_and(|acknowledged| missing <= acknowledged)
}

#[cfg(test)]
mod tests {
    use super::super::types::log_id;
    use super::*;

    #[test]
    fn acknowledgements_are_tracked_per_leadership() {
        let (one, other) = (ReplicaId(1), ReplicaId(2));
        let (old, new) = (Vote::new_committed(3, 9), Vote::new_committed(4, 9));
        let mut acknowledged = Acknowledged::default();
        assert_eq!(acknowledged.by(one, old), None);
        acknowledged.note(one, old, log_id(3, 8));
        acknowledged.note(one, old, log_id(3, 6));
        assert_eq!(acknowledged.by(one, old), Some(log_id(3, 8)));
        assert_eq!(acknowledged.by(other, old), None);
        assert_eq!(acknowledged.by(one, new), None);
        acknowledged.note(one, new, log_id(3, 7));
        assert_eq!(acknowledged.by(one, new), Some(log_id(3, 7)));
        acknowledged.note(one, old, log_id(3, 9));
        assert_eq!(acknowledged.by(one, old), None);
        assert_eq!(acknowledged.by(one, new), Some(log_id(3, 7)), "a late word");
    }

    #[test]
    fn only_an_acknowledged_entry_counts_as_lost() {
        assert!(!has_lost_acknowledged(log_id(3, 8), None));
        assert!(!has_lost_acknowledged(log_id(3, 9), Some(log_id(3, 8))));
        assert!(has_lost_acknowledged(log_id(3, 8), Some(log_id(3, 8))));
        assert!(has_lost_acknowledged(log_id(2, 7), Some(log_id(3, 8))));
    }
}
