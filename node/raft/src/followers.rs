//! Decides which followers a leader sends entries to at once, and which get them in delayed batches.
//!
//! A quorum is the leader and half of its group. While that half responds promptly, the other followers get the entries
//! of each [`BatchTimers::rest`] period in one request, which costs them much less. As soon as an entry is late to commit, all
//! followers get everything. A commit still counts any follower that has the entry (P2).

use std::collections::VecDeque;
use std::time::Duration;

use polyfs_collections::CompactSort as _;
use polyfs_collections::SortedMap;
use polyfs_replication::witness::WitnessGate;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::time::Instant;

use super::acknowledged::Acknowledged;
use super::batch_timers::BatchTimers;
use super::types::Vote;

/// A follower is prompt if it has responded to an append, even an empty one, within this time.
const PROMPT: Duration = Duration::from_millis(100);
/// A follower that responds this many times faster than another is preferred to it.
const FASTER: u32 = 4;

/// The followers that a leader sends entries to, in order of preference.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// Outlives the streams.
    pub(super) acknowledged: Acknowledged,
    /// The leadership that is being transferred. The transfer target needs the whole log at once.
    pub(super) transferred: Option<Vote>,
    /// By term and witness replica. They outlive the streams too.
    pub(super) witness_gates: SortedMap<(u64, ReplicaId), WitnessGate>,
    order: Vec<Follower>,
    streams: u64,
    /// Requests that are not known to be committed: the last index of each, and when it was first sent.
    unsettled: VecDeque<(u64, Instant)>,
}

/// Identifies a stream to a follower. An older stream may end after a newer one has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamId(u64);

#[derive(Debug)]
struct Follower {
    id: ReplicaId,
    stream: StreamId,
    distance: u64,
    answered: Option<Instant>,
    /// Its average response time.
    took: Duration,
}

/// A group's voters and its leader.
#[derive(Clone, Debug)]
pub(super) struct Electorate {
    pub(super) leader: ReplicaId,
    pub(super) voters: Vec<ReplicaId>,
}

impl Electorate {
    /// The number of followers that form a quorum with the leader.
    fn followers_needed(&self) -> usize {
        let majority = self.voters.len() / 2 + 1;
        majority - usize::from(self.voters.contains(&self.leader))
    }
}

impl Followers {
    /// Adds a follower. The nearest is preferred. `distance` is measured around the ring of nodes, so that the groups
    /// of one leader prefer the same node, and different leaders prefer different nodes.
    pub(super) fn follows(&mut self, id: ReplicaId, distance: u64) -> StreamId {
        self.streams += 1;
        let stream = StreamId(self.streams);
        // A witness replica waits for the other follower, so that must never wait for it.
        if id.is_witness() {
            return stream;
        }
        self.order.retain(|follower| follower.id != id);
        self.order.push(Follower {
            id,
            stream,
            distance,
            answered: None,
            took: Duration::ZERO,
        });
        self.order.compact_sort_by_key(|follower| follower.distance);
        stream
    }

    /// Records a response to a request that was sent `took` ago.
    pub(super) fn answered(&mut self, stream: StreamId, now: Instant, took: Duration) {
        let Some(place) = self.place(stream) else {
            return;
        };
        let follower = &mut self.order[place];
        follower.took = match follower.answered {
            None => took,
            Some(_) => (follower.took * 7 + took) / 8,
        };
        follower.answered = Some(now);
        if place > 0 && self.order[place].took * FASTER < self.order[place - 1].took {
            self.order.swap(place, place - 1);
        }
    }

    /// The timers of a stream whose connection has this round trip. The leader's own log writes take `write_time`.
    pub(super) fn timers(
        &self,
        stream: StreamId,
        round_trip: Duration,
        write_time: Duration,
    ) -> BatchTimers {
        let Some(place) = self.place(stream) else {
            return BatchTimers::SHORTEST;
        };
        let own = self.order[place].took;
        let preferred = self.order[..place].iter().map(|follower| follower.took);
        let quorum = preferred.max().unwrap_or(own).max(write_time);
        BatchTimers::new(own, quorum, round_trip)
    }

    /// Removes a stream that has ended.
    pub(super) fn remove_stream(&mut self, stream: StreamId) {
        self.order.retain(|follower| follower.stream != stream);
        if self.order.is_empty() {
            // Another leader may write other entries at these indexes.
            self.unsettled.clear();
        }
    }

    /// Records that entries up to `last` were sent, and that those up to `committed` are committed.
    pub(super) fn sent(&mut self, last: u64, committed: u64, now: Instant) {
        self.settled(committed);
        let known = self.unsettled.back().map_or(committed, |(index, _)| *index);
        if known < last {
            self.unsettled.push_back((last, now));
        }
    }

