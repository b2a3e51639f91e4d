//! Which heartbeats the followers have answered: the read index check for groups with distant followers.
//!
//! openraft keeps one heartbeat per follower in flight, and rejects writes when the last answered one was sent more than a
//! leader lease ago. At a round trip of 300 ms that happens all the time. So heartbeats to a distant follower are
//! pipelined, and while it keeps answering, openraft gets a *provisional* acknowledgement for each at once. That commits
//! nothing, but it makes openraft's read index insufficient: a read then also waits here for a quorum to answer a heartbeat
//! that was sent after the read arrived.

use std::collections::BTreeSet;

use futures::channel::oneshot;
use parking_lot::Mutex;
use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::limits::RAFT_ELECTION_MAX;
use polyfs_schema::time::Instant;

/// A position in the sequence of a replica's heartbeats and reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stamp {
    number: u64,
    at: Instant,
}

/// Shared by a replica and its connections to the other replicas.
#[derive(Debug, Default)]
pub(super) struct Confirmations(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    stamps: u64,
    /// The term and stamp of the latest heartbeat that each follower accepted.
    accepted: SortedMap<ReplicaId, (u64, Stamp)>,
    /// The followers whose latest heartbeat has failed.
    failing: SortedSet<ReplicaId>,
    /// When openraft last got a provisional acknowledgement.
    provisional: Option<Instant>,
    waiting: Vec<oneshot::Sender<()>>,
}

impl Confirmations {
    /// A stamp greater than all earlier ones, even if the clock has not moved.
    pub(super) fn stamp(&self, at: Instant) -> Stamp {
        let mut state = self.0.lock();
        state.stamps += 1;
        let number = state.stamps;
        Stamp { number, at }
    }

    /// A follower accepted the heartbeat that was stamped `sent` in `term`.
    pub(super) fn accepted(&self, follower: ReplicaId, term: u64, sent: Stamp) {
        let mut state = self.0.lock();
        let latest = state.accepted.entry(follower).or_insert((term, sent));
        *latest = (term, sent).max(*latest);
        state.failing.remove(&follower);
        state.waiting.clear();
    }

    /// A heartbeat failed. The next one is not acknowledged provisionally, so openraft learns why.
    pub(super) fn failed(&self, follower: ReplicaId) {
        self.0.lock().failing.insert(follower);
    }

    /// Whether the follower accepted a heartbeat of `term` that was sent after `since`.
    pub(super) fn is_following(&self, follower: ReplicaId, term: u64, since: Instant) -> bool {
        let state = self.0.lock();
        let latest = state.accepted.get(&follower);
        latest.is_some_and(|(of, sent)| *of == term && sent.at > since)
            && !state.failing.contains(&follower)
    }

    /// Must be called before openraft gets a provisional acknowledgement.
    pub(super) fn note_provisional(&self, now: Instant) {
        self.0.lock().provisional = Some(now);
    }

    /// Whether openraft may have confirmed this read with a provisional acknowledgement.
    pub(super) fn is_provisional(&self, read: Stamp) -> bool {
        self.was_provisional_since(read.at)
    }

    /// Whether openraft may have had a provisional acknowledgement that counts at `since` or later.
    pub(super) fn was_provisional_since(&self, since: Instant) -> bool {
        let latest = self.0.lock().provisional;
        latest.is_some_and(|at| since < at + RAFT_ELECTION_MAX)
    }

    /// The latest time since which a majority of each set of voters has confirmed the leader of `term`.
    pub(super) fn confirmed_at(
        &self,
        leader: ReplicaId,
        term: u64,
        voters: &[BTreeSet<u64>],
        now: Instant,
    ) -> Option<Instant> {
        let state = self.0.lock();
        let confirmed = |voter: &u64| match state.accepted.get(&ReplicaId(*voter)) {
            _ if *voter == leader.0 => Some(now),
            latest => latest
                .filter(|(of, _)| *of == term)
                .map(|(_, sent)| sent.at),
        };
        let by_majority = |set: &BTreeSet<u64>| {
            let mut times = Vec::from_iter(set.iter().map(confirmed));
            times.compact_sort_by_key(|at| std::cmp::Reverse(*at));
            *times.get(set.len() / 2)?
        };
        voters.iter().map(by_majority).min()?
    }

    /// Waits until a majority of each set of voters has confirmed the leader of `term` since `read`.
    pub(super) async fn quorum(
        &self,
        leader: ReplicaId,
        term: u64,
        read: Stamp,
        voters: impl Fn() -> Vec<BTreeSet<u64>>,
    ) {
        loop {
            let voters = voters();
            let changed = {
                let mut state = self.0.lock();
                let confirms = |voter: &&u64| {
                    let latest = state.accepted.get(&ReplicaId(**voter));
                    **voter == leader.0
                        || latest.is_some_and(|(of, sent)| *of == term && *sent > read)
                };
                if voters
                    .iter()
                    .all(|set| set.iter().filter(confirms).count() * 2 > set.len())
                {
                    return;
                }
                let (sender, changed) = oneshot::channel();
                state.waiting.retain(|other| !other.is_canceled());
                state.waiting.push(sender);
                changed
            };
            // Dropping the sender is the signal.
            let _ = changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_read_needs_later_heartbeats_of_its_term_from_every_majority() {
        let all = Confirmations::default();
        let [before, read, after] = [Instant(1); 3].map(|now| all.stamp(now));
        let joint = || vec![[1, 2, 3].into(), [1, 4, 5].into()];
        let mut confirmed = Box::pin(all.quorum(ReplicaId(1), 7, read, joint));
        for (follower, term, sent) in [
            (2, 7, after),
            (3, 7, after),
            (4, 7, before),
            (5, 8, after),
            (6, 7, after),
        ] {
            all.accepted(ReplicaId(follower), term, sent);
            assert_eq!((&mut confirmed).now_or_never(), None, "after {follower}");
        }
        all.accepted(ReplicaId(4), 7, after);
        assert_eq!(confirmed.now_or_never(), Some(()));
    }
}
