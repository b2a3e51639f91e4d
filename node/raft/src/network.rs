//! Sends a leader's or candidate's Raft requests over the connection between two nodes.
//!
//! It translates openraft's calls and sets their deadlines. [`Links`] finds the node. Nothing here retries: openraft
//! does, with its own backoff.

mod append_stream;
mod backlog;
mod chain;
mod difference_sender;
pub mod fetch;
mod snapshot_sender;
mod witness;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft_rt::watch::WatchReceiver as _;
use openraft_rt::{AsyncRuntime, BoxFuture, BoxStream};
use parking_lot::Mutex;
use polyfs_net::conn::{Appended, Channel, Conn};
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{
    AppendHead, AppendStop, Call, Ends, EntryHead, RaftCall, RaftReply, Reply, TransferRefusal,
    VoteAsk,
};
use polyfs_replication::allowance::Allowance;
use polyfs_replication::ballot::{Grant, Round};
use polyfs_replication::route::STALL;
use polyfs_schema::codec::DecodeError;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::{DISTANT, RAFT_ELECTION_MIN, RAFT_HEARTBEAT, REQUEST_DEADLINE};

use self::append_stream::AppendStream;
pub use self::backlog::Backlogs;
use self::chain::Chain;
use super::ballot::Ballot;
use super::campaign_delay::CampaignDelay;
use super::confirmations::Confirmations;
use super::consensus::IsHibernating;
use super::followers::{Followers, StreamId};
use super::fork_guard::ForkGuard;
use super::hold::Hold;
use super::leader_contact::LeaderContact;
use super::log::GroupLog;
use super::log_driver::SharedLog;
use super::rate_limit::RateLimiter;
use super::replica::ReplicaContext;
use super::snapshot::{Snapshot, SnapshotOf};
use super::state::GroupState;
use super::types::{
    Entry, LogId, Membership, TypeConfig, Vote, entry_bytes, join_entry, log_id, split_entry,
};

type Config<R> = TypeConfig<R>;
type Request<R> = AppendEntriesRequest<Config<R>>;
type AppendItem<R> = Result<AppendResult<Config<R>>, RPCError<Config<R>>>;

/// An append this large may cost more than asking whether the follower needs it.
const WORTH_ASKING_BYTES: usize = 256 << 10;

/// A vote counts however late it is, as long as its round lasts. This only bounds the request's life.
const VOTE_DEADLINE: Duration = Duration::from_secs(24);

/// Creates a [`Network`] for each other replica of a group.
pub struct Networks<R: Runtime> {
    links: Links<R>,
    log: SharedLog<R>,
    state: GroupState<R>,
    group: GroupId,
    me: ReplicaId,
    followers: Arc<Mutex<Followers>>,
    chain: Arc<Mutex<Chain>>,
    backlogs: Backlogs,
    pace: RateLimiter,
    ballot: Arc<Ballot>,
    hold: Arc<Hold>,
    fork_guard: Arc<ForkGuard<R>>,
    campaign_delay: Arc<CampaignDelay<R>>,
    leader_contact: Arc<LeaderContact>,
    confirmations: Arc<Confirmations>,
    is_hibernating: IsHibernating<R>,
}

impl<R: Runtime> Networks<R> {
    /// The factory for the replica `me`. `hold` and `campaign_delay` restrict its campaigns, and `leader_contact` records its votes and
    /// its messages as leader.
    #[must_use]
    pub(super) fn new(
        context: &ReplicaContext<R>,
        state: &GroupState<R>,
        fork_guard: &Arc<ForkGuard<R>>,
        me: ReplicaId,
        hold: &Arc<Hold>,
        campaign_delay: &Arc<CampaignDelay<R>>,
        leader_contact: &Arc<LeaderContact>,
        confirmations: &Arc<Confirmations>,
        is_hibernating: IsHibernating<R>,
    ) -> Self {
        Self {
            links: context.links.clone(),
            log: context.log.clone(),
            backlogs: context.backlogs.clone(),
            pace: context.pace.clone(),
            state: state.clone(),
            group: state.group,
            fork_guard: Arc::clone(fork_guard),
            me,
            followers: Arc::default(),
            chain: Arc::default(),
            ballot: Arc::default(),
            hold: Arc::clone(hold),
            campaign_delay: Arc::clone(campaign_delay),
            leader_contact: Arc::clone(leader_contact),
            confirmations: Arc::clone(confirmations),
            is_hibernating,
        }
    }

