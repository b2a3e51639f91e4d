//! Votes where somebody may have lost what it acknowledged: they count when every voter has given its own (P10).
//!
//! Owns the candidate's side of that. Who votes answers no appends of older terms any more, and only for a log that is not
//! behind its own; so a candidate for whom *every* voter votes has whatever any of them still has, and nothing can be
//! acknowledged any more that it lacks. A majority says the same only as long as all of it remember what they promised.
//! Deliberately knows no clock: who asks gives up when it has waited long enough, and asks anew in a later term.

use std::collections::BTreeSet;

use futures::channel::oneshot;
use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::VoteAsk;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::planted;

use super::log::GroupLog;
use super::network::Network;
use super::types::Membership;

/// One of a candidate's rounds of questions. Later ones are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Round {
    /// The term that it wants to lead.
    pub(super) term: u64,
    /// Whether votes are given; else they are only promised, which binds nobody.
    pub(super) binds: bool,
}

/// Who has granted a candidate's latest round.
#[derive(Debug, Default)]
pub(super) struct Ballot(Mutex<Granted>);

#[derive(Debug, Default)]
struct Granted {
    round: Round,
    by: BTreeSet<ReplicaId>,
    waiting: Vec<(BTreeSet<ReplicaId>, oneshot::Sender<()>)>,
}

impl Ballot {
    /// A voter has granted its vote. An answer to an earlier round comes too late to count.
    pub(super) fn note(&self, round: Round, by: ReplicaId) {
        let mut granted = self.0.lock();
        if !granted.is_latest(round) {
            return;
        }
        granted.by.insert(by);
        let Granted { by, waiting, .. } = &mut *granted;
        for (_, all) in waiting.extract_if(.., |(voters, _)| voters.is_subset(by)) {
            // Who has given up does not hear it.
            let _ = all.send(());
        }
    }

    /// Waits until all `voters` have granted that round; false when a later one has begun.
    pub(super) async fn all(&self, round: Round, voters: BTreeSet<ReplicaId>) -> bool {
        let all = {
            let mut granted = self.0.lock();
            if !granted.is_latest(round) {
                return false;
            }
            if voters.is_subset(&granted.by) {
                return true;
            }
            let (sender, all) = oneshot::channel();
            granted.waiting.push((voters, sender));
            all
        };
        all.await.is_ok()
    }
}

impl Granted {
    /// Whether a round is the latest that was heard of; a later one begins without votes.
    fn is_latest(&mut self, round: Round) -> bool {
        if round > self.round {
            *self = Self {
                round,
                ..Self::default()
            };
        }
        round == self.round
    }
}

impl<R: Runtime> Network<R> {
    /// Whether a vote that was granted counts. Where the voter or this candidate may have lost what it acknowledged, it
    /// does when every voter has granted its own: that is waited for.
    pub(super) async fn counts(&self, ask: &VoteAsk, binds: bool, in_doubt: bool) -> bool {
        let term = ask.vote.leader_id.term;
        let round = Round { term, binds };
        self.ballot.note(round, self.ends.to);
        // A leader that hands over has made sure that this one has all that it has itself.
        let stands_in_doubt = self.hold.is_on() && !ask.transfer;
        if !(in_doubt || stands_in_doubt) || planted!("doubtful_majority_elects") {
            return true;
        }
        let log = GroupLog::new(self.log.clone(), self.ends.group);
        let memberships = log.in_force(&self.state.record().membership).await;
        let Ok(memberships) = memberships else {
            return false;
        };
        let voters = memberships.iter().flat_map(Membership::voter_ids);
        let others = voters.map(ReplicaId).filter(|id| *id != self.ends.from);
        let all = self.ballot.all(round, others.collect()).await;
        if all && binds {
            self.hold.end();
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const FIRST: Round = Round {
        term: 4,
        binds: true,
    };
    const SECOND: Round = Round {
        term: 5,
        binds: false,
    };

    fn voters(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    #[test]
    fn it_takes_every_voter_in_one_round() {
        let ballot = Ballot::default();
        let mut all = Box::pin(ballot.all(FIRST, voters(&[2, 3])));
        assert_eq!((&mut all).now_or_never(), None);
        for _ in 0..2 {
            ballot.note(FIRST, ReplicaId(2));
            assert_eq!((&mut all).now_or_never(), None, "one voter, however often");
        }
        ballot.note(FIRST, ReplicaId(3));
        assert_eq!(all.now_or_never(), Some(true));
        let later = ballot.all(FIRST, voters(&[2, 3]));
        assert_eq!(later.now_or_never(), Some(true));
    }

    #[test]
    fn votes_of_an_earlier_round_do_not_count_in_a_later_one() {
        let ballot = Ballot::default();
        ballot.note(FIRST, ReplicaId(2));
        let earlier = ballot.all(FIRST, voters(&[2, 3]));
        let mut earlier = Box::pin(earlier);
        assert_eq!((&mut earlier).now_or_never(), None);
        ballot.note(SECOND, ReplicaId(3));
        assert_eq!(earlier.now_or_never(), Some(false));
        ballot.note(FIRST, ReplicaId(2));
        let later = ballot.all(SECOND, voters(&[2, 3]));
        assert_eq!(later.now_or_never(), None);
        let late = ballot.all(FIRST, voters(&[2]));
        assert_eq!(late.now_or_never(), Some(false));
    }
}
