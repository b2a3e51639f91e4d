//! Keeps replicas with conflicting [histories](crate::history) from exchanging Raft messages.
//!
//! Refusal is symmetric, so neither side can depose or overwrite the other. A replica is set aside only when the leader that
//! it refuses has a quorum without it.

use alloc::collections::BTreeSet;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::ReplicaId;

use crate::history::{Announcement, Conflict, History, Local, Role, TermStart, are_incompatible};
use crate::ids::{LogId, Vote};

/// A replica's vote and last committed entry, both of the same moment.
#[derive(Clone, Copy, Debug)]
pub struct RaftState {
    /// Its vote.
    pub vote: Vote,
    /// The last entry that it knows to be committed.
    pub committed: Option<LogId>,
}

/// A conflict that has just been found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Detected {
    /// Why the peer is refused.
    pub conflict: Conflict,
    /// Whether it is the first conflict with this peer.
    pub is_first: bool,
    /// Whether the replica must no longer be held back: it would wait for this peer's vote forever.
    pub ends_hold: bool,
}

/// The decision on a peer's announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The replicas have diverged.
    Conflict(Detected),
    /// The peer is a candidate, a deposed leader, or already refused.
    Ignored,
    /// The peer is a current leader, and the replica has adopted its history.
    Adopted {
        /// The leader's term.
        term: u64,
        /// Whether the history has changed and must be saved.
        must_save: bool,
        /// The entry to compare with the leader's. A leader that is restored together with its memory keeps its term and
        /// nonce, so only the entries differ.
        compare: Option<LogId>,
    },
}

/// The decision on a leader's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The message may reach Raft.
    Admitted,
    /// The leader was already refused.
    Refused(Conflict),
    /// The message itself reveals a conflict, and is refused.
    Detected(Detected),
}

/// What one replica knows of its own history and of conflicting peers.
#[derive(Debug, Default)]
pub struct ForkGuard {
    history: History,
    /// The connection and role of the last announcement to each peer.
    announced: SortedMap<ReplicaId, (u64, Role)>,
    conflicts: SortedMap<ReplicaId, Conflict>,
    /// Leaders that are being asked to confirm their quorum.
    confirming: SortedSet<ReplicaId>,
    is_verified: bool,
}

impl ForkGuard {
    /// The guard of a replica with a stored `history`.
    #[must_use]
    pub fn new(history: History) -> Self {
        Self {
            history,
            ..Self::default()
        }
    }

    /// The history to store.
    #[must_use]
    pub const fn history(&self) -> &History {
        &self.history
    }

    /// Whether the replica has won an election or agreed with a leader, since the start and since the last known rollback.
    #[must_use]
    pub const fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// A peer was rolled back, so the group may have forked since the replica was verified.
    pub const fn reset_verification(&mut self) {
        self.is_verified = false;
    }

    /// Whether the history has `term`. If not, its leader calls [`Self::begin_term`] before it sends entries.
    #[must_use]
    pub fn knows_term(&self, term: u64) -> bool {
        self.history.has(term)
    }

    /// Records a term that this replica leads, with a random `nonce` and the entry that its own entries follow.
    ///
    /// # Panics
    /// If the history has the term.
    pub fn begin_term(&mut self, term: u64, nonce: u64, follows: Option<LogId>) {
        assert!(!self.knows_term(term), "a term's start is recorded once");
        self.is_verified = true;
        self.history.insert(term, TermStart { nonce, follows });
    }

    /// Whether an announcement must precede the next message to a peer on the connection with this number.
    #[must_use]
    pub fn must_announce(&self, to: ReplicaId, connection: u64, role: Role) -> bool {
        // A candidate repeats it: the voter may have committed more since.
        !matches!(role, Role::Leader { .. }) || self.announced.get(&to) != Some(&(connection, role))
    }