    fn network(&self, target: u64, heartbeat: bool) -> Network<R> {
        let ends = Ends {
            group: self.group,
            from: self.me,
            to: ReplicaId(target),
        };
        Network {
            links: self.links.clone(),
            log: self.log.clone(),
            state: self.state.clone(),
            followers: Arc::clone(&self.followers),
            chain: Arc::clone(&self.chain),
            backlogs: self.backlogs.clone(),
            pace: self.pace.clone(),
            ballot: Arc::clone(&self.ballot),
            hold: Arc::clone(&self.hold),
            fork_guard: Arc::clone(&self.fork_guard),
            campaign_delay: Arc::clone(&self.campaign_delay),
            leader_contact: Arc::clone(&self.leader_contact),
            confirmations: Arc::clone(&self.confirmations),
            is_hibernating: self.is_hibernating.clone(),
            ends,
            heartbeat,
            applied_at_start: self.state.record().applied,
        }
    }
}

impl<R: Runtime> RaftNetworkFactory<Config<R>> for Networks<R> {
    type Network = Network<R>;

    async fn new_client(&mut self, target: u64, _: &()) -> Network<R> {
        self.network(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &()) -> Network<R> {
        self.network(target, true)
    }
}

/// The route from one replica to another.
#[derive(Clone)]
pub struct Network<R: Runtime> {
    pub(super) links: Links<R>,
    pub(super) log: SharedLog<R>,
    pub(super) state: GroupState<R>,
    followers: Arc<Mutex<Followers>>,
    chain: Arc<Mutex<Chain>>,
    backlogs: Backlogs,
    pub(super) pace: RateLimiter,
    ballot: Arc<Ballot>,
    hold: Arc<Hold>,
    fork_guard: Arc<ForkGuard<R>>,
    campaign_delay: Arc<CampaignDelay<R>>,
    leader_contact: Arc<LeaderContact>,
    confirmations: Arc<Confirmations>,
    is_hibernating: IsHibernating<R>,
    pub(super) ends: Ends,
    heartbeat: bool,
    /// The last applied entry when replication began, so part of this leader's log. `None` once the follower was asked for it.
    applied_at_start: Option<LogId>,
}

/// The error of a leader whose disk is stalled.
const DISK_STALLED: &str = "disk stalled or full; giving up leadership";

/// Whether a leader must stop sending (P2). Any message renews its followers' leases, and the group can commit without
/// its disk, so a leader with a stalled disk would never be replaced otherwise.
fn must_stop_sending<R: Runtime>(log: &SharedLog<R>, group: GroupId) -> bool {
    log.stands_still(group)
}

pub(super) fn unreachable_because<R: Runtime>(why: &str) -> Unreachable<Config<R>> {
    Unreachable::new(&io::Error::other(why.to_owned()))
}

fn unreachable_rpc<R: Runtime>(why: &str) -> RPCError<Config<R>> {
    RPCError::Unreachable(unreachable_because(why))
}

impl<R: Runtime> Network<R> {
    /// The connection to the other replica's node. If there is none, dialling begins.
    ///
    /// # Errors
    /// The reason that there is no usable connection.
    pub(super) fn conn(&self) -> Result<Arc<Conn>, &'static str> {
        if must_stop_sending(&self.log, self.ends.group) {
            return Err(DISK_STALLED);
        }
        let node = self.links.node_of(self.ends.group, self.ends.to);
        let node = node.ok_or("the replica's node is unknown")?;
        self.links
            .to(node)
            .ok_or("no connection to the replica's node")
    }

