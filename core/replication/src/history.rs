//! The leaderships of a group, and the rules that tell whether two replicas have diverged.
//!
//! Raft identifies an entry by term and index, and assumes that a leader has every committed entry. A voter that was restored from a
//! snapshot breaks both: it can elect a second leader for a term, or one that lacks committed entries. So each leader records a
//! random nonce and the entry that its term follows. These records outlive the log.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use polyfs_schema::ids::ClusterId;
use polyfs_schema::stored::Stored;
use serde::{Deserialize, Serialize};

use crate::ids::LogId;

/// Terms remembered for each group.
const TERMS_MAX: usize = 64;

/// How a term began. Only its leader creates this record, so all copies are equal unless the term had two leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TermStart {
    pub(crate) nonce: u64,
    /// The leader's last entry of an earlier term; `None` if unknown.
    pub(crate) follows: Option<LogId>,
}

/// The latest terms that had a leader. Any may be missing, which can hide a divergence but never suggests one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(BTreeMap<u64, TermStart>);

/// What the sender of an [`Announcement`] is about to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Send entries or a snapshot.
    Leader {
        /// The term that it leads.
        term: u64,
    },
    /// Request a vote.
    Candidate {
        /// The last entry in its log.
        last: Option<LogId>,
    },
}

/// What a leader or candidate sends on a connection before its first Raft message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    pub(crate) role: Role,
    pub(crate) committed: Option<LogId>,
    pub(crate) history: History,
}

/// A group's history up to a committed entry. From two of them, a node outside the group can tell that it has forked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedHistory {
    /// Recovery begins new logs under a new ID.
    cluster: ClusterId,
    committed: LogId,
    history: History,
}

impl Stored for CommittedHistory {
    const NAME: &'static str = "committed history";
}

impl CommittedHistory {
    /// The history of a replica that has applied `committed`.
    #[must_use]
    pub const fn new(cluster: ClusterId, committed: LogId, history: History) -> Self {
        Self {
            cluster,
            committed,
            history,
        }
    }

    /// The last entry of each earlier term in the committed log, as far back as the records reach without a gap.
    #[must_use]
    pub fn term_ends(&self) -> Vec<LogId> {
        let before = |tip: &LogId| {
            let end = self.history.0.get(&tip.term)?.follows;
            end.filter(|it| it.term < tip.term)
        };
        core::iter::successors(before(&self.committed), before).collect()
    }

    /// Replaces this history, unless `received` is an earlier state of it. Returns whether the two have diverged.
    pub(crate) fn advance(&mut self, received: Self) -> bool {
        let is_comparable = self.cluster == received.cluster;
        let is_late = is_comparable && received.committed < self.committed;
        let has_forked = is_comparable
            && match is_late {
                true => self.excludes(&received),
                false => received.excludes(self),
            };
        if has_forked || !is_late {
            *self = received;
        }
        has_forked
    }

    fn excludes(&self, earlier: &Self) -> bool {
        let (ours, entry) = (&self.history, earlier.committed);
        ours.reused_term(&earlier.history, entry.term).is_some()
            || ours.excludes(self.committed, entry)
    }
}

/// The receiver's own Raft state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Local {
    pub(crate) term: u64,
    pub(crate) committed: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

/// Why a peer's Raft messages are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    /// The replicas know different leaders of this term.
    #[error("term {0} has had two leaders")]
    TermReused(u64),
    /// The replicas have committed different entries at or before this index.
    #[error("the replicas have different entries at or before index {0}")]
    EntriesDiffer(u64),
    /// The peer lacks the committed entry at this index. Applies to this role only: the peer may catch up later.
    #[error("the peer lacks entry {1}, which is committed here")]
    LacksCommitted(Role, u64),
}

impl Conflict {
    pub(crate) fn applies_to(self, role: Role) -> bool {
        !matches!(self, Self::LacksCommitted(only, _) if only != role)
    }
}

/// Whether two ids alone prove that no log holds both entries.
pub(crate) fn are_incompatible(one: LogId, other: LogId) -> bool {
    History::default().excludes(one.max(other), one.min(other))
}

impl History {
    pub(crate) fn has(&self, term: u64) -> bool {
        self.0.contains_key(&term)
    }

    pub(crate) fn insert(&mut self, term: u64, start: TermStart) {
        self.0.insert(term, start);
        if self.0.len() > TERMS_MAX {
            self.0.pop_first();
        }
    }

    /// Copies a leader's records; returns whether anything changed.
    pub(crate) fn adopt(&mut self, leaders: &Self) -> bool {
        let before = self.clone();
        for (term, start) in &leaders.0 {
            self.insert(*term, *start);
        }
        *self != before
    }

    /// Whether a log that ends at `tip` certainly does not hold `entry`.
    fn excludes(&self, mut tip: LogId, entry: LogId) -> bool {
        while tip.term > entry.term && tip.index > entry.index {
            match self.0.get(&tip.term).and_then(|start| start.follows) {
                Some(earlier) if earlier.term < tip.term => tip = earlier,
                Some(_) | None => return false,
            }
        }
        tip.term != entry.term || tip.index < entry.index
    }

    /// The first term up to `last` that began differently in `other`.
    fn reused_term(&self, other: &Self, last: u64) -> Option<u64> {
        self.0
            .range(..=last)
            .find(|(term, ours)| other.0.get(term).is_some_and(|it| it != *ours))
            .map(|(term, _)| *term)
    }

