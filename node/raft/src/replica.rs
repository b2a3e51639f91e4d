//! One replica: a group's log, state and consensus on this node.
//!
//! This module opens a replica and handles the requests of its peers. Client requests and a leader's duties belong to
//! the server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::{Either, select};
use openraft::errors::Fatal;
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft_rt::watch::WatchReceiver as _;
use openraft_rt::{AsyncRuntime as _, Instant as _};
use parking_lot::Mutex;
use polyfs_net::conn::Conn;
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{AppendStop, Message, RaftCall, RaftReply, Refused, Reply, VoteAsk};
use polyfs_replication::allowance::Allowance;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::{RAFT_ELECTION_MAX, RAFT_ELECTION_MIN, RAFT_HEARTBEAT};
use polyfs_schema::planted;
use polyfs_schema::stale::AppliedPosition;
use polyfs_schema::time::Instant;
use thiserror::Error;

use super::acknowledged::has_lost_acknowledged;
use super::campaign_delay::CampaignDelay;
use super::confirmations::Confirmations;
use super::consensus::{Consensus, Metrics, Parts, Raft};
use super::fork_guard::ForkGuard;
use super::hold::Hold;
use super::inbound::{Inbound, may_acknowledge};
use super::leader_contact::LeaderContact;
use super::log::GroupLog;
use super::log_driver::SharedLog;
use super::network::{Backlogs, Networks, append_request};
use super::overload::{Append, until_overloaded};
use super::quiescence::{Quiescent, QuiescentGroups};
use super::raft_state::read_state;
use super::rate_limit::RateLimiter;
use super::state::{GroupState, Machine, ReplicaRecord, SharedState};
use super::types::{LogId, TypeConfig, Vote};
use super::vote_observer::{Granted, VoteObserver};

/// The sending end of a stream of appends.
pub type AppendSender<R> = mpsc::UnboundedSender<Append<R>>;

/// The services that all replicas of a node share. Cheap to clone.
pub struct ReplicaContext<R: Runtime> {
    /// The clock, executor and source of randomness.
    pub runtime: R,
    /// The node's log.
    pub log: SharedLog<R>,
    /// The node's state.
    pub state: SharedState<R>,
    /// The other nodes.
    pub links: Links<R>,
    /// The appends that its leaders are holding back.
    pub backlogs: Backlogs,
    /// The rate limit for sending snapshots.
    pub pace: RateLimiter,
    /// Its quiescent replicas.
    pub lull: QuiescentGroups,
    /// The observer of granted votes.
    pub witness: VoteObserver,
    /// A time by which the previous process had exited.
    pub started: Instant,
}

impl<R: Runtime> Clone for ReplicaContext<R> {
    fn clone(&self) -> Self {
        Self {
            runtime: self.runtime.clone(),
            log: self.log.clone(),
            state: self.state.clone(),
            links: self.links.clone(),
            backlogs: self.backlogs.clone(),
            pace: self.pace.clone(),
            lull: self.lull.clone(),
            started: self.started,
            witness: self.witness.clone(),
        }
    }
}

/// One replica. Cheap to clone.
pub struct Replica<R: Runtime> {
    group: GroupId,
    id: ReplicaId,
    pub(super) consensus: Arc<Consensus<R>>,
    state: GroupState<R>,
    inbound: Arc<Inbound<R>>,
    runtime: R,
    /// Before this no vote is granted (P2).
    no_votes_before: Instant,
    hold: Arc<Hold>,
    fork_guard: Arc<ForkGuard<R>>,
    pub(super) campaign_delay: Arc<CampaignDelay<R>>,
    pub(super) quiet: Arc<Quiescent>,
    pub(super) leader_contact: Arc<LeaderContact>,
    pub(super) confirmations: Arc<Confirmations>,
    pub(super) links: Links<R>,
    /// It has lost acknowledged entries, or is damaged, and no longer responds (P1).
    broken: Arc<AtomicBool>,
    alone: bool,
    witness: VoteObserver,
}