    /// Waits until this leader hibernates, or until it does not.
    fn until_hibernating(&self, wanted: bool) -> impl Future<Output = ()> + Send + use<R> {
        let mut is_hibernating = self.is_hibernating.clone();
        // An error means that the replica is gone.
        async move {
            let _ = is_hibernating.wait_until(|it| *it == wanted).await;
        }
    }

    /// Counts the other replica among the followers.
    fn followed(&self) -> StreamId {
        let Ends { group, to, .. } = self.ends;
        let node = self.links.node_of(group, to).unwrap_or_default();
        let distance = node.0.wrapping_sub(self.links.me().node.0);
        self.followers.lock().follows(to, distance)
    }

    /// Sends a request and waits for `deadline` plus two round trips. A snapshot piece's deadline starts once it is sent.
    pub(super) async fn ask(
        &self,
        body: RaftCall,
        payload: Vec<Bytes>,
        deadline: Duration,
    ) -> Result<RaftReply, String> {
        let conn = self.conn()?;
        self.fork_guard.before_call(&conn, self.ends, &body);
        if let Some(vote) = body.confirms() {
            let now = self.log.runtime().now().mono;
            self.leader_contact.sends(vote.leader_id.term, now);
            self.campaign_delay.end_rounds(vote.leader_id.term);
        }
        // A follower acknowledges a heartbeat without its disk.
        let extra = match self.heartbeat {
            true => self.allowance().request(),
            false => self.allowance().commit(),
        };
        let deadline = deadline + conn.stats().round_trip * 2 + extra;
        let is_bulk = body.is_bulk();
        let asked = conn.call(
            Call::Raft {
                ends: self.ends,
                body,
            },
            payload,
        );
        let (mut asked, mut was_queued) = (std::pin::pin!(asked), is_bulk);
        let answer = loop {
            let answer = R::Async::timeout(deadline, &mut asked).await;
            if answer.is_ok() || !was_queued {
                break answer;
            }
            was_queued = conn.queued_in(Channel::Snapshots) > 0;
        };
        match answer {
            Ok(Ok((Reply::Raft(reply), _))) => Ok(reply),
            Ok(Ok((Reply::Refused(refused), _)) | Err(refused)) => Err(refused.to_string()),
            Ok(Ok(_)) => Err("unexpected response type".into()),
            Err(_) => Err("timed out".into()),
        }
    }

    /// The round trip to the other replica; zero without a connection.
    pub(super) fn round_trip(&self) -> Duration {
        self.conn()
            .map_or(Duration::ZERO, |conn| conn.stats().round_trip)
    }

    /// The delays that requests to the other replica must allow for.
    fn allowance(&self) -> Allowance {
        let node = self.links.node_of(self.ends.group, self.ends.to);
        self.log.detector().allowance_for(node)
    }

    /// Whether this follower has stopped responding, like so many others that no quorum is left. They may still receive, and
    /// heartbeats would then keep them from electing a leader that hears them.
    fn is_deaf(&self) -> bool {
        let Ends { group, from, to } = self.ends;
        // Each further heartbeat postpones the election, so one that has timed out is the last.
        let limit = match self.allowance().pipelines_heartbeats(self.round_trip()) {
            true => STALL,
            false => RAFT_HEARTBEAT * 7 / 4 + self.allowance().request(),
        };
        let is_heard = |voter: &ReplicaId| {
            let conn = || self.links.to(self.links.node_of(group, *voter)?);
            *voter == from || conn().is_some_and(|it| !it.is_unanswered_for(limit.min(STALL)))
        };
        !is_heard(&to) && {
            let voters = self.state.voters();
            voters.iter().filter(|it| is_heard(it)).count() * 2 <= voters.len()
        }
    }

