//! Lets a candidate's vote requests wait for a unanimous election, when [`polyfs_replication::ballot`] requires one (P10).

use std::collections::BTreeSet;

use futures::channel::oneshot;
use parking_lot::Mutex;
use polyfs_replication::ballot::{self, Round, Tally};
use polyfs_schema::ids::ReplicaId;

/// The votes of a candidate's latest round, shared by its requests.
#[derive(Debug, Default)]
pub(super) struct Ballot(Mutex<ballot::Ballot<oneshot::Sender<()>>>);

impl Ballot {
    /// Records a granted vote.
    pub(super) fn grant(&self, round: Round, voter: ReplicaId) {
        for waiter in self.0.lock().grant(round, voter) {
            // The request may have timed out.
            let _ = waiter.send(());
        }
    }

    /// Waits until all `voters` have granted `round`. Returns false if a later round begins first.
    pub(super) async fn unanimity(&self, round: Round, voters: BTreeSet<ReplicaId>) -> bool {
        let (waiter, completed) = oneshot::channel();
        let tally = self.0.lock().tally(round, voters, waiter);
        match tally {
            Tally::Unanimous => true,
            Tally::Superseded => false,
            Tally::Pending => completed.await.is_ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const FIRST: Round = Round {
        term: 4,
        is_binding: true,
    };
    const SECOND: Round = Round {
        term: 5,
        is_binding: false,
    };

    fn voters(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    #[test]
    fn unanimity_takes_every_voter_in_one_round() {
        let ballot = Ballot::default();
        let mut all = Box::pin(ballot.unanimity(FIRST, voters(&[2, 3])));
        assert_eq!((&mut all).now_or_never(), None);
        for _ in 0..2 {
            ballot.grant(FIRST, ReplicaId(2));
            assert_eq!((&mut all).now_or_never(), None, "one voter, however often");
        }
        ballot.grant(FIRST, ReplicaId(3));
        assert_eq!(all.now_or_never(), Some(true));
        let later = ballot.unanimity(FIRST, voters(&[2, 3]));
        assert_eq!(later.now_or_never(), Some(true));
    }

    #[test]
    fn votes_of_an_earlier_round_do_not_count_in_a_later_one() {
        let ballot = Ballot::default();
        ballot.grant(FIRST, ReplicaId(2));
        let earlier = ballot.unanimity(FIRST, voters(&[2, 3]));
        let mut earlier = Box::pin(earlier);
        assert_eq!((&mut earlier).now_or_never(), None);
        ballot.grant(SECOND, ReplicaId(3));
        assert_eq!(earlier.now_or_never(), Some(false));
        ballot.grant(FIRST, ReplicaId(2));
        let later = ballot.unanimity(SECOND, voters(&[2, 3]));
        assert_eq!(later.now_or_never(), None);
        let late = ballot.unanimity(FIRST, voters(&[2]));
        assert_eq!(late.now_or_never(), Some(false));
    }
}
