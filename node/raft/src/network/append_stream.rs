//! A leader's stream of appends to one follower.
//!
//! It decides when each request is sent. [`Followers`] and [`Backlog`] decide whether the follower can wait. Requests may be
//! merged or superseded, because openraft dates a response by the first request that reached its log position.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::RPCError;
use openraft_rt::{AsyncRuntime, Instant as _, Select3};
use parking_lot::Mutex;
use polyfs_net::conn::{Appended, Channel, Conn, Peer};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{AppendHead, Ends, Message, Refused};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{EXTENT_PAYLOAD_BYTES_MIN, REQUEST_DEADLINE, SEND_QUEUE_BYTES_MAX};
use polyfs_schema::raft::PayloadSource;
use polyfs_store::wal::Pressure;

use super::backlog::{Append, Backlog};
use super::chain::{ChainLink, Delivery};
use super::{
    AppendItem, Config, DISK_STALLED, Network, Request, append_head, must_stop_sending,
    stream_result, unreachable_rpc,
};
use crate::alarm::Alarm;
use crate::batch_timers::BatchTimers;
use crate::followers::{Electorate, Followers, StreamId};
use crate::leader_contact::LeaderContact;
use crate::log_driver::SharedLog;
use crate::state::GroupState;
use crate::types::{Entry, LogId, Vote, entry_bytes};

/// How often a backlog or a deferred request is reconsidered.
const REVIEW_INTERVAL: Duration = Duration::from_millis(8);

/// The timer of a stream that has nothing to wait for.
const IDLE: Duration = Duration::from_secs(3600);

/// After a request with this many bytes or entries, the next is sent at once: the follower may be catching up.
const LARGE_BYTES: usize = 256 << 10;
const MANY_ENTRIES: usize = 64;

/// A stream does not rest for this long after a large request: the preferred follower may be behind with bulk data.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// The most requests in flight.
pub(super) const WINDOW: usize = 32;
/// A stream with this much unsent waits for a response before it queues more.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// A stream fails after so many checks without progress, one per [`REQUEST_DEADLINE`], and later if disks are slow.
const STALLED_CHECKS_MAX: u32 = 5;

/// The sending end of a stream on its connection; closes it when dropped.
struct StreamSender {
    conn: Arc<Conn>,
    ends: Ends,
    stream: u64,
}

impl StreamSender {
    fn node(&self) -> Option<NodeId> {
        match self.conn.peer() {
            Peer::Node(peer) => Some(peer.node),
            Peer::Mount => None,
        }
    }

    fn queued(&self) -> usize {
        self.conn.queued_in(Channel::Stream(self.stream))
    }

    /// Leaves space in the connection's queue for the streams of other groups.
    fn is_full(&self) -> bool {
        let own = self.queued();
        own >= QUEUED_BYTES_MAX || (own > 0 && self.conn.stats().queued >= SEND_QUEUE_BYTES_MAX / 4)
    }

    fn send(
        &self,
        head: AppendHead,
        payload: Vec<Bytes>,
        source: Option<PayloadSource>,
    ) -> Result<(), Refused> {
        let (ends, stream) = (self.ends, self.stream);
        match source {
            None => self
                .conn
                .send(&Message::Append { ends, stream, head }, payload),
            Some(source) => {
                let message = Message::ForwardedAppend {
                    ends,
                    stream,
                    head,
                    source,
                };
                self.conn.send(&message, vec![])
            }
        }
    }
}

impl<R: Runtime, S> Drop for AppendStream<R, S> {
    fn drop(&mut self) {
        self.followers.lock().remove_stream(self.id);
    }
}

impl Drop for StreamSender {
    fn drop(&mut self) {
        self.conn.close_stream(self.stream);
    }
}