    /// How long a delayed follower may wait before it checks again: until an entry after `committed` is `late` old.
    /// `None` if one already is.
    pub(super) fn may_rest_for(
        &mut self,
        committed: u64,
        late: Duration,
        now: Instant,
    ) -> Option<Duration> {
        self.settled(committed);
        let oldest = self.unsettled.front().map_or(now, |(_, sent)| *sent);
        let due = oldest + late;
        (now < due).then(|| due.since(now))
    }

    fn settled(&mut self, committed: u64) {
        while self
            .unsettled
            .front()
            .is_some_and(|(last, _)| *last <= committed)
        {
            self.unsettled.pop_front();
        }
    }

    /// Whether a follower's entries may be delayed, because the preferred followers form a quorum with the leader.
    pub(super) fn may_wait(&self, stream: StreamId, electorate: &Electorate, now: Instant) -> bool {
        let prompt = |follower: &&Follower| follower.answered.is_some_and(|at| now < at + PROMPT);
        let Some(place) = self.place(stream) else {
            return false;
        };
        let before = self.order[..place].iter().filter(prompt);
        let votes = before.filter(|follower| electorate.voters.contains(&follower.id));
        prompt(&&self.order[place]) && votes.count() >= electorate.followers_needed()
    }

    /// Whether commits do not need this voter: the preferred followers form a quorum with the leader, and have
    /// acknowledged everything up to `committed` to the leadership `vote`. An unreachable or slow one stops counting as
    /// soon as an entry commits without it.
    pub(super) fn is_spare(
        &self,
        stream: StreamId,
        electorate: &Electorate,
        vote: Vote,
        committed: u64,
    ) -> bool {
        let Some(place) = self.place(stream) else {
            return false;
        };
        let votes = |follower: &Follower| electorate.voters.contains(&follower.id);
        let level = self.order[..place].iter().filter(|follower| {
            let has = self.acknowledged.by(follower.id, vote);
            votes(follower) && has.is_some_and(|has| has.index() >= committed)
        });
        self.transferred != Some(vote)
            && votes(&self.order[place])
            && level.count() >= electorate.followers_needed()
    }