    /// Sends a heartbeat. One to a distant or slow follower that keeps answering is acknowledged provisionally.
    async fn send_heartbeat(&self, request: Request<R>) -> AppendItem<R> {
        if self.conn().is_ok() && self.is_deaf() {
            self.confirmations.failed(self.ends.to);
            return Err(unreachable_rpc("no quorum responds; giving up leadership"));
        }
        let (now, round_trip) = (self.log.runtime().now().mono, self.round_trip());
        let (term, allowance) = (request.vote.leader_id.term, self.allowance());
        let lately = now - (RAFT_ELECTION_MIN + round_trip * 2 + allowance.request());
        if !allowance.pipelines_heartbeats(round_trip)
            || !self.confirmations.is_following(self.ends.to, term, lately)
        {
            return self.await_heartbeat(&request, RAFT_HEARTBEAT * 2).await;
        }
        self.confirmations.note_provisional(now);
        let (network, matching) = (self.clone(), request.prev_log_id);
        self.log
            .runtime()
            .spawn(async move { drop(network.await_heartbeat(&request, RAFT_ELECTION_MIN).await) });
        Ok(Ok(matching))
    }

    async fn await_heartbeat(&self, request: &Request<R>, deadline: Duration) -> AppendItem<R> {
        let sent = self.confirmations.stamp(self.log.runtime().now().mono);
        let item = self.append_alone(request, deadline).await;
        match item {
            Ok(Ok(_)) => {
                self.confirmations
                    .accepted(self.ends.to, request.vote.leader_id.term, sent)
            }
            Ok(Err(_)) | Err(_) => self.confirmations.failed(self.ends.to),
        }
        item
    }

    /// Whether the leader, or the result of an election, may only be late.
    fn expects_leader(&self) -> bool {
        let (now, allowance) = (
            self.log.runtime().now().mono,
            self.log.detector().allowance(),
        );
        let is_gone = self.leader_contact.is_leader_gone();
        let wait = allowance.leader_wait(self.round_trip(), is_gone);
        self.campaign_delay.awaits_round() || self.leader_contact.had_contact_since(now - wait)
    }