    /// Compares a peer with the replica that has this history.
    pub(crate) fn conflict(&self, local: Local, peer: &Announcement) -> Option<Conflict> {
        // A deposed leader, or a candidate that is behind, may lack committed entries: Raft refuses those.
        let (tip, raft_accepts) = match peer.role {
            Role::Leader { term } => (LogId::new(term, u64::MAX), term >= local.term),
            Role::Candidate { last } => (last?, last > local.last),
        };
        if let Some(term) = self.reused_term(&peer.history, tip.min(local.last?).term) {
            return Some(Conflict::TermReused(term));
        }
        let ours = local.committed?;
        let is_forked = |theirs: &LogId| match *theirs > ours {
            true => peer.history.excludes(*theirs, ours),
            false => self.excludes(ours, *theirs),
        };
        if let Some(theirs) = peer.committed.filter(is_forked) {
            return Some(Conflict::EntriesDiffer(theirs.index.min(ours.index)));
        }
        (raft_accepts && peer.history.excludes(tip, ours))
            .then_some(Conflict::LacksCommitted(peer.role, ours.index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each term with its nonce, and the term and index that it follows.
    fn history(terms: &[(u64, u64, (u64, u64))]) -> History {
        let mut history = History::default();
        for &(term, nonce, (before, index)) in terms {
            let follows = Some(LogId::new(before, index));
            history.insert(term, TermStart { nonce, follows });
        }
        history
    }

    /// Compares with a replica whose term 3 follows index 10 and is committed up to index 20.
    fn compare(role: Role, (term, index): (u64, u64), theirs: History) -> Option<Conflict> {
        let local = Local {
            term: 3,
            committed: Some(LogId::new(3, 20)),
            last: Some(LogId::new(3, 25)),
        };
        let peer = Announcement {
            role,
            committed: Some(LogId::new(term, index)),
            history: theirs,
        };
        history(&[(3, 33, (1, 10))]).conflict(local, &peer)
    }

    const fn leader(term: u64) -> Role {
        Role::Leader { term }
    }

    fn committed(term: u64, index: u64, terms: &[(u64, u64, (u64, u64))]) -> CommittedHistory {
        CommittedHistory::new(ClusterId(1), LogId::new(term, index), history(terms))
    }

    #[test]
    fn an_observer_finds_forks_in_either_order_and_ignores_late_messages() {
        let base = committed(3, 20, &[(3, 33, (2, 10))]);
        for (later, is_fork) in [
            (committed(3, 21, &[(3, 33, (2, 10))]), false),
            (committed(5, 30, &[(5, 55, (3, 20))]), false),
            (committed(99, 300, &[]), false),
            (committed(3, 21, &[(3, 34, (2, 10))]), true),
            (committed(5, 30, &[(5, 55, (3, 19))]), true),
            (committed(5, 15, &[]), true),
        ] {
            let mut observed = base.clone();
            assert_eq!(observed.advance(later.clone()), is_fork, "{later:?}");
            assert_eq!(observed, later);
            assert_eq!(observed.advance(base.clone()), is_fork, "{later:?}");
            assert_eq!(&observed, if is_fork { &base } else { &later });
        }
    }

    #[test]
    fn term_ends_skip_terms_that_left_no_entry_and_stop_at_a_gap() {
        let terms = [
            (2, 0, (1, 5)),
            (5, 0, (3, 20)),
            (6, 0, (5, 40)),
            (7, 0, (5, 30)),
        ];
        let ends = [LogId::new(5, 30), LogId::new(3, 20)];
        assert_eq!(committed(7, 31, &terms).term_ends(), ends);
    }

    #[test]
    fn a_recovered_cluster_is_no_fork() {
        let mut observed = committed(3, 20, &[(3, 33, (2, 10))]);
        let mut recovered = committed(3, 5, &[(3, 34, (2, 1))]);
        recovered.cluster = ClusterId(2);
        assert!(!observed.advance(recovered.clone()));
        assert_eq!(observed, recovered);
    }

    #[test]
    fn a_committed_history_keeps_its_format() {
        let (value, bytes) = (
            committed(3, 20, &[(3, 33, (2, 10))]),
            [1, 1, 3, 20, 1, 3, 33, 1, 2, 10],
        );
        assert_eq!(value.to_stored(), bytes);
        assert_eq!(CommittedHistory::from_stored(&bytes), Ok(value));
    }

    #[test]
    fn ordinary_failovers_are_no_conflict() {
        let drops_uncommitted = history(&[(3, 33, (1, 10)), (4, 44, (3, 20))]);
        assert_eq!(compare(leader(4), (4, 99), drops_uncommitted), None);
        let deposed = history(&[(2, 22, (1, 12))]);
        assert_eq!(compare(leader(2), (1, 9), deposed), None);
        let with_gap = history(&[(9, 99, (7, 50))]);
        assert_eq!(compare(leader(9), (9, 60), with_gap), None);
        let circular = history(&[(9, 99, (9, 50))]);
        assert_eq!(compare(leader(9), (9, 60), circular), None);
    }

    #[test]
    fn a_fork_is_found_whichever_side_is_ahead() {
        for (term, index) in [(2, 11), (2, 20), (2, 900), (5, 11), (5, 20), (5, 900)] {
            let found = compare(leader(term), (term, index), history(&[(term, 7, (1, 10))]));
            assert_eq!(found, Some(Conflict::EntriesDiffer(index.min(20))));
        }
        let found = compare(leader(3), (3, 20), history(&[(3, 7, (1, 10))]));
        assert_eq!(found, Some(Conflict::TermReused(3)));
    }

    #[test]
    fn a_peer_that_would_overwrite_committed_entries_is_refused_in_that_role() {
        let last = Some(LogId::new(4, 30));
        for role in [leader(4), Role::Candidate { last }] {
            let found = compare(role, (1, 10), history(&[(4, 44, (3, 19))])).unwrap();
            assert!(found.applies_to(role) && !found.applies_to(leader(5)));
        }
    }
}