/// A pipelined stream of appends. Results arrive in the order of the requests.
pub(super) struct AppendStream<R: Runtime, S> {
    sender: StreamSender,
    /// The sending leadership. openraft opens a new stream for each.
    vote: Vote,
    log: SharedLog<R>,
    state: GroupState<R>,
    id: StreamId,
    followers: Arc<Mutex<Followers>>,
    leader_contact: Arc<LeaderContact>,
    /// When the stream was last checked for progress.
    checked: <R::Async as AsyncRuntime>::Instant,
    /// Consecutive checks that found none.
    stalled_checks: u32,
    input: Option<S>,
    /// It has had more than one request.
    is_pipeline: bool,
    /// As of the last response.
    timers: BatchTimers,
    /// Set while no input is read, so that entries accumulate into one request.
    resting: Option<Rest<<R::Async as AsyncRuntime>::Instant>>,
    /// When a request with [`LARGE_BYTES`] was last sent.
    sent_bulk: Option<<R::Async as AsyncRuntime>::Instant>,
    backlog: Backlog,
    chain: ChainLink<R>,
    /// A request that waits for its route. Nothing may overtake it.
    deferred: Option<Request<R>>,
    results: mpsc::UnboundedReceiver<Appended>,
    /// An empty request that waits to be merged, and its deadline.
    held: Option<(Request<R>, <R::Async as AsyncRuntime>::Instant)>,
    /// The commit index that was last sent, and when.
    commit_sent: Option<(Option<LogId>, <R::Async as AsyncRuntime>::Instant)>,
    /// The send time of each request in flight.
    sent: VecDeque<<R::Async as AsyncRuntime>::Instant>,
    alarm: Alarm<R::Async>,
    ready: VecDeque<AppendItem<R>>,
    ended: bool,
}

/// When a delayed stream next checks whether it is needed, and when the delay ends.
#[derive(Clone, Copy)]
struct Rest<I> {
    look: I,
    end: I,
}