    /// The last entry of `request`, if the follower has it durably and need not be sent it.
    ///
    /// A new leader's openraft finds the end of a follower's log by sending real entries, one request at a time, and commits
    /// nothing meanwhile. An empty append shows as much, and usually covers the whole search.
    async fn already_replicated(
        &mut self,
        request: &Request<R>,
    ) -> Result<Option<LogId>, RPCError<Config<R>>> {
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return Ok(None);
        };
        let is_inherited = last.committed_leader_id().term < request.vote.leader_id.term;
        let is_large = request.entries.iter().map(entry_bytes).sum::<usize>() >= WORTH_ASKING_BYTES;
        if !is_inherited || (!is_large && self.round_trip() < DISTANT) {
            return Ok(None);
        }
        if self.applied_at_start.is_some() {
            self.probe(request, self.applied_at_start).await?;
            self.applied_at_start = None;
        }
        if is_large {
            self.probe(request, Some(last)).await?;
        }
        Ok((self.acknowledged(request.vote) >= Some(last)).then_some(last))
    }

    fn acknowledged(&self, vote: Vote) -> Option<LogId> {
        self.followers.lock().acknowledged.by(self.ends.to, vote)
    }

    /// Asks the follower to acknowledge the log up to `end`, unless it has done so.
    async fn probe(
        &self,
        request: &Request<R>,
        end: Option<LogId>,
    ) -> Result<(), RPCError<Config<R>>> {
        if self.acknowledged(request.vote) < end {
            let empty = Request::<R> {
                vote: request.vote,
                prev_log_id: end,
                entries: Vec::new(),
                leader_commit: request.leader_commit,
            };
            // After a conflict or a higher vote the real request is sent, and openraft gets its response.
            let _ = self.append_alone(&empty, REQUEST_DEADLINE).await?;
        }
        Ok(())
    }

    /// Sends one append outside a stream.
    async fn append_alone(&self, request: &Request<R>, deadline: Duration) -> AppendItem<R> {
        let (to, vote) = (self.ends.to, request.vote);
        let acknowledged = self.followers.lock().acknowledged.by(to, vote);
        let (head, payload) = append_head(request, acknowledged);
        let asked = self.ask(RaftCall::Append(head), payload, deadline).await;
        match asked {
            Ok(RaftReply::Append(result)) => {
                if let Ok(Some(matching)) = result {
                    let mut followers = self.followers.lock();
                    followers.acknowledged.note(to, vote, matching);
                }
                stream_result(result)
            }
            Ok(_) => Err(unreachable_rpc("unexpected response type")),
            Err(why) => Err(unreachable_rpc(&why)),
        }
    }

    /// Whether a granted vote counts. If either side may have lost acknowledged entries, waits for every voter's vote.
    async fn counts(&self, ask: &VoteAsk, is_binding: bool, voter_in_doubt: bool) -> bool {
        let term = ask.vote.leader_id.term;
        let round = Round { term, is_binding };
        self.ballot.grant(round, self.ends.to);
        let grant = Grant {
            voter_in_doubt,
            candidate_in_doubt: self.hold.is_on(),
            is_transfer: ask.transfer,
        };
        if !grant.needs_unanimity() {
            return true;
        }
        let log = GroupLog::new(self.log.clone(), self.ends.group);
        let memberships = log.in_force(&self.state.record().membership).await;
        let Ok(memberships) = memberships else {
            return false;
        };
        // openraft asks only the voters of the last membership. Every change is joint, so they include a majority of
        // one half of the membership before.
        let voters = memberships
            .last()
            .into_iter()
            .flat_map(Membership::voter_ids);
        let others = voters.map(ReplicaId).filter(|id| *id != self.ends.from);
        let is_unanimous = self.ballot.unanimity(round, others.collect()).await;
        if is_unanimous && is_binding {
            self.hold.end();
        }
        is_unanimous
    }

    async fn ask_vote(
        &self,
        ask: VoteAsk,
        binds: bool,
        deadline: Duration,
    ) -> Result<VoteResponse<Config<R>>, RPCError<Config<R>>> {
        if self.ends.from.is_witness() {
            return Err(unreachable_rpc("a witness replica never campaigns"));
        }
        let body = if binds {
            let allowance = self.log.detector().allowance();
            self.campaign_delay
                .join_round(ask.vote.leader_id.term, allowance);
            tracing::info!(group = %self.ends.group, term = ask.vote.leader_id.term, "requesting a vote");
            RaftCall::Vote(ask)
        } else {
            // The voter may not have received the transfer. The vote that follows is an ordinary one.
            let term = ask.vote.leader_id.term.saturating_sub(1);
            let transfer = self.leader_contact.is_abandoned(term);
            RaftCall::PreVote(VoteAsk { transfer, ..ask })
        };
        match self.ask(body, vec![], deadline).await {
            Ok(RaftReply::Vote {
                vote,
                granted,
                last,
                in_doubt,
                silence,
            }) => {
                if binds && (granted || vote == ask.vote) {
                    let now = self.log.runtime().now().mono;
                    self.leader_contact
                        .granted(ask.vote.leader_id.term, silence, now);
                }
                let patience = deadline
                    + self.links.round_trip_in(self.ends.group) * 2
                    + self.allowance().commit();
                let counts = self.counts(&ask, binds, in_doubt);
                if granted && !R::Async::timeout(patience, counts).await.unwrap_or(false) {
                    return Err(unreachable_rpc(
                        "this vote counts only in a unanimous election",
                    ));
                }
                if !ask.transfer
                    && self
                        .leader_contact
                        .lease_resumed(self.log.runtime().now().mono)
                {
                    return Err(unreachable_rpc("the leader is reachable again"));
                }
                Ok(VoteResponse::new(
                    vote,
                    reported_last(last, ask.last),
                    granted,
                ))
            }
            Ok(_) => Err(unreachable_rpc("unexpected response type")),
            Err(why) => Err(unreachable_rpc(&why)),
        }
    }
}

