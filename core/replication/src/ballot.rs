//! Counts a candidate's votes when a replica may have lost entries that it acknowledged (P10).
//!
//! A voter rejects appends of older terms, and votes only for a log that is not behind its own. A candidate with the vote of
//! *every* voter therefore has every entry that any of them still has, and no entry that it lacks can be acknowledged any more.
//! A quorum proves the same only if none of its members has lost data. There is no timer here: the candidate's election timeout
//! starts the next round.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use polyfs_schema::ids::ReplicaId;

/// One round of a candidate's vote requests. Later rounds compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Round {
    /// The term that the candidate wants to lead.
    pub term: u64,
    /// Whether these are votes. Pre-votes are not binding.
    pub is_binding: bool,
}

/// The circumstances of a granted vote.
#[derive(Clone, Copy, Debug)]
pub struct Grant {
    /// The voter may have lost acknowledged entries.
    pub voter_in_doubt: bool,
    /// The candidate may have lost acknowledged entries.
    pub candidate_in_doubt: bool,
    /// The election is part of a leadership transfer.
    pub is_transfer: bool,
}

impl Grant {
    /// Whether the vote counts only once every voter has granted its own.
    #[must_use]
    pub fn needs_unanimity(self) -> bool {
        // A leader transfers leadership only to a replica that has its whole log.
        let candidate_in_doubt = self.candidate_in_doubt && !self.is_transfer;
        self.voter_in_doubt || candidate_in_doubt
    }
}

/// The state of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tally {
    /// Every voter has granted its vote.
    Unanimous,
    /// Some votes are missing.
    Pending,
    /// A later round has begun.
    Superseded,
}

/// The votes of a candidate's latest round. `W` identifies a caller that waits for unanimity.
#[derive(Debug)]
pub struct Ballot<W> {
    round: Round,
    granted: BTreeSet<ReplicaId>,
    waiting: Vec<(BTreeSet<ReplicaId>, W)>,
}

impl<W> Default for Ballot<W> {
    fn default() -> Self {
        Self {
            round: Round::default(),
            granted: BTreeSet::new(),
            waiting: Vec::new(),
        }
    }
}

impl<W> Ballot<W> {
    /// Records a vote, unless its round is over. Returns the waiters for which it was the last one missing.
    pub fn grant(&mut self, round: Round, voter: ReplicaId) -> Vec<W> {
        if !self.advance_to(round) {
            return Vec::new();
        }
        self.granted.insert(voter);
        let complete = self
            .waiting
            .extract_if(.., |(voters, _)| voters.is_subset(&self.granted));
        complete.map(|(_, waiter)| waiter).collect()
    }

    /// Whether all `voters` have granted `round`. If that is pending, [`Self::grant`] returns `waiter` once they have. A later
    /// round drops it.
    pub fn tally(&mut self, round: Round, voters: BTreeSet<ReplicaId>, waiter: W) -> Tally {
        if !self.advance_to(round) {
            return Tally::Superseded;
        }
        if voters.is_subset(&self.granted) {
            return Tally::Unanimous;
        }
        self.waiting.push((voters, waiter));
        Tally::Pending
    }

    /// Returns whether `round` is the latest. A new round starts without votes.
    fn advance_to(&mut self, round: Round) -> bool {
        if round > self.round {
            *self = Self {
                round,
                ..Self::default()
            };
        }
        round == self.round
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    const fn round(term: u64, is_binding: bool) -> Round {
        Round { term, is_binding }
    }

    fn voters(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    #[test]
    fn doubt_on_either_side_needs_unanimity_unless_a_transfer_clears_the_candidate() {
        let needs = |voter_in_doubt, candidate_in_doubt, is_transfer| {
            let grant = Grant {
                voter_in_doubt,
                candidate_in_doubt,
                is_transfer,
            };
            grant.needs_unanimity()
        };
        assert!(!needs(false, false, false) && !needs(false, true, true));
        assert!(needs(true, false, false) && needs(false, true, false) && needs(true, false, true));
    }

    #[test]
    fn pre_votes_do_not_count_as_votes() {
        let mut ballot = Ballot::default();
        ballot.grant(round(4, false), ReplicaId(2));
        assert_eq!(
            ballot.tally(round(4, true), voters(&[2]), 'a'),
            Tally::Pending
        );
        assert_eq!(ballot.grant(round(4, false), ReplicaId(2)), []);
        assert_eq!(ballot.grant(round(4, true), ReplicaId(2)), ['a']);
        assert_eq!(
            ballot.tally(round(4, false), voters(&[]), 'b'),
            Tally::Superseded
        );
    }

    #[test]
    fn a_waiter_completes_exactly_when_all_its_voters_have_granted_the_latest_round() {
        for seed in polyfs_seeds::wanted(0..200) {
            let (mut rng, mut ballot) = (Rng::new(seed), Ballot::default());
            let (mut latest, mut votes, mut pending) =
                (Round::default(), BTreeSet::new(), Vec::new());
            for step in 0..200 {
                let round = round(step / 40 + u64::from(rng.one_in(20)), !rng.one_in(4));
                latest = latest.max(round);
                let all: BTreeSet<_> = (0..3).map(|_| ReplicaId(rng.below(4))).collect();
                let mut completed = Vec::new();
                if rng.one_in(2) {
                    let voter = ReplicaId(rng.below(4));
                    votes.insert((round, voter));
                    completed = ballot.grant(round, voter);
                } else {
                    let tally = ballot.tally(round, all.clone(), step);
                    assert_eq!(tally == Tally::Superseded, round < latest, "seed {seed}");
                    completed.extend((tally == Tally::Unanimous).then_some(step));
                    pending.push((step, round, all));
                }
                let expected = pending.extract_if(.., |(_, round, all)| {
                    *round == latest && all.iter().all(|id| votes.contains(&(latest, *id)))
                });
                let expected: Vec<_> = expected.map(|(step, ..)| step).collect();
                assert_eq!(completed, expected, "seed {seed}, step {step}");
            }
        }
    }
}