impl<R: Runtime> Clone for Replica<R> {
    fn clone(&self) -> Self {
        Self {
            group: self.group,
            id: self.id,
            consensus: Arc::clone(&self.consensus),
            state: self.state.clone(),
            inbound: Arc::clone(&self.inbound),
            runtime: self.runtime.clone(),
            no_votes_before: self.no_votes_before,
            hold: Arc::clone(&self.hold),
            fork_guard: Arc::clone(&self.fork_guard),
            campaign_delay: Arc::clone(&self.campaign_delay),
            quiet: Arc::clone(&self.quiet),
            leader_contact: Arc::clone(&self.leader_contact),
            confirmations: Arc::clone(&self.confirmations),
            links: self.links.clone(),
            broken: Arc::clone(&self.broken),
            alone: self.alone,
            witness: self.witness.clone(),
        }
    }
}

/// Why a replica cannot be opened.
#[derive(Clone, Debug, Error)]
pub enum OpenError {
    /// openraft rejects its log and state.
    #[error("cannot open replica {replica} of {group}: {why}")]
    Refused {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
        /// openraft's error message.
        why: String,
    },
}

impl<R: Runtime> Replica<R> {
    /// Opens a replica whose state is on this node. `is_new` is set if this process created it, so that it has granted
    /// no earlier lease.
    ///
    /// # Errors
    /// When log and state contradict each other.
    pub async fn open(
        context: &ReplicaContext<R>,
        group: GroupId,
        record: ReplicaRecord,
        machine: Arc<dyn Machine>,
        is_new: bool,
    ) -> Result<Self, OpenError> {
        let id = record.replica;
        let state = GroupState::new(
            context.state.clone(),
            context.log.clone(),
            group,
            machine,
            record,
        );
        let refused = |why| OpenError::Refused {
            group,
            replica: id,
            why,
        };
        let mut log = GroupLog::new(context.log.clone(), group);
        let restored = log.restore_term(id, state.record().applied).await;
        restored.map_err(|error| refused(error.to_string()))?;
        let fork_guard = ForkGuard::open(&context.links, &state, id);
        let hold = Arc::new(Hold::default());
        let campaign_delay = Arc::new(CampaignDelay::new(
            group,
            Arc::clone(context.lull.wakeups()),
        ));
        // The leases that the previous process granted run out while the store is being read.
        let settled = context.started + RAFT_ELECTION_MAX;
        if !is_new {
            // Otherwise it would campaign before the followers that still honour its lease, and a node that fails at
            // each start would always lead.
            campaign_delay.delay_by(settled.since(context.runtime.now().mono));
        }
        let leader_contact = Arc::new(LeaderContact::new(context.runtime.now().mono));
        let confirmations = Arc::default();
        let networks = {
            let acks = Arc::clone(&confirmations);
            let (context, state) = (context.clone(), state.clone());
            let (hold, guard) = (Arc::clone(&hold), Arc::clone(&fork_guard));
            let (delay, contact) = (Arc::clone(&campaign_delay), Arc::clone(&leader_contact));
            move |is_hibernating| {
                Networks::new(
                    &context,
                    &state,
                    &guard,
                    id,
                    &hold,
                    &delay,
                    &contact,
                    &acks,
                    is_hibernating,
                )
            }
        };
        let parts = Parts {
            group,
            id,
            journal: context.lull.journal(),
            log,
            state: state.clone(),
            networks: Box::new(networks),
        };
        let consensus = Consensus::open(parts)
            .await
            .map_err(|error| refused(error.to_string()))?;
        state.begin();
        // From the log: the state may be as old as its last checkpoint.
        let raft = consensus.raft();
        let voters = read_state(&raft, |state| {
            let voters = state.membership_state.effective().voter_ids();
            voters.collect::<Vec<_>>()
        });
        let alone = voters.await.is_ok_and(|voters| voters == [id.0]);
        let now = context.runtime.now().mono;
        let guarded = !(is_new || alone || planted!("votes_after_restart"));
        let no_votes_before = if guarded { settled } else { now };
        let inbound = Arc::new(Inbound::new(&state));
        Ok(Self {
            group,
            id,
            consensus: Arc::new(consensus),
            state,
            inbound,
            runtime: context.runtime.clone(),
            no_votes_before,
            hold,
            fork_guard,
            campaign_delay,
            leader_contact,
            confirmations,
            links: context.links.clone(),
            quiet: Arc::new(Quiescent::new(context.lull.clone(), group)),
            broken: Arc::default(),
            alone,
            witness: context.witness.clone(),
        })
    }