    fn place(&self, stream: StreamId) -> Option<usize> {
        self.order
            .iter()
            .position(|follower| follower.stream == stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    const QUICK: Duration = Duration::from_micros(400);

    fn group<const N: usize>(ms: u64) -> (Followers, [StreamId; N]) {
        let mut followers = Followers::default();
        let streams = std::array::from_fn(|n| followers.follows(ReplicaId(n as u64), n as u64));
        for stream in streams {
            let waits = followers.may_wait(stream, &electorate(N), at(ms));
            assert!(!waits, "it has not answered yet");
            followers.answered(stream, at(ms), QUICK);
        }
        (followers, streams)
    }

    const LEADER: ReplicaId = ReplicaId(99);

    fn electorate(followers: usize) -> Electorate {
        let voters = (0..followers as u64).map(ReplicaId).chain([LEADER]);
        Electorate {
            leader: LEADER,
            voters: voters.collect(),
        }
    }

    fn waiting<const N: usize>(
        followers: &Followers,
        streams: [StreamId; N],
        ms: u64,
    ) -> [bool; N] {
        streams.map(|stream| followers.may_wait(stream, &electorate(N), at(ms)))
    }

    #[test]
    fn a_leader_relies_on_half_of_its_group_besides_itself() {
        let (followers, streams) = group::<1>(0);
        assert_eq!(waiting(&followers, streams, 1), [false]);
        let (followers, streams) = group::<2>(0);
        assert_eq!(waiting(&followers, streams, 1), [false, true]);
        let (followers, streams) = group::<3>(0);
        assert_eq!(waiting(&followers, streams, 1), [false, false, true]);
        let (followers, streams) = group::<4>(0);
        assert_eq!(waiting(&followers, streams, 1), [false, false, true, true]);
    }

    /// Two of five are down, or a learner is preferred: every remaining follower is needed.
    #[test]
    fn only_voters_count_and_all_of_them() {
        let (followers, streams) = group::<2>(0);
        let wait = |electorate: &Electorate| {
            let waits = streams.map(|stream| followers.may_wait(stream, electorate, at(1)));
            waits.contains(&true)
        };
        assert!(wait(&electorate(2)));
        assert!(!wait(&electorate(4)));
        let mut with_learner = electorate(3);
        with_learner.voters.remove(0);
        assert!(!wait(&with_learner));
        let mut leaving = electorate(2);
        leaving.voters.retain(|voter| *voter != LEADER);
        assert!(!wait(&leaving), "the leader's copy does not count");
    }

    #[test]
    fn no_follower_is_delayed_when_a_preferred_one_is_unresponsive() {
        let (mut followers, streams) = group::<2>(0);
        followers.answered(streams[1], at(99), QUICK);
        assert_eq!(waiting(&followers, streams, 99), [false, true]);
        assert_eq!(waiting(&followers, streams, 101), [false, false]);
        followers.remove_stream(streams[0]);
        assert_eq!(waiting(&followers, streams, 99), [false, false]);
    }

    #[test]
    fn a_voter_is_spare_while_the_preferred_ones_have_all_committed_entries() {
        let (mut followers, streams) = group::<2>(0);
        let vote = Vote::new_committed(1, LEADER.0);
        for id in [0, 1] {
            followers
                .acknowledged
                .note(ReplicaId(id), vote, super::super::types::log_id(1, 7));
        }
        let spare = |voters, vote, committed| {
            streams.map(|stream| followers.is_spare(stream, &electorate(voters), vote, committed))
        };
        assert_eq!(spare(2, vote, 7), [false, true]);
        assert_eq!(spare(2, vote, 8), [false, false], "the first lags");
        assert_eq!(spare(4, vote, 7), [false, false], "two of five are down");
        assert_eq!(
            spare(1, vote, 7),
            [false, false],
            "a learner is to catch up"
        );
        assert_eq!(
            spare(2, Vote::new_committed(2, LEADER.0), 7),
            [false, false]
        );
    }

    const NOT: Option<Duration> = None;
    const LATE: Duration = BatchTimers::SHORTEST.late;

    fn ms(span: u64) -> Option<Duration> {
        Some(Duration::from_millis(span))
    }

    #[test]
    fn no_follower_is_delayed_while_an_entry_is_late() {
        let (mut followers, _) = group::<2>(0);
        let nothing_under_way = followers.may_rest_for(0, LATE, at(1));
        assert_eq!(nothing_under_way, ms(2));
        followers.sent(7, 4, at(10));
        followers.sent(9, 4, at(11));
        assert_eq!(followers.may_rest_for(4, LATE, at(10)), ms(2));
        assert_eq!(followers.may_rest_for(4, LATE, at(11)), ms(1));
        assert_eq!(followers.may_rest_for(6, LATE, at(12)), NOT);
        let what_follows_is_younger = followers.may_rest_for(7, LATE, at(12));
        assert_eq!(what_follows_is_younger, ms(1));
        assert_eq!(followers.may_rest_for(7, LATE, at(13)), NOT);
        let all_is_committed = followers.may_rest_for(9, LATE, at(50));
        assert_eq!(all_is_committed, ms(2));
    }

    /// Sending an entry again does not reset its age, and a committed entry is not awaited.
    #[test]
    fn an_entry_ages_from_when_it_was_first_sent() {
        let (mut followers, _) = group::<2>(0);
        followers.sent(7, 4, at(10));
        followers.sent(7, 4, at(12));
        assert_eq!(followers.may_rest_for(4, LATE, at(12)), NOT);
        followers.sent(7, 7, at(13));
        assert_eq!(followers.may_rest_for(7, LATE, at(20)), ms(2));
    }

    #[test]
    fn entries_that_another_leader_may_overwrite_are_not_awaited() {
        let (mut followers, streams) = group::<2>(0);
        followers.sent(900, 4, at(10));
        for stream in streams {
            followers.remove_stream(stream);
        }
        followers.follows(ReplicaId(0), 0);
        assert_eq!(followers.may_rest_for(5, LATE, at(100)), ms(2));
    }

    #[test]
    fn a_reconnected_follower_is_preferred_once_it_has_responded() {
        let (mut followers, [first, second]) = group::<2>(0);
        let again = followers.follows(ReplicaId(0), 0);
        followers.remove_stream(first);
        followers.answered(first, at(1), QUICK);
        assert_eq!(waiting(&followers, [again, second], 1), [false, false]);
        followers.answered(again, at(1), QUICK);
        assert_eq!(waiting(&followers, [again, second], 1), [false, true]);
    }

    #[test]
    fn a_much_faster_follower_becomes_preferred() {
        let (mut followers, streams) = group::<2>(0);
        for ms in 1..40 {
            followers.answered(streams[0], at(ms), QUICK * 3);
            followers.answered(streams[1], at(ms), QUICK);
        }
        assert_eq!(
            waiting(&followers, streams, 40),
            [false, true],
            "not enough"
        );
        for ms in 40..80 {
            followers.answered(streams[0], at(ms), QUICK * 6);
            followers.answered(streams[1], at(ms), QUICK);
        }
        assert_eq!(waiting(&followers, streams, 80), [true, false]);
    }
}