/// The voter's last log ID as reported to openraft, capped at the candidate's. openraft delays its next election by 1.6
/// s after it sees a longer log, so that the other replica can win. That is needless: pre-votes are harmless, and the
/// longer log may be that of the failed leader.
fn reported_last(voter: Option<LogId>, candidate: Option<LogId>) -> Option<LogId> {
    voter.min(candidate)
}

fn vote_ask<R: Runtime>(request: &VoteRequest<Config<R>>) -> VoteAsk {
    VoteAsk {
        vote: request.vote,
        last: request.last_log_id,
        transfer: request.leadership_transfer_from.is_some(),
    }
}

/// Splits a request into its header and its entries' payloads. `acknowledged` is how far the follower has acknowledged.
fn append_head<R: Runtime>(
    request: &Request<R>,
    acknowledged: Option<LogId>,
) -> (AppendHead, Vec<Bytes>) {
    let mut payloads = Vec::new();
    let entries = request.entries.iter().map(|entry| {
        let (head, payload) = split_entry(entry);
        let payload_bytes = u32::try_from(payload.len()).expect("an entry is bounded");
        if !payload.is_empty() {
            payloads.push(payload);
        }
        let (term, index) = (
            entry.log_id.committed_leader_id().term,
            entry.log_id.index(),
        );
        EntryHead {
            term,
            index,
            head,
            payload_bytes,
        }
    });
    let entries = entries.collect();
    let head = AppendHead {
        vote: request.vote,
        prev: request.prev_log_id,
        commit: request.leader_commit,
        acknowledged,
        entries,
    };
    (head, payloads)
}

/// Joins a header and a frame's payload into a request.
///
/// # Errors
/// If they do not match.
pub fn append_request<R: Runtime>(
    head: AppendHead,
    payload: Bytes,
) -> Result<Request<R>, DecodeError> {
    Ok(AppendEntriesRequest {
        vote: head.vote,
        prev_log_id: head.prev,
        leader_commit: head.commit,
        entries: join_entries(head.entries, payload)?,
    })
}

/// Joins entry heads and a frame's payload, which holds their payloads in order.
///
/// # Errors
/// If they do not match.
pub fn join_entries(heads: Vec<EntryHead>, mut payload: Bytes) -> Result<Vec<Entry>, DecodeError> {
    let mut entries = Vec::with_capacity(heads.len());
    for entry in heads {
        let bytes = usize::try_from(entry.payload_bytes).expect("usize has at least 32 bits");
        if bytes > payload.len() {
            return Err(DecodeError::Invalid("append"));
        }
        let own = payload.split_to(bytes);
        entries.push(join_entry(
            log_id(entry.term, entry.index),
            entry.head,
            own,
        )?);
    }
    if !payload.is_empty() {
        return Err(DecodeError::Trailing("append", payload.len()));
    }
    Ok(entries)
}

fn stream_result<R: Runtime>(result: Appended) -> AppendItem<R> {
    match result {
        Ok(matching) => Ok(Ok(matching)),
        Err(AppendStop::Conflict(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
        Err(AppendStop::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote))),
        Err(AppendStop::Refused(refused)) => Err(unreachable_rpc(&refused.to_string())),
    }
}

impl<R: Runtime> RaftNetworkV2<Config<R>> for Network<R> {
    type SnapshotData = Snapshot<R>;