    /// The announcement of a replica whose last applied entry is `committed`.
    #[must_use]
    pub fn announcement(&self, role: Role, committed: Option<LogId>) -> Announcement {
        Announcement {
            role,
            committed,
            history: self.history.clone(),
        }
    }

    /// Records that an announcement was sent.
    pub fn announced(&mut self, to: ReplicaId, connection: u64, role: Role) {
        self.announced.insert(to, (connection, role));
    }

    /// Compares a peer's announcement with this replica, whose log ends at `last`.
    pub fn compare(
        &mut self,
        own: RaftState,
        last: Option<LogId>,
        from: ReplicaId,
        peer: &Announcement,
    ) -> Comparison {
        let local = Local {
            term: own.vote.term,
            committed: own.committed,
            last: last.max(own.committed),
        };
        if let Some(conflict) = self.history.conflict(local, peer) {
            return Comparison::Conflict(self.record_conflict(from, conflict));
        }
        match peer.role {
            Role::Leader { term }
                if term >= local.term && self.conflict_with(from, peer.role).is_none() =>
            {
                Comparison::Adopted {
                    term,
                    must_save: self.history.adopt(&peer.history),
                    compare: local.last,
                }
            }
            Role::Leader { .. } | Role::Candidate { .. } => Comparison::Ignored,
        }
    }

    /// Refuses `peer` from now on, in the roles that the conflict applies to.
    pub fn record_conflict(&mut self, peer: ReplicaId, conflict: Conflict) -> Detected {
        Detected {
            conflict,
            is_first: self.conflicts.insert(peer, conflict).is_none(),
            ends_hold: !matches!(conflict, Conflict::LacksCommitted(Role::Leader { .. }, _)),
        }
    }

    fn conflict_with(&self, peer: ReplicaId, role: Role) -> Option<Conflict> {
        let conflict = self.conflicts.get(&peer).copied();
        conflict.filter(|conflict| conflict.applies_to(role))
    }

    /// Whether a vote request from a candidate whose log ends at `last` may reach Raft.
    #[must_use]
    pub fn admits_candidate(
        &self,
        own: RaftState,
        candidate: ReplicaId,
        last: Option<LogId>,
    ) -> bool {
        let would_overwrite =
            |(last, committed)| last > committed && are_incompatible(last, committed);
        self.conflict_with(candidate, Role::Candidate { last })
            .is_none()
            && !last.zip(own.committed).is_some_and(would_overwrite)
    }

    /// Decides on a leader's message. `ids` are the IDs in it, all from the leader's log. They reveal most forks even if the
    /// leader is too old to send its history.
    pub fn admit_leader(
        &mut self,
        own: RaftState,
        leader: Vote,
        ids: impl Iterator<Item = LogId>,
    ) -> Admission {
        let (peer, term) = (leader.candidate, leader.term);
        let admission = match self.conflict_with(peer, Role::Leader { term }) {
            Some(conflict) => Admission::Refused(conflict),
            None => match conflict_in_message(own, leader, ids) {
                Some(conflict) => Admission::Detected(self.record_conflict(peer, conflict)),
                None => Admission::Admitted,
            },
        };
        self.is_verified = admission == Admission::Admitted;
        admission
    }

    /// Returns whether to ask a refused leader to confirm its quorum: false until [`Self::end_confirmation`].
    pub fn begin_confirmation(&mut self, leader: ReplicaId) -> bool {
        self.confirming.insert(leader)
    }

    /// The leader has responded or timed out. Its next refused message repeats the attempt.
    pub fn end_confirmation(&mut self, leader: ReplicaId) {
        self.confirming.remove(&leader);
    }
}

fn conflict_in_message(
    own: RaftState,
    leader: Vote,
    mut ids: impl Iterator<Item = LogId>,
) -> Option<Conflict> {
    let term = leader.term;
    // Raft itself refuses a deposed leader.
    let committed = own.committed.filter(|_| term >= own.vote.term)?;
    if own.vote.is_committed && own.vote.term == term && own.vote.candidate != leader.candidate {
        return Some(Conflict::TermReused(term));
    }
    ids.any(|id| are_incompatible(id, committed))
        .then_some(Conflict::LacksCommitted(
            Role::Leader { term },
            committed.index,
        ))
}