    /// Its group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Its ID in the group.
    #[must_use]
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// Whether it was its group's only voter when it was opened.
    #[must_use]
    pub fn was_alone(&self) -> bool {
        self.alone
    }

    /// Its Raft instance. That of a quiescent replica may reject calls, so call [`Self::rouse`] first.
    #[must_use]
    pub fn raft(&self) -> Arc<Raft<R>> {
        self.consensus.raft()
    }

    /// Its Raft metrics, also during hibernation. The receiver may close when the replica hibernates or resumes.
    #[must_use]
    pub fn metrics(&self) -> Metrics<R> {
        self.consensus.metrics()
    }

    /// Whether it leads, as far as it knows.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.consensus.standing().is_leader
    }

    /// Its current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.consensus.standing().term
    }

    /// The longest round trip to another replica of its group.
    pub fn round_trip(&self) -> Duration {
        self.links.round_trip_in(self.group)
    }

    /// The delays that its node's deadlines must allow for.
    #[must_use]
    pub fn allowance(&self) -> Allowance {
        self.state.log.detector().allowance()
    }

    /// Sets whether it sends heartbeats when it leads.
    pub fn beat(&self, beats: bool) {
        self.consensus.beat(beats);
    }

    /// Whether a quorum has responded to this leader recently, or it is the only voter. Otherwise it is partitioned and
    /// the others have begun an election, but openraft does not make it step down.
    #[must_use]
    pub fn hears_majority(&self) -> bool {
        self.has_quorum_within(RAFT_ELECTION_MAX + self.allowance().request())
    }

    pub(super) fn has_quorum_within(&self, span: Duration) -> bool {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.voter_ids();
        let alone = voters.all(|voter| voter == self.id().0);
        let answered = metrics.last_quorum_acked;
        alone || answered.is_some_and(|at| at.into_inner().elapsed() < span)
    }

    /// Whether a member is a voter, and the voters are not being changed.
    pub fn is_settled_voter(&self, member: ReplicaId) -> bool {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let configs = metrics.membership_config.membership().get_joint_config();
        matches!(&configs[..], [voters] if voters.contains(&member.0))
    }

    /// This leader, and the members that have responded recently.
    pub fn answering(&self) -> BTreeSet<u64> {
        self.responsive_within(RAFT_ELECTION_MIN)
    }

    fn responsive_within(&self, span: Duration) -> BTreeSet<u64> {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let all = metrics.heartbeat.iter().flatten();
        let fresh = all.filter(|(_, at)| at.is_some_and(|at| at.elapsed() < span));
        fresh.map(|(id, _)| *id).chain([self.id.0]).collect()
    }

    /// Whether a member has missed this leader's last heartbeats, which a quorum has acknowledged. It gets one more
    /// heartbeat interval: a leader that has just woken has waited only for a quorum.
    pub async fn misses(&self, member: ReplicaId) -> bool {
        let patience = RAFT_HEARTBEAT + self.round_trip() + self.allowance().request();
        let lately = RAFT_HEARTBEAT + patience;
        let is_missed = || {
            self.has_quorum_within(lately) && !self.responsive_within(lately).contains(&member.0)
        };
        let mut metrics = self.metrics();
        let answered = async { while is_missed() && metrics.changed().await.is_ok() {} };
        is_missed() && R::Async::timeout(patience, answered).await.is_err()
    }

    /// A lower bound on the time for which no leader before this one, which leads in `term`, has been confirmed.
    pub fn vacancy_before(&self, term: u64, now: Instant) -> Duration {
        self.leader_contact.before(term, now)
    }

    /// The guard against a diverged history.
    pub fn fork_guard(&self) -> &Arc<ForkGuard<R>> {
        &self.fork_guard
    }

    /// Its applied state.
    #[must_use]
    pub fn state(&self) -> &GroupState<R> {
        &self.state
    }

    /// Marks a replica that may have lost acknowledged entries (P10). Its vote and its candidacy count only in a
    /// unanimous election, until it has caught up with a leader, is elected, or [`Self::let_go`] is called.
    pub fn hold_back(&self) {
        self.hold.begin();
        self.consensus.record_wakeup();
    }

    /// Ends what [`Self::hold_back`] began.
    pub fn let_go(&self) {
        self.hold.end();
    }

    /// Stops it from responding and campaigning.
    pub fn fall_silent(&self) {
        self.broken.store(true, Ordering::Release);
        self.consensus.record_wakeup();
        self.consensus.stop_campaigning();
    }

    /// Whether it has been taken out of service.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Acquire)
    }

    /// The response to an append that follows a missing entry. A replica that had acknowledged the entry has lost data,
    /// and stops responding (P10).
    fn conflict(&self, missing: LogId, acknowledged: Option<LogId>) -> AppendStop {
        if !has_lost_acknowledged(missing, acknowledged) {
            return AppendStop::Conflict(missing);
        }
        if !self.broken.swap(true, Ordering::AcqRel) {
            self.consensus.stop_campaigning();
            let health = self.state.log.health();
            health.promise_broken(self.group, self.id, missing.index());
        }
        AppendStop::Refused(Refused::Stopping)
    }

    /// Whether its state may serve reads: nothing suggests that it was rolled back or has diverged.
    pub fn is_trusted(&self) -> bool {
        let agrees = self.fork_guard().is_verified() || self.is_leader();
        agrees && !self.is_broken() && !self.is_held_back()
    }

    /// How long ago its applied state is known to have had every committed entry (P20). A quiescent leader gets no
    /// responses, so it relies on `is_connected`: its node has recently heard from the master.
    #[must_use]
    pub fn lag(&self, now: Instant, is_connected: bool) -> Option<Duration> {
        let (term, index) = self.state.applied_entry();
        if self.is_leader() && term == self.term() {
            let age = self.confirmation_age(term, now);
            // No successor is elected within the leader lease.
            if age.is_some_and(|age| age < RAFT_ELECTION_MIN) {
                return Some(Duration::ZERO);
            }
            if self.is_quiet() && is_connected {
                return Some(RAFT_ELECTION_MIN);
            }
            return age;
        }
        if self.is_quiet() && self.has_live_leader(now) {
            return Some(RAFT_ELECTION_MIN);
        }
        Some(now.since(self.leader_contact.caught_up_at(index)?))
    }

    /// The age of the last message of `term` that a quorum has really acknowledged to this leader.
    fn confirmation_age(&self, term: u64, now: Instant) -> Option<Duration> {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.get_joint_config();
        let counted = metrics
            .last_quorum_acked
            .map(|at| at.into_inner().elapsed());
        let counted = counted.filter(|age| !self.confirmations.was_provisional_since(now - *age));
        let confirmed = self.confirmations.confirmed_at(self.id, term, voters, now);
        counted
            .into_iter()
            .chain(confirmed.map(|at| now.since(at)))
            .min()
    }

    /// Its last applied entry, and the voters as of that entry.
    #[must_use]
    pub fn applied_position(&self) -> AppliedPosition {
        self.state.applied_position()
    }

    /// The index of its last entry, unless it is empty or may have lost one that it acknowledged. It does not wake.
    #[must_use]
    pub fn log_end(&self) -> Option<u64> {
        let log = self.state.log.log_state().index.group(self.group)?;
        let purged = log.purged.map(|it| it.0);
        let logged = log.entries.map(|it| it.last).or(purged).unwrap_or(0);
        let end = logged.max(self.state.applied_entry().1);
        (end > 0 && !self.is_broken() && !self.is_held_back()).then_some(end)
    }

    /// The term and index of its last entry, if [`Self::log_end`] is known.
    #[must_use]
    pub fn last_entry(&self) -> Option<(u64, u64)> {
        self.log_end()?;
        let log_state = self.state.log.log_state();
        let logged = log_state.index.last_before_term(self.group, u64::MAX);
        drop(log_state);
        logged.max(Some(self.state.applied_entry()))
    }

    /// Transfers its leadership, unless it has begun to. The master and the node may choose different targets, which would
    /// split the vote.
    pub async fn transfer_leadership(&self, to: ReplicaId) {
        if !self.leader_contact.has_transferred(self.term()) {
            // It fails only if Raft has stopped.
            let _ = self.raft().trigger().transfer_leader(to.0).await;
        }
    }

    /// Whether it is held back.
    #[must_use]
    pub fn is_held_back(&self) -> bool {
        self.hold.is_on()
    }

    /// Handles another replica's request.
    pub async fn answer(&self, call: RaftCall, payload: Bytes) -> Reply {
        let is_election =
            matches!(&call, RaftCall::Vote(ask) | RaftCall::PreVote(ask) if !ask.transfer);
        let is_led = || is_election && self.leader_contact.lease_resumed(self.runtime.now().mono);
        if is_led() {
            return Reply::Refused(Refused::Led);
        }
        let reply = self.handle(call, payload).await;
        // An append may have overtaken the request.
        if is_led() {
            Reply::Refused(Refused::Led)
        } else {
            reply
        }
    }

    async fn handle(&self, call: RaftCall, payload: Bytes) -> Reply {
        if self.is_broken() || !self.fork_guard.admits_call(self, &call) {
            return Reply::Refused(Refused::Stopping);
        }
        if let RaftCall::ReadPages { key, pages } = call {
            let read = crate::repair::serve(&self.state, key, pages).await;
            let read = read.filter(|_| !self.is_held_back());
            return read.map_or(Reply::Refused(Refused::PayloadUnavailable), Reply::Raft);
        }
        if !matches!(call, RaftCall::PreVote(_)) {
            self.wake(RAFT_ELECTION_MIN);
        } else if self.honours_lease(self.runtime.now().mono) {
            return Reply::Refused(Refused::Led);
        }
        if let Some(vote) = call.confirms() {
            self.note_leader(vote.leader_id.term);
            self.campaign_delay.end_rounds(vote.leader_id.term);
        }
        let raft = self.resumed_raft().await;
        let asked = self.witness.reported();
        let in_doubt = self.hold.is_on();
        let answered = match call {
            RaftCall::Vote(ask) | RaftCall::PreVote(ask)
                if self.runtime.now().mono < self.no_votes_before && !ask.transfer =>
            {
                Err(Refused::JustStarted)
            }
            RaftCall::Vote(ask) => raft.vote(self.vote_request(&ask)).await.map_or_else(
                |_| Err(Refused::Stopping),
                |response| {
                    if response.vote_granted {
                        self.campaign_delay
                            .join_round(ask.vote.leader_id.term, self.allowance());
                        self.witness.report(&Granted {
                            group: self.group,
                            replica: self.id,
                            vote: ask.vote,
                            is_transfer: ask.transfer,
                            asked,
                        });
                    }
                    Ok(self.vote_reply(response, in_doubt))
                },
            ),
            RaftCall::PreVote(ask) => raft.pre_vote(self.vote_request(&ask)).await.map_or_else(
                |_| Err(Refused::Stopping),
                |mut response| {
                    if response.vote_granted {
                        response.vote_granted = self.campaign_delay.yield_to(
                            ReplicaId(ask.vote.leader_id.voted_for),
                            self.round_trip(),
                            self.allowance(),
                        );
                    }
                    Ok(self.vote_reply(response, in_doubt))
                },
            ),
            RaftCall::Append(head) => {
                let (term, now) = (head.vote.leader_id.term, self.runtime.now().mono);
                self.leader_contact.note_commit(term, head.commit, now);
                let acknowledged = head.acknowledged;
                match append_request(head, payload) {
                    Ok(request) => self.append(request, acknowledged).await,
                    Err(error) => {
                        tracing::warn!(%error, "a peer's append is damaged");
                        Err(Refused::NotYours)
                    }
                }
            }
            RaftCall::Transfer { to, .. } if ReplicaId(to).is_witness() => Err(Refused::NotYours),
            RaftCall::Transfer { from, to, last } => {
                let request = TransferLeaderRequest::new(from, to, last);
                crate::transfer::handle(&raft, request).await
            }
            call => self.inbound.handle(&raft, call, payload).await,
        };
        if self.is_broken() {
            return Reply::Refused(Refused::Stopping);
        }
        answered.map_or_else(Reply::Refused, Reply::Raft)
    }

    /// Raft rejects the messages of a deposed leader, so they renew no lease. They may trickle in for seconds, and must not
    /// postpone an election.
    fn note_leader(&self, term: u64) {
        if term >= self.term() {
            self.leader_contact
                .heard_from(term, self.runtime.now().mono);
        }
    }

    fn vote_request(&self, ask: &VoteAsk) -> VoteRequest<TypeConfig<R>> {
        let mut request = VoteRequest::new(ask.vote, ask.last);
        // The message does not name the leader that has transferred. It is that of the term before the candidate's.
        request.leadership_transfer_from = ask.transfer.then(|| {
            let leader = self.metrics().borrow_watched().vote.leader_id.voted_for;
            Vote::new_committed(ask.vote.leader_id.term.saturating_sub(1), leader)
        });
        request
    }

    fn vote_reply(&self, response: VoteResponse<TypeConfig<R>>, in_doubt: bool) -> RaftReply {
        RaftReply::Vote {
            vote: response.vote,
            granted: response.vote_granted,
            last: response.last_log_id,
            in_doubt,
            silence: self.leader_contact.silence(self.runtime.now().mono),
        }
    }

    /// The bytes received of an incomplete snapshot.
    pub fn received_bytes(&self) -> u64 {
        self.inbound.received()
    }

    /// Whether a snapshot for this replica has recently failed for lack of disk space.
    #[must_use]
    pub fn snapshot_lacks_space(&self) -> bool {
        self.inbound.lacks_space()
    }

    /// Deletes any incomplete snapshot, because the replica is being destroyed.
    pub async fn drop_staged(&self) {
        self.inbound.close().await;
    }

    async fn append(
        &self,
        mut request: AppendEntriesRequest<TypeConfig<R>>,
        acknowledged: Option<LogId>,
    ) -> Result<RaftReply, Refused> {
        if self.state.refuses_append(request.last_log_id()) {
            return Err(Refused::Overloaded);
        }
        self.hold
            .note_commit(request.vote.leader_id.term, request.leader_commit);
        request.leader_commit = self.state.to_apply(request.leader_commit);
        let raft = self.raft();
        let appending = std::pin::pin!(raft.append_entries(request));
        let Either::Right((Ok(response), _)) = select(self.consensus.closing(), appending).await
        else {
            return Err(Refused::Stopping);
        };
        let matching = response.as_ref().ok().copied().flatten();
        if !may_acknowledge(&self.state, matching).await {
            return Err(Refused::Stopping);
        }
        if self.hold.is_caught_up(matching) {
            self.let_go();
        }
        Ok(RaftReply::Append(response.map_err(|error| match error {
            AppendError::HigherVote(vote) => AppendStop::HigherVote(vote),
            AppendError::Conflict { log_id, .. } => self.conflict(log_id, acknowledged),
        })))
    }

    /// Opens a stream of appends whose results go back over `conn` until it ends.
    #[must_use]
    pub fn open_stream(&self, conn: Arc<Conn>, stream: u64) -> AppendSender<R> {
        let (sender, requests) = mpsc::unbounded();
        let (hold, leader_contact) = (Arc::clone(&self.hold), Arc::clone(&self.leader_contact));
        let promised = Arc::new(Mutex::new(None));
        let latest = Arc::clone(&promised);
        let (log, follower) = (self.state.log.clone(), self.clone());
        let (requests, is_overloaded) = until_overloaded(requests, self.state.clone());
        let requests = requests.map(move |(mut request, acknowledged): Append<R>| {
            follower.wake(RAFT_ELECTION_MIN);
            let (term, now) = (request.vote.leader_id.term, log.runtime().now().mono);
            follower.note_leader(term);
            leader_contact.note_commit(term, request.leader_commit, now);
            hold.note_commit(request.vote.leader_id.term, request.leader_commit);
            request.leader_commit = follower.state.to_apply(request.leader_commit);
            let mut promised = latest.lock();
            *promised = acknowledged.max(*promised);
            request
        });
        let broken = Arc::clone(&self.broken);
        let is_sound = move |_: &_| std::future::ready(!broken.load(Ordering::Acquire));

        let replica = self.clone();
        self.runtime.spawn(async move {
            replica.wake(RAFT_ELECTION_MIN);
            // Held for as long as the stream lasts.
            let raft = replica.resumed_raft().await;
            let mut results = std::pin::pin!(raft.stream_append(requests.take_while(is_sound)));
            let mut closing = replica.consensus.closing();
            loop {
                let result = match select(&mut closing, results.next()).await {
                    Either::Left(_) => Err(Fatal::Stopped),
                    Either::Right((Some(result), _)) => result,
                    Either::Right((None, _)) => {
                        if is_overloaded.load(Ordering::Acquire) {
                            let result = Err(AppendStop::Refused(Refused::Overloaded));
                            let _ = conn.send(&Message::Appended { stream, result }, vec![]);
                        }
                        break;
                    }
                };
                let mut result = match result {
                    Ok(Ok(matching)) if may_acknowledge(&replica.state, matching).await => {
                        Ok(matching)
                    }
                    Ok(Ok(_)) => Err(AppendStop::Refused(Refused::Stopping)),
                    Ok(Err(AppendError::Conflict { log_id, .. })) => {
                        let promised = *promised.lock();
                        Err(replica.conflict(log_id, promised))
                    }
                    Ok(Err(AppendError::HigherVote(vote))) => Err(AppendStop::HigherVote(vote)),
                    Err(_) => Err(AppendStop::Refused(Refused::Stopping)),
                };
                if replica.is_broken() {
                    result = Err(AppendStop::Refused(Refused::Stopping));
                }
                if result.is_ok_and(|matching| replica.hold.is_caught_up(matching)) {
                    replica.let_go();
                }
                let ends = result.is_err();
                if conn
                    .send(&Message::Appended { stream, result }, vec![])
                    .is_err()
                    || ends
                {
                    break;
                }
            }
        });
        sender
    }

    /// Shuts it down. Its log and state stay.
    pub async fn close(&self) {
        // Removes it from the coalesced heartbeats.
        self.wake(Duration::ZERO);
        self.consensus.close().await;
    }
}
