//! The leaderships of a group, and the rules that tell whether two replicas have diverged.
//!
//! Raft identifies an entry by term and index, and assumes that a leader has every committed entry. A voter that was restored from a
//! snapshot breaks both: it can elect a second leader for a term, or one that lacks committed entries. So each leader records a
//! random nonce and the entry that its term follows. These records outlive the log. This module does no I/O.

use std::collections::BTreeMap;

use polyfs_schema::planted;
use serde::{Deserialize, Serialize};

use crate::replica::{LogId, log_id};

/// Terms remembered for each group.
const TERMS_MAX: usize = 64;

/// How a term began. Only its leader creates this record, so all copies are equal unless the term had two leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermStart {
    /// A random number, which differs between two leaders of one term.
    pub nonce: u64,
    /// The leader's last entry of an earlier term; `None` if unknown.
    pub follows: Option<LogId>,
}

/// The latest terms that had a leader. Any may be missing, which can hide a divergence but never suggests one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(BTreeMap<u64, TermStart>);

/// What the sender of an [`Announcement`] is about to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It sends appends.
    Leader {
        /// Its term.
        term: u64,
    },
    /// It requests votes.
    Candidate {
        /// Its last log entry.
        last: Option<LogId>,
    },
}

/// What a leader or candidate sends on a connection before its first Raft message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// What the sender is about to do.
    pub role: Role,
    /// The last entry that the sender knows to be committed.
    pub committed: Option<LogId>,
    /// The sender's history.
    pub history: History,
}

/// The receiver's own Raft state.
#[derive(Clone, Copy, Debug)]
pub struct Local {
    /// Its current term.
    pub term: u64,
    /// The last entry that it knows to be committed.
    pub committed: Option<LogId>,
    /// Its last log entry.
    pub last: Option<LogId>,
}

/// Why a peer's Raft messages are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    /// The two histories have different records of this term.
    #[error("term {0} has had two leaders")]
    TermReused(u64),
    /// The committed entries differ at or before this index.
    #[error("the replicas have different entries at or before index {0}")]
    EntriesDiffer(u64),
    /// Applies to this role only: the peer may catch up later.
    #[error("the peer lacks entry {1}, which is committed here")]
    LacksCommitted(Role, u64),
}

impl Conflict {
    /// Whether the conflict also holds for a peer in `role`.
    pub fn applies_to(self, role: Role) -> bool {
        !matches!(self, Self::LacksCommitted(only, _) if only != role)
    }
}

/// The term of an entry.
pub fn term_of(id: LogId) -> u64 {
    id.committed_leader_id().term
}

/// Whether two ids alone prove that no log holds both entries.
pub fn are_incompatible(one: LogId, other: LogId) -> bool {
    History::default().excludes(one.max(other), one.min(other))
}

impl History {
    /// Whether the start of `term` is recorded.
    pub fn has(&self, term: u64) -> bool {
        self.0.contains_key(&term)
    }

    /// Records the start of `term`, and drops the oldest record if there are too many.
    pub fn insert(&mut self, term: u64, start: TermStart) {
        self.0.insert(term, start);
        if self.0.len() > TERMS_MAX {
            self.0.pop_first();
        }
    }

    /// Copies a leader's records; returns whether anything changed.
    pub fn adopt(&mut self, leaders: &Self) -> bool {
        let before = self.clone();
        for (term, start) in &leaders.0 {
            self.insert(*term, *start);
        }
        *self != before
    }

    /// Whether a log that ends at `tip` certainly does not hold `entry`.
    fn excludes(&self, mut tip: LogId, entry: LogId) -> bool {
        while term_of(tip) > term_of(entry) && tip.index() > entry.index() {
            match self.0.get(&term_of(tip)).and_then(|start| start.follows) {
                Some(earlier) if term_of(earlier) < term_of(tip) => tip = earlier,
                Some(_) | None => return false,
            }
        }
        term_of(tip) != term_of(entry) || tip.index() < entry.index()
    }

    /// Compares a peer with the replica that has this history.
    pub fn conflict(&self, local: Local, peer: &Announcement) -> Option<Conflict> {
        if planted!("histories_not_compared") {
            return None;
        }
        // A deposed leader, or a candidate that is behind, may lack committed entries: Raft refuses those.
        let (tip, raft_accepts) = match peer.role {
            Role::Leader { term } => (log_id(term, u64::MAX), term >= local.term),
            Role::Candidate { last } => (last?, last > local.last),
        };
        for (term, ours) in self.0.range(..=term_of(tip.min(local.last?))) {
            if peer.history.0.get(term).is_some_and(|it| it != ours) {
                return Some(Conflict::TermReused(*term));
            }
        }
        let ours = local.committed?;
        let is_forked = |theirs: &LogId| match *theirs > ours {
            true => peer.history.excludes(*theirs, ours),
            false => self.excludes(ours, *theirs),
        };
        if let Some(theirs) = peer.committed.filter(is_forked) {
            return Some(Conflict::EntriesDiffer(theirs.index().min(ours.index())));
        }
        (raft_accepts && peer.history.excludes(tip, ours))
            .then_some(Conflict::LacksCommitted(peer.role, ours.index()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each term with its nonce, and the term and index that it follows.
    fn history(terms: &[(u64, u64, (u64, u64))]) -> History {
        let mut history = History::default();
        for &(term, nonce, (before, index)) in terms {
            let follows = Some(log_id(before, index));
            history.insert(term, TermStart { nonce, follows });
        }
        history
    }

    /// Compares with a replica whose term 3 follows index 10 and is committed up to index 20.
    fn compare(role: Role, (term, index): (u64, u64), theirs: History) -> Option<Conflict> {
        let local = Local {
            term: 3,
            committed: Some(log_id(3, 20)),
            last: Some(log_id(3, 25)),
        };
        let peer = Announcement {
            role,
            committed: Some(log_id(term, index)),
            history: theirs,
        };
        history(&[(3, 33, (1, 10))]).conflict(local, &peer)
    }

    const fn leader(term: u64) -> Role {
        Role::Leader { term }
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
        let last = Some(log_id(4, 30));
        for role in [leader(4), Role::Candidate { last }] {
            let found = compare(role, (1, 10), history(&[(4, 44, (3, 19))])).unwrap();
            assert!(found.applies_to(role) && !found.applies_to(leader(5)));
        }
    }
}