/// Whether a refused leader's `followers` are a quorum without the replica `own`. `voters` is the membership known to that
/// replica: a restored leader may believe that it is still the only voter.
#[must_use]
pub fn has_quorum_without(own: ReplicaId, voters: &[ReplicaId], followers: &BTreeSet<u64>) -> bool {
    let follows = |id: &&ReplicaId| **id != own && followers.contains(&id.0);
    2 * voters.iter().filter(follows).count() > voters.len()
}

/// Whether the leader of `term` has committed an entry of its own, which took a quorum.
#[must_use]
pub fn has_committed_in(term: u64, committed: Option<LogId>) -> bool {
    committed.is_some_and(|id| id.term == term)
}

/// A leader's view of an entry that a follower asks it to compare.
#[derive(Clone, Copy, Debug)]
pub struct EntryEvidence {
    /// The checksum of the leader's entry with that ID, if it has one.
    pub checksum: Option<u32>,
    /// The last entry in the leader's log.
    pub last: Option<LogId>,
    /// The term that it leads now, if its saved vote agrees.
    pub led_term: Option<u64>,
}

impl EntryEvidence {
    /// Whether the leader has another entry under `id` than the follower, or has forgotten that it wrote one.
    #[must_use]
    pub fn differs(self, id: LogId, checksum: Option<u32>) -> bool {
        let is_forgotten = self.last < Some(id) && self.led_term == Some(id.term);
        is_forgotten
            || self
                .checksum
                .zip(checksum)
                .is_some_and(|(ours, theirs)| ours != theirs)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;
    use alloc::vec::Vec;

    use super::*;
    use crate::rng::Rng;

    const PEER: ReplicaId = ReplicaId(2);
    /// A follower of replica 1, whose term 3 is committed up to index 20.
    const OWN: RaftState = RaftState {
        vote: leader(3, 1),
        committed: Some(LogId::new(3, 20)),
    };

    const fn leader(term: u64, id: u64) -> Vote {
        Vote {
            term,
            candidate: ReplicaId(id),
            is_committed: true,
        }
    }

    #[test]
    fn a_second_leader_of_a_term_is_refused_for_good() {
        let mut guard = ForkGuard::default();
        let mut admit = |vote| guard.admit_leader(OWN, vote, [].into_iter());
        let conflict = Conflict::TermReused(3);
        assert_eq!(admit(leader(3, 1)), Admission::Admitted);
        let detected = Detected {
            conflict,
            is_first: true,
            ends_hold: true,
        };
        assert_eq!(admit(leader(3, 2)), Admission::Detected(detected));
        assert_eq!(admit(leader(9, 2)), Admission::Refused(conflict));
        assert!(!guard.is_verified() && !guard.admits_candidate(OWN, PEER, None));
    }

    #[test]
    fn a_leader_that_lacks_a_committed_entry_is_refused_in_that_term_only() {
        let mut guard = ForkGuard::default();
        let admission = guard.admit_leader(OWN, leader(4, 2), [LogId::new(4, 20)].into_iter());
        assert!(matches!(admission, Admission::Detected(it) if !it.ends_hold));
        assert!(!guard.admits_candidate(OWN, PEER, Some(LogId::new(4, 20))));
        assert!(guard.admits_candidate(OWN, PEER, Some(LogId::new(4, 21))));
        let admission = guard.admit_leader(OWN, leader(5, 2), [LogId::new(5, 21)].into_iter());
        assert!(admission == Admission::Admitted && guard.is_verified());
    }

    #[test]
    fn a_leader_announces_once_per_connection_and_a_candidate_always() {
        let mut guard = ForkGuard::default();
        let (leader, candidate) = (Role::Leader { term: 3 }, Role::Candidate { last: None });
        guard.announced(PEER, 1, leader);
        assert!(!guard.must_announce(PEER, 1, leader) && guard.must_announce(PEER, 2, leader));
        guard.announced(PEER, 1, candidate);
        assert!(guard.must_announce(PEER, 1, candidate));
    }

    #[test]
    fn a_quorum_is_counted_by_the_local_membership_without_this_replica() {
        let voters = [1, 2, 3].map(ReplicaId);
        let has =
            |ids: &[u64]| has_quorum_without(ReplicaId(1), &voters, &ids.iter().copied().collect());
        assert!(has(&[2, 3]) && !has(&[2]) && !has(&[1, 2]) && !has(&[2, 9]));
    }

    #[test]
    fn a_missing_entry_differs_only_if_the_leader_wrote_it() {
        let evidence = EntryEvidence {
            checksum: None,
            last: Some(LogId::new(3, 20)),
            led_term: Some(3),
        };
        assert!(evidence.differs(LogId::new(3, 21), None));
        assert!(!evidence.differs(LogId::new(4, 21), None));
        assert!(!evidence.differs(LogId::new(3, 5), Some(1)), "it is purged");
        let evidence = EntryEvidence {
            checksum: Some(1),
            ..evidence
        };
        assert!(!evidence.differs(LogId::new(3, 5), Some(1)));
        assert!(evidence.differs(LogId::new(3, 5), Some(2)));
    }

    /// The log of a new leader: a prefix of an earlier leader's log, followed by entries of its own.
    fn elect(
        rng: &mut Rng,
        (log, history): &(Vec<LogId>, History),
        kept: usize,
        term: u64,
    ) -> (Vec<LogId>, History) {
        let (mut log, mut guard) = (log[..kept].to_vec(), ForkGuard::new(history.clone()));
        guard.begin_term(term, rng.below(u64::MAX), log.last().copied());
        log.extend((0..=rng.below(4)).map(|at| LogId::new(term, kept as u64 + at)));
        (log, guard.history)
    }

    /// Leaders drop arbitrary suffixes, as they can after a rollback. The follower has committed a prefix of one of their logs.
    #[test]
    fn a_new_leader_is_refused_exactly_if_it_lacks_a_committed_entry() {
        for seed in polyfs_seeds::wanted(0..2000) {
            let mut rng = Rng::new(seed);
            let pick =
                |rng: &mut Rng, count: usize| usize::try_from(rng.below(count as u64)).unwrap();
            let mut leaders = vec![(vec![LogId::new(0, 0)], History::default())];
            for term in 1..=6 {
                let parent = &leaders[pick(&mut rng, leaders.len())];
                let kept = 1 + pick(&mut rng, parent.0.len());
                leaders.push(elect(&mut rng, parent, kept, term));
            }
            let (new_log, new_history) = leaders.pop().unwrap();
            let (log, history) = &leaders[pick(&mut rng, leaders.len())];
            let (committed, last) = (log[pick(&mut rng, log.len())], log[log.len() - 1]);
            let own = RaftState {
                vote: leader(last.term, 1),
                committed: Some(committed),
            };
            let its_commit = new_log[pick(&mut rng, new_log.len())];
            let announcement = ForkGuard::new(new_history)
                .announcement(Role::Leader { term: 6 }, Some(its_commit));

            let mut guard = ForkGuard::new(history.clone());
            let comparison = guard.compare(own, Some(last), PEER, &announcement);
            let admission = guard.admit_leader(own, leader(6, PEER.0), new_log.iter().copied());
            let is_sound = new_log.contains(&committed);
            assert_eq!(
                matches!(comparison, Comparison::Adopted { .. }),
                is_sound,
                "seed {seed}"
            );
            assert_eq!(admission == Admission::Admitted, is_sound, "seed {seed}");
            assert_eq!(guard.knows_term(6), is_sound, "seed {seed}");
        }
    }
}