    async fn append_entries(&mut self, request: Request<R>, option: RPCOption) -> AppendItem<R> {
        self.append_alone(&request, option.hard_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendItem<R>>, RPCError<Config<R>>>>
    where
        S: Stream<Item = Request<R>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // openraft would retry an absent member forever.
            self.until_hibernating(false).await;
            let mut input = witness::prepare(self, input);
            let Some(request) = input.next().await else {
                return Ok(Box::pin(futures::stream::empty()) as BoxStream<'s, _>);
            };
            if self.heartbeat {
                // A heartbeat is not worth a stream.
                let item = self.send_heartbeat(request).await;
                return Ok(Box::pin(futures::stream::iter([item])) as BoxStream<'s, _>);
            }
            if let Some(last) = self.already_replicated(&request).await? {
                self.confirmations
                    .note_provisional(self.log.runtime().now().mono);
                let item: AppendItem<R> = Ok(Ok(Some(last)));
                return Ok(Box::pin(futures::stream::iter([item])) as BoxStream<'s, _>);
            }
            let pipe = AppendStream::open(self, &request, input)?;
            let items = futures::stream::unfold(pipe, |mut pipe| async move {
                pipe.next().await.map(|item| (item, pipe))
            });
            // A follower cannot hibernate while it has a stream.
            Ok(Box::pin(items.take_until(self.until_hibernating(true))) as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Config<R>>,
        _: RPCOption,
    ) -> Result<VoteResponse<Config<R>>, RPCError<Config<R>>> {
        self.ask_vote(vote_ask(&request), true, VOTE_DEADLINE).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Config<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config<R>>, RPCError<Config<R>>> {
        if self.campaign_delay.is_yielding() || self.campaign_delay.lacks_permit() {
            return Err(unreachable_rpc("yielding to another candidate"));
        }
        if self.expects_leader() {
            return Err(unreachable_rpc("the leader may only be late"));
        }
        let answer = self.ask_vote(vote_ask(&request), false, option.hard_ttl());
        let answer = answer.await?;
        if answer.vote_granted && self.expects_leader() {
            return Err(unreachable_rpc("the pre-vote is outdated"));
        }
        if answer.vote_granted
            && !self
                .campaign_delay
                .accept_pre_vote(self.ends.from, self.ends.to)
        {
            return Err(unreachable_rpc(
                "another candidate started at the same time",
            ));
        }
        Ok(answer)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<R>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Config<R>>, StreamingError<Config<R>>> {
        if *self.is_hibernating.borrow_watched() {
            // Its view retains freed space.
            drop(snapshot);
            self.until_hibernating(false).await;
            return Err(unreachable_because::<R>("the leader has hibernated").into());
        }
        snapshot_sender::send(self, vote, snapshot, cancel).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Config<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config<R>>, RPCError<Config<R>>> {
        self.leader_contact
            .transfers(request.from_leader().leader_id.term);
        self.followers.lock().transferred = Some(*request.from_leader());
        let body = RaftCall::Transfer {
            from: *request.from_leader(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied(),
        };
        match self.ask(body, vec![], option.hard_ttl()).await {
            Ok(RaftReply::Transfer(Ok(()))) => Ok(Ok(())),
            Ok(RaftReply::Transfer(Err(refusal))) => Ok(Err(match refusal {
                TransferRefusal::VoteChanged { expected, actual } => {
                    TransferLeaderError::VoteChanged { expected, actual }
                }
                TransferRefusal::LogNotFlushed { expected, actual } => {
                    TransferLeaderError::LogNotFlushed { expected, actual }
                }
            })),
            Ok(_) => Err(unreachable_rpc("unexpected response type")),
            Err(why) => Err(unreachable_rpc(&why)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voters_log_is_never_reported_as_longer_than_the_candidates() {
        let (short, long) = (Some(log_id(1, 5)), Some(log_id(2, 3)));
        assert_eq!(reported_last(long, short), short);
        assert_eq!(reported_last(short, long), short);
    }
}