impl<R: Runtime, S> AppendStream<R, S>
where
    S: Stream<Item = Request<R>> + OptionalSend + Unpin + 'static,
{
    /// Opens a stream and sends its first request.
    pub(super) fn open(
        network: &Network<R>,
        first: &Request<R>,
        input: S,
    ) -> Result<Self, RPCError<Config<R>>> {
        let conn = network.conn().map_err(unreachable_rpc)?;
        network
            .fork_guard
            .before_append(&conn, network.ends, first.vote);
        let opened = conn.open_stream();
        let (stream, results) = opened.map_err(|why| unreachable_rpc(&why.to_string()))?;
        let mut stream_state = Self {
            chain: ChainLink::join(network, &conn, stream, first.vote),
            deferred: None,
            sender: StreamSender {
                conn,
                ends: network.ends,
                stream,
            },
            vote: first.vote,
            log: network.log.clone(),
            state: network.state.clone(),
            id: network.followed(),
            followers: Arc::clone(&network.followers),
            leader_contact: Arc::clone(&network.leader_contact),
            checked: <R::Async as AsyncRuntime>::Instant::now(),
            stalled_checks: 0,
            input: Some(input),
            is_pipeline: false,
            timers: BatchTimers::SHORTEST,
            resting: None,
            sent_bulk: None,
            backlog: Backlog::new(network.backlogs.clone()),
            results,
            held: None,
            commit_sent: None,
            sent: VecDeque::new(),
            alarm: Alarm::default(),
            ready: VecDeque::new(),
            ended: false,
        };
        stream_state.send(first).map_err(unreachable_rpc)?;
        Ok(stream_state)
    }

    /// The next result; none when there will be no more.
    pub(super) async fn next(&mut self) -> Option<AppendItem<R>> {
        loop {
            if let Some(item) = self.ready.pop_front() {
                return Some(item);
            }
            // The output must end when the input has, or the group keeps its leader and never commits.
            let all_sent = self.input.is_none() && self.deferred.is_none();
            if self.ended || (all_sent && self.sent.is_empty()) {
                return None;
            }
            if let Err(why) = self.step().await {
                self.ended = true;
                return Some(Err(unreachable_rpc(why)));
            }
        }
    }

    /// Waits for whatever comes first: a result, a request, or a time.
    async fn step(&mut self) -> Result<(), &'static str> {
        if let Some(request) = self.deferred.take() {
            self.send(&request)?;
        }
        self.send_backlog()?;
        let answer_by = self
            .sent
            .front()
            .map(|sent| self.checked.max(*sent) + REQUEST_DEADLINE);
        let held = self.held.as_ref().filter(|_| self.deferred.is_none());
        let held_until = held.map(|(_, until)| *until);
        let look = self.resting.map(|rest| rest.look);
        let waits = self.backlog.waits() || self.deferred.is_some();
        let review = waits.then(|| NowPlus::now_plus(REVIEW_INTERVAL));
        let times = [answer_by, held_until, look, review].into_iter().flatten();
        let wake = times.min().unwrap_or_else(|| NowPlus::now_plus(IDLE));
        let wants_input = match self.backlog.is_empty() {
            true => self.has_room() && self.resting.is_none(),
            false => self.backlog.has_room(),
        };
        let input = self.input.as_mut().filter(|_| wants_input);
        let next_request = async {
            match input {
                Some(input) => input.next().await,
                None => std::future::pending().await,
            }
        };
        let came = R::Async::select3(self.results.next(), next_request, self.alarm.until(wake));
        match came.await {
            Select3::First(Some(result)) => self.answered(result),
            Select3::First(None) => Err("the connection failed"),
            Select3::Second(Some(request)) => self.requested(request),
            Select3::Second(None) => {
                // openraft ends the input after a probe, its only request, and when it no longer wants the results.
                self.ended = self.is_pipeline;
                self.input = None;
                Ok(())
            }
            Select3::Third(()) if answer_by.is_some_and(|by| by <= wake) => self.check_progress(),
            Select3::Third(()) if look.is_some_and(|look| look <= wake) => {
                let rest = self.resting.expect("it has a time to look");
                self.rest_until(rest.end, <R::Async as AsyncRuntime>::Instant::now());
                Ok(())
            }
            Select3::Third(()) => self.send_held(),
        }
    }

    fn has_room(&self) -> bool {
        self.deferred.is_none()
            && (self.sent.is_empty() || (self.sent.len() < WINDOW && !self.sender.is_full()))
    }

    /// A response is late. Failing the stream makes openraft resend, so it stays while bytes or responses flow.
    fn check_progress(&mut self) -> Result<(), &'static str> {
        self.checked = <R::Async as AsyncRuntime>::Instant::now();
        let is_sending = (self.sender.queued() > 0 || self.chain.is_fetching())
            && self.sender.conn.stats().is_responsive();
        self.stalled_checks = if is_sending {
            0
        } else {
            self.stalled_checks + 1
        };
        let allowance = self.log.detector().allowance_for(self.sender.node());
        let limit = REQUEST_DEADLINE * STALLED_CHECKS_MAX + allowance.commit();
        if REQUEST_DEADLINE * self.stalled_checks >= limit {
            self.chain.suspend(self.sender.ends.to);
            return Err("the follower makes no progress");
        }
        // openraft purges nothing that a stream still needs: one slow follower must not stop the quorum.
        let acknowledged = self
            .followers
            .lock()
            .acknowledged
            .by(self.sender.ends.to, self.vote);
        let lags = acknowledged.is_none_or(|id| id.index() < self.state.applied_index());
        if lags && (self.log.pressure() > Pressure::None || self.state.shared.reserve_only()) {
            return Err("the log cannot wait for this follower");
        }
        Ok(())
    }

    /// Sends what the backlog has, once it can wait no longer.
    fn send_backlog(&mut self) -> Result<(), &'static str> {
        if self.backlog.waits() {
            let is_spare = self.is_spare();
            let now = self.log.runtime().now().mono;
            self.backlog
                .review(now, self.state.applied_index(), is_spare);
        }
        while !self.backlog.is_empty()
            && self.has_room()
            && let Some(append) = self.backlog.pop()
        {
            self.held = None;
            self.send(&Request::<R> {
                vote: self.vote,
                prev_log_id: append.prev,
                entries: append.entries,
                leader_commit: append.commit,
            })?;
        }
        Ok(())
    }

    /// Whether the other replicas form a quorum that has all committed entries. In a chain, they may depend on this one.
    fn is_spare(&self) -> bool {
        if self.chain.is_uplink_full() {
            return false;
        }
        let (electorate, committed) = (self.electorate(), self.state.applied_index());
        self.followers
            .lock()
            .is_spare(self.id, &electorate, self.vote, committed)
    }

    /// Whether the request has uncommitted bulk data that a quorum of others will commit. Committed data is never held
    /// back: the follower is catching up.
    fn begins_backlog(&self, request: &Request<R>) -> bool {
        let mut bulk = request
            .entries
            .iter()
            .filter(|entry| entry_bytes(entry) >= EXTENT_PAYLOAD_BYTES_MIN);
        bulk.any(|entry| entry.log_id.index() > self.state.applied_index()) && self.is_spare()
    }

    fn answered(&mut self, result: Appended) -> Result<(), &'static str> {
        let sent = self.sent.pop_front().ok_or("unsolicited response")?;
        self.stalled_checks = 0;
        self.chain.answered(&result);
        if result.is_ok() {
            let took = <R::Async as AsyncRuntime>::Instant::now() - sent;
            let now = self.log.runtime().now().mono;
            let round_trip = self.sender.conn.stats().round_trip;
            let write_time = self.log.write_time();
            let mut followers = self.followers.lock();
            followers.answered(self.id, now, took);
            self.timers = followers.timers(self.id, round_trip, write_time);
            if let Ok(Some(matching)) = result {
                let to = self.sender.ends.to;
                followers.acknowledged.note(to, self.vote, matching);
            }
        }
        self.ended = result.is_err();
        self.ready.push_back(stream_result::<R>(result));
        Ok(())
    }

    fn requested(&mut self, request: Request<R>) -> Result<(), &'static str> {
        self.is_pipeline = true;
        if !self.backlog.is_empty() || self.begins_backlog(&request) {
            assert_eq!(
                request.vote, self.vote,
                "a stream carries one leadership's appends"
            );
            let append = Append {
                prev: request.prev_log_id,
                entries: request.entries,
                commit: request.leader_commit,
            };
            self.backlog.push(self.log.runtime().now().mono, append);
            return Ok(());
        }
        if request.entries.is_empty() {
            let until = <R::Async as AsyncRuntime>::Instant::now_plus(self.timers.hold);
            // The second supersedes the first, and keeps its deadline.
            let until = self.held.take().map_or(until, |(_, until)| until);
            self.held = Some((request, until));
            return Ok(());
        }
        // The response to this request also covers the held one, since it reports how far the log matches.
        self.held = None;
        let now = <R::Async as AsyncRuntime>::Instant::now();
        let hold = if is_large(&request.entries) {
            // The follower keeps payloads in memory until it applies them.
            BatchTimers::SHORTEST.hold
        } else {
            self.rest_until(now + self.timers.rest, now);
            self.timers.hold
        };
        match self.commit_sent {
            Some((committed, at)) if now < at + hold && committed < request.leader_commit => {
                let commit_later = Request::<R> {
                    vote: request.vote,
                    prev_log_id: request.entries.last().map(|entry| entry.log_id),
                    entries: Vec::new(),
                    leader_commit: request.leader_commit,
                };
                let mut request = request;
                request.leader_commit = committed;
                // Sent with the next entries, if they come soon after it is due.
                self.held = Some((commit_later, at + hold * 2));
                self.send(&request)
            }
            _ => self.send(&request),
        }
    }

    /// Delays the next request until `end` at most, as long as the group commits without this follower.
    fn rest_until(
        &mut self,
        end: <R::Async as AsyncRuntime>::Instant,
        now: <R::Async as AsyncRuntime>::Instant,
    ) {
        let mono = self.log.runtime().now().mono;
        let mut followers = self.followers.lock();
        let waits = now < end
            && mono >= *self.state.receipts_until.lock()
            && self.sent_bulk.is_none_or(|at| now >= at + BUSY_FOR)
            && followers.transferred != Some(self.vote)
            && followers.may_wait(self.id, &self.electorate(), mono);
        let unless_late =
            followers.may_rest_for(self.state.applied_index(), self.timers.late, mono);
        self.resting = unless_late.filter(|_| waits).map(|span| Rest {
            look: end.min(now + span),
            end,
        });
    }

    fn electorate(&self) -> Electorate {
        Electorate {
            leader: self.sender.ends.from,
            voters: self.state.voters(),
        }
    }

    fn send_held(&mut self) -> Result<(), &'static str> {
        match self.held.take_if(|_| self.deferred.is_none()) {
            Some((held, _)) => self.send(&held),
            None => Ok(()),
        }
    }

    fn send(&mut self, request: &Request<R>) -> Result<(), &'static str> {
        assert_eq!(
            request.vote, self.vote,
            "a stream carries one leadership's appends"
        );
        assert!(
            self.deferred.is_none(),
            "no append overtakes a deferred one"
        );
        if must_stop_sending(&self.log, self.sender.ends.group) {
            return Err(DISK_STALLED);
        }
        let acknowledged = {
            let followers = self.followers.lock();
            followers.acknowledged.by(self.sender.ends.to, request.vote)
        };
        // openraft would ask for the purged entries forever, and postpone its own purge while it does.
        let is_stuck = request.entries.is_empty()
            && acknowledged >= request.prev_log_id
            && acknowledged.map(|id| id.index()) < self.log.purged_early(self.sender.ends.group);
        if is_stuck {
            return Err("the member needs purged entries");
        }
        let (head, payload) = append_head(request, acknowledged);
        let mono = self.log.runtime().now().mono;
        let last = request.entries.last().map(|entry| entry.log_id);
        let last = last.or(request.prev_log_id).map_or(0, |id| id.index());
        let source = match self.chain.dispatch(mono, last, &payload) {
            Delivery::Direct => None,
            Delivery::Forwarded(source) => Some(source),
            Delivery::Deferred => {
                self.deferred = Some(Request::<R> {
                    vote: request.vote,
                    prev_log_id: request.prev_log_id,
                    entries: request.entries.clone(),
                    leader_commit: request.leader_commit,
                });
                return Ok(());
            }
        };
        let now = <R::Async as AsyncRuntime>::Instant::now();
        if self
            .commit_sent
            .is_none_or(|(committed, _)| committed < request.leader_commit)
        {
            self.commit_sent = Some((request.leader_commit, now));
        }
        if payload.iter().map(Bytes::len).sum::<usize>() >= LARGE_BYTES {
            self.sent_bulk = Some(now);
        }
        self.leader_contact.sends(self.vote.leader_id.term, mono);
        self.sender
            .send(head, payload, source)
            .map_err(|_| "the send queue is full")?;
        if let Some(last) = request.entries.last() {
            let applied = self.state.applied_index();
            let mut followers = self.followers.lock();
            followers.sent(last.log_id.index(), applied, mono);
        }
        self.sent.push_back(now);
        Ok(())
    }
}

fn is_large(entries: &[Entry]) -> bool {
    entries.len() >= MANY_ENTRIES || entries.iter().map(entry_bytes).sum::<usize>() >= LARGE_BYTES
}

/// Deadlines in openraft's instant type.
trait NowPlus: Sized {
    fn now_plus(span: Duration) -> Self;
}

impl<I: openraft_rt::Instant> NowPlus for I {
    fn now_plus(span: Duration) -> Self {
        I::now() + span
    }
}
