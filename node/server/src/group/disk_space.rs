//! Admits requests when disks are full (P10).
//!
//! Counts the voters with free space, and transfers leadership to one of them. [`polyfs_raft::full`] defines which
//! requests need space.

use core::time::Duration;

use openraft_rt::Instant as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_collections::SortedMap;
use polyfs_master::controller::CATCH_UP_ENTRIES;
use polyfs_net::runtime::Runtime;
use polyfs_raft::full;
use polyfs_region::erasure::sealed;
use polyfs_region::snapshot::old_pages;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::request::{DataOp, Refusal, Request, RequestBody};
use polyfs_schema::time::Instant;

use super::{Driver, PENDING_REQUESTS_MAX};

/// A voter that has not responded for this long does not count as having space.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Until a voter with space has been unresponsive for this long, writes wait for it instead of failing with ENOSPC. It
/// may only be busy or restarting. This is half of a mount's default timeout.
const SLOW_VOTER_TIMEOUT: Duration = Duration::from_secs(15);

impl<R: Runtime> Driver<R> {
    /// P10: refuses a request if the leader's disk or log is full, or the disks of too many voters are.
    pub(super) fn refusal_for_space(&self, request: &Request) -> Option<Refusal> {
        if self.leading.is_none() {
            return self.refusal_before_first_commit(request);
        }
        let (state, now) = (self.replica.state(), self.runtime.now().mono);
        if full::is_accepted(&request.body) && !self.zeroing_allocates(request) {
            // Deletes pile up behind entries that a full voter cannot store, and must leave room for reads.
            let is_crowded = self.askers.len() >= PENDING_REQUESTS_MAX / 4
                && matches!(request.body.plain(), RequestBody::DataOp(_))
                && !self.full_nodes.all(now).is_empty();
            return is_crowded.then_some(Refusal::Busy);
        }
        let full = state.reserve_only();
        if full || !self.full_nodes.all(now).is_empty() {
            let (with_space, half) = (
                self.voters_with_space(Some(RESPONSE_TIMEOUT)),
                state.voters().len() / 2,
            );
            if with_space.len() <= half {
                // A leader that has just started or woken cannot tell for how long a voter has been unresponsive.
                let is_new = now.since(self.led_since) < SLOW_VOTER_TIMEOUT;
                let awaited = self.voters_with_space((!is_new).then_some(SLOW_VOTER_TIMEOUT));
                return Some(match awaited.len() > half {
                    true => Refusal::Busy,
                    false => Refusal::ReserveOnly,
                });
            }
            if full {
                return Some(self.transfer_leadership(&with_space));
            }
        }
        // New work would only queue in memory, so the client waits and retries instead.
        state.log_is_full().then_some(Refusal::Busy)
    }

    /// Beside a full disk, only the age of their acknowledgements tells slow voters from dead ones. A leader then stays
    /// awake if it can. Returns whether it does.
    pub(super) fn watches_voters(&mut self, now: Instant) -> bool {
        let is_any_full =
            self.replica.state().reserve_only() || !self.full_nodes.all(now).is_empty();
        let was_quiet = self.replica.is_quiet();
        let watches = is_any_full && self.replica.wake_if_among_few();
        if watches && was_quiet {
            self.led_since = now;
        }
        watches
    }

    /// A leader whose quorum needs a full voter may never commit. Its writes fail for lack of space, and do not time out.
    fn refusal_before_first_commit(&self, request: &Request) -> Option<Refusal> {
        let (first, now) = (self.first_commit.as_ref()?, self.runtime.now().mono);
        let half = self.replica.state().voters().len() / 2;
        let lacks_space = !full::is_accepted(&request.body)
            && now.since(first.awaited_since) >= SLOW_VOTER_TIMEOUT
            && self.replica.hears_majority()
            && self.voters_with_space(Some(SLOW_VOTER_TIMEOUT)).len() <= half;
        lacks_space.then_some(Refusal::ReserveOnly)
    }

    /// Such requests could use up the reserve, and stall the log ahead of the sweep that would free space.
    fn zeroing_allocates(&self, request: &Request) -> bool {
        let RequestBody::DataOp(
            op @ (DataOp::Zero {
                chunk, offset, len, ..
            }
            | DataOp::ClearTail {
                chunk, offset, len, ..
            }),
        ) = request.body.plain()
        else {
            return false;
        };
        self.replica.state().read(|state| {
            Ok(old_pages::zeroing_allocates(state, chunk, *offset, *len)?
                || sealed::must_unseal(state, op, 0)?.is_some())
        }) == Ok(true)
    }

    /// The voters with free space that have responded within `timeout`, if there is one, each with its matched index.
    ///
    /// Without a quorum of them, payloads would wait for space, and so would the later entries that free it. One full
    /// disk of three stops nothing, since the others form a quorum.
    fn voters_with_space(&self, timeout: Option<Duration>) -> SortedMap<ReplicaId, u64> {
        let full = self.full_nodes.all(self.runtime.now().mono);
        let (group, own) = (self.replica.group(), self.replica.id());
        let metrics = self.replica.metrics();
        let metrics = metrics.borrow_watched();
        let silence = |voter: ReplicaId| {
            let acked = metrics.heartbeat.as_ref()?.get(&voter.0)?.as_ref()?;
            Some(acked.elapsed())
        };
        let is_responsive =
            |voter| timeout.is_none_or(|limit| silence(voter).is_some_and(|it| it < limit));
        let matched = |voter: ReplicaId| {
            let matched = metrics.replication.as_ref()?.get(&voter.0)?.as_ref()?;
            Some(matched.index())
        };
        let has_space = |voter: &ReplicaId| match *voter == own {
            true => !self.replica.state().reserve_only(),
            false => {
                let there = self.links.node_of(group, *voter);
                let reports_full = there.is_some_and(|node| full.contains(&node));
                // A witness replica stores no payload.
                is_responsive(*voter) && (!reports_full || voter.is_witness())
            }
        };
        let voters = self.replica.state().voters().into_iter();
        let with_space = voters.filter(has_space);
        with_space
            .map(|voter| (voter, matched(voter).unwrap_or_default()))
            .collect()
    }

    /// Transfers leadership to a voter with free space that is nearly caught up. Clients wait meanwhile, because this
    /// leader serves nothing until the next one starts.
    fn transfer_leadership(&self, to: &SortedMap<ReplicaId, u64>) -> Refusal {
        // The applied membership may name voters that are now learners, and would never campaign.
        if !to
            .keys()
            .all(|target| self.replica.is_settled_voter(*target))
        {
            return Refusal::Busy;
        }
        let replica = self.replica.clone();
        let last = replica
            .metrics()
            .borrow_watched()
            .last_log_index
            .unwrap_or(0);
        let targets = to.iter().filter(|(target, _)| !target.is_witness());
        let target = targets.max_by_key(|(_, matched)| **matched);
        let target = target.filter(|(_, matched)| **matched + CATCH_UP_ENTRIES >= last);
        let Some(target) = target.map(|(target, _)| *target) else {
            // They catch up, since this leader accepts no more writes.
            return Refusal::Busy;
        };
        self.runtime.spawn(async move {
            replica.transfer_leadership(target).await;
        });
        Refusal::Busy
    }
}
