//! Delays a replica's campaigns, so that two candidates do not split the vote and wait for another timeout.
//!
//! A replica that has granted a pre-vote, or has just started, lets others campaign first. Followers of one leader wait
//! almost equally long and check their timers in steps, so they would often collide. Among candidates this is only an
//! optimisation, since a pre-vote is not binding (Raft dissertation, 9.6). After a start, it also honours the lease
//! that the previous process granted (P2).

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant as _};
use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_replication::allowance::{Allowance, YIELD_TIME};
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::RAFT_ELECTION_MAX;

use super::wakeups::Wakeups;

type Moment<R> = <<R as Runtime>::Async as AsyncRuntime>::Instant;

/// Until when a replica does not campaign, and in whose favour.
pub(super) struct CampaignDelay<R: Runtime> {
    delay: Mutex<Option<Delay<R>>>,
    /// The voters whose pre-votes it has counted, and until when they yield to it.
    supporters: Mutex<Vec<(ReplicaId, Moment<R>)>>,
    rounds: Mutex<Option<Rounds<R>>>,
    group: GroupId,
    wakeups: Arc<Wakeups>,
    /// Until when it may campaign on a throttled node.
    permit: Mutex<Option<Moment<R>>>,
}

/// The rounds of an election that has no winner yet.
struct Rounds<R: Runtime> {
    /// The term of the latest.
    term: u64,
    /// The number of earlier ones.
    failed: u32,
    /// When the latest counts as failed.
    until: Moment<R>,
}

struct Delay<R: Runtime> {
    until: Moment<R>,
    /// `None` for any replica.
    to: Option<ReplicaId>,
}

impl<R: Runtime> CampaignDelay<R> {
    pub(super) fn new(group: GroupId, wakeups: Arc<Wakeups>) -> Self {
        Self {
            delay: Mutex::default(),
            supporters: Mutex::default(),
            rounds: Mutex::default(),
            group,
            wakeups,
            permit: Mutex::default(),
        }
    }

    /// Its turn has come, or a client waits for its group.
    pub(super) fn permit(&self) {
        *self.permit.lock() = Some(Moment::<R>::now() + RAFT_ELECTION_MAX);
    }

    /// Whether it must not campaign, because its node is throttled.
    pub(super) fn lacks_permit(&self) -> bool {
        let permit = *self.permit.lock();
        self.wakeups.is_throttled()
            && self.group != GroupId::MASTER
            && permit.is_none_or(|until| until <= Moment::<R>::now())
    }

    /// Records that it has requested or granted a vote in `term`. Another campaign would discard the late responses.
    pub(super) fn join_round(&self, term: u64, allowance: Allowance) {
        let mut rounds = self.rounds.lock();
        let failed = rounds
            .as_ref()
            .map_or(0, |it| it.failed + u32::from(it.term < term));
        let until = Moment::<R>::now() + allowance.round_time(failed);
        *rounds = Some(Rounds {
            term,
            failed,
            until,
        });
    }

    /// Records that `term` has a leader.
    pub(super) fn end_rounds(&self, term: u64) {
        if self.rounds.lock().take_if(|it| it.term <= term).is_some() {
            // The candidate that it yielded to has won or lost.
            self.delay.lock().take_if(|it| it.to.is_some());
        }
    }

    /// Whether an election that it takes part in may still succeed.
    pub(super) fn awaits_round(&self) -> bool {
        let rounds = self.rounds.lock();
        rounds
            .as_ref()
            .is_some_and(|it| Moment::<R>::now() < it.until)
    }

    /// Grants a pre-vote that Raft allows, unless this replica has just counted that candidate's own.
    pub(super) fn yield_to(
        &self,
        to: ReplicaId,
        round_trip: Duration,
        allowance: Allowance,
    ) -> bool {
        let (supporters, now) = (self.supporters.lock(), Moment::<R>::now());
        if supporters
            .iter()
            .any(|(voter, until)| *voter == to && now < *until)
        {
            return false;
        }
        let failed = self.rounds.lock().as_ref().map_or(0, |it| it.failed + 1);
        self.extend(allowance.yield_time(round_trip, failed), Some(to));
        true
    }

    /// Delays its campaigns by at least `span`.
    pub(super) fn delay_by(&self, span: Duration) {
        self.extend(span, None);
    }

    fn extend(&self, span: Duration, to: Option<ReplicaId>) {
        let (mut delay, until) = (self.delay.lock(), Moment::<R>::now() + span);
        if delay.as_ref().is_none_or(|delay| delay.until <= until) {
            *delay = Some(Delay { until, to });
        }
    }

    /// Whether it must let others campaign first.
    pub(super) fn is_yielding(&self) -> bool {
        let delay = self.delay.lock();
        let lasts = |delay: &Delay<R>| Moment::<R>::now() < delay.until;
        delay.as_ref().is_some_and(lasts)
    }

    /// Counts a voter's pre-vote for `me`, unless `me` gives up. Of two candidates that have granted each other's, the higher
    /// ID continues.
    pub(super) fn accept_pre_vote(&self, me: ReplicaId, voter: ReplicaId) -> bool {
        let (mut supporters, now) = (self.supporters.lock(), Moment::<R>::now());
        let to = self.delay.lock().as_ref().and_then(|delay| delay.to);
        if to > Some(me) && self.is_yielding() {
            return false;
        }
        supporters.retain(|(_, until)| now < *until);
        supporters.push((voter, now + YIELD_TIME));
        true
    }
}
