//! A group on this node: its replica, and the task that drives the region's leader.
//!
//! The leader's state machine is created once the first entry of its term is applied, and dropped when the leadership
//! ends. Proposals are batched, and all waiting reads share one read round.
//!
//! ```text
//!  request ─▶ inbox ─▶ leader machine ─Propose─▶ client_write_many ─▶ Applied ─▶ inbox
//!                          │   └──ReadIndex─▶ one round at a time ─▶ ReadReady ─▶ inbox
//!                          └─Answer─▶ the client
//! ```

mod all_of;
mod bulk_writes;
mod chunk_reads;
mod disk_space;
mod first_commit;
mod followers;
mod load;
mod reads;
mod session_gate;
mod timer;
mod turn;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc;
use openraft::ServerState;
use openraft::raft::WriteOption;
use openraft_rt::watch::WatchReceiver;
use openraft_rt::{AsyncRuntime, Select3};
use parking_lot::{Mutex, MutexGuard};
use polyfs_collections::SortedMap;
use polyfs_net::conn::Answerer;
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::{Message, Refused, Reply};
use polyfs_raft::consensus::Metrics;
use polyfs_raft::detector::SharedDetector;
use polyfs_raft::full::FullNodes;
use polyfs_raft::leading::Leading;
use polyfs_raft::log_driver::SharedLog;
use polyfs_raft::replica::Replica;
use polyfs_raft::roles::Roles;
use polyfs_raft::state::{Fetched, Machine};
use polyfs_raft::types::{GroupApplied, GroupCommand};
use polyfs_region::leader::port::{Asker, Input, Output, Token};
use polyfs_replication::detector::Detector;
use polyfs_schema::ids::{GroupId, NodeId, Renewal, ReplicaId, SessionId};
use polyfs_schema::kv::KvError;
use polyfs_schema::level::Level;
use polyfs_schema::limits::{LEASE_TERM, RAFT_ELECTION_MIN, RAFT_HEARTBEAT};
use polyfs_schema::request::{Answer, Assertion, Leadership, Refusal, Request, Space};
use polyfs_schema::security::Rights;
use polyfs_schema::session_ends::{FenceReport, SessionSet};
use polyfs_schema::time::Instant;

pub(crate) use self::all_of::AllOf;
use self::bulk_writes::BulkWrites;
use self::first_commit::FirstCommit;
use self::followers::Followers;
use self::load::Load;
use self::reads::Reads;
use self::session_gate::SessionGate;
pub(crate) use self::session_gate::prefetch_fence_report;
use self::timer::{Due, due};
use self::turn::RunningTurn;
use crate::node_metrics::NodeMetrics;
use crate::quotas::Quotas;
use crate::router::Router;
use crate::session_fence::SessionFence;
use crate::write_counts::WriteCounts;

/// The most pending requests of one group. Further ones are refused.
const PENDING_REQUESTS_MAX: usize = 4096;
/// The most inputs handled on one view of the state.
const TURN_INPUTS_MAX: usize = 64;
/// The interval between ticks while the client has no timer.
const IDLE: core::time::Duration = core::time::Duration::from_secs(1);

/// A request, with its sender's rights and callback.
struct PendingRequest {
    rights: Option<Rights>,
    request: Request,
    payload: Bytes,
    answer: Answerer,
    /// The data that it reads, if that was prefetched.
    fetched: Option<Fetched>,
}

/// An input of a group's task.
enum Event {
    Request(PendingRequest),
    Renew {
        session: SessionId,
        renewal: Renewal,
        assertion: Option<Assertion>,
        answer: Answerer,
    },
    SessionOver {
        session: SessionId,
    },
    /// The result of work that this leadership started.
    Input {
        leadership: u64,
        input: Input,
    },
    ReadRound {
        leadership: u64,
        tokens: Vec<Token>,
        good: bool,
    },
    /// The state has changed without a proposal of the leader.
    StateChanged,
    Stop,
}

/// The parts of a node that its groups use.
#[derive(Clone)]
pub(crate) struct GroupServices<R: Runtime> {
    pub(crate) log: SharedLog<R>,
    pub(crate) links: Links<R>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) full_nodes: Arc<FullNodes>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) router: Router<R>,
    pub(crate) fence: Arc<SessionFence>,
    pub(crate) metrics: Arc<NodeMetrics>,
    pub(crate) write_counts: Arc<WriteCounts>,
}

/// A group on this node. Cheap to clone.
pub struct Group<R: Runtime> {
    /// One reference count, because periodic tasks clone every group of the node.
    shared: Arc<Shared<R>>,
}

struct Shared<R: Runtime> {
    runtime: R,
    replica: Replica<R>,
    inbox: mpsc::UnboundedSender<Event>,
    /// The number of requests that wait for the disk.
    fetching: AtomicUsize,
    detector: SharedDetector,
    load: Mutex<Load>,
    write_counts: Arc<WriteCounts>,
    gate: Arc<SessionGate>,
    metrics: Arc<NodeMetrics>,
    /// When the last request arrived, or the leader's state machine was created.
    last_request: Arc<Mutex<Option<Instant>>>,
}

impl<R: Runtime> Clone for Group<R> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<R: Runtime> Group<R> {
    /// Starts the task of a replica's group.
    #[must_use]
    pub(crate) fn start(
        runtime: &R,
        replica: Replica<R>,
        machine: Arc<dyn Machine>,
        services: GroupServices<R>,
    ) -> Self {
        let GroupServices {
            log,
            links,
            sessions,
            full_nodes,
            quotas,
            router,
            metrics,
            fence,
            write_counts,
        } = services;
        let (gate, detector) = (SessionGate::new(fence), log.detector().clone());
        let (inbox, events) = mpsc::unbounded();
        let last_request = Arc::default();
        let driver = Driver {
            writes: BulkWrites::new(runtime.clone(), replica.group(), links.clone(), log),
            runtime: runtime.clone(),
            replica: replica.clone(),
            machine,
            links,
            sessions,
            full_nodes,
            quotas,
            router,
            metrics: Arc::clone(&metrics),
            inbox: inbox.clone(),
            leading: None,
            first_commit: None,
            followers: Followers::default(),
            gate: Arc::clone(&gate),
            term: 0,
            led_since: Instant::default(),
            last_request: Arc::clone(&last_request),
            active_at: Instant::default(),
            leadership: 0,
            askers: SortedMap::new(),
            next_asker: 0,
            proposals: Vec::new(),
            running_turn: None,
            reads: Reads::default(),
        };
        runtime.spawn(driver.run(events));
        let shared = Arc::new(Shared {
            runtime: runtime.clone(),
            replica,
            inbox,
            fetching: AtomicUsize::new(0),
            detector,
            load: Mutex::default(),
            write_counts,
            gate,
            metrics,
            last_request,
        });
        Self { shared }
    }

    /// The group's replica on this node.
    #[must_use]
    pub fn replica(&self) -> &Replica<R> {
        &self.shared.replica
    }

    /// Passes a request to the group. `answer` is called once.
    pub fn request(&self, request: Request, payload: Bytes, answer: Answerer) {
        self.request_as(None, request, payload, answer);
    }

    /// As [`Self::request`], limited to the rights of a token.
    pub(crate) fn request_as(
        &self,
        rights: Option<Rights>,
        request: Request,
        payload: Bytes,
        answer: Answerer,
    ) {
        // Followers serve reads too.
        if rights.is_some() && self.shared.gate.refuses(request.header.session) {
            return refuse_request(answer, Refusal::SessionEnded);
        }
        self.load().note(&request.body);
        self.shared.detector.with(Detector::note_request);
        let (counts, group) = (&self.shared.write_counts, self.replica().group());
        load::count_write(counts, group, &request, payload.len());
        let answer = self.shared.metrics.timed(&request.body, &payload, answer);
        *self.shared.last_request.lock() = Some(self.shared.runtime.now().mono);
        let pending = PendingRequest {
            rights,
            request,
            payload,
            answer,
            fetched: None,
        };
        chunk_reads::dispatch(self, pending);
    }

    /// Passes a mount's lease renewal to the group. `answer` is called once.
    pub fn renew(
        &self,
        session: SessionId,
        renewal: Renewal,
        assertion: Option<Assertion>,
        answer: Answerer,
    ) {
        self.send(Event::Renew {
            session,
            renewal,
            assertion,
            answer,
        });
    }

    /// Whether the group needs lease frames that do not name it. A new leader waits for mounts to assert their leases.
    /// A busy leader may wait for an unresponsive holder, and counts that time only while its leadership is confirmed
    /// (P8).
    pub(crate) fn needs_all_lease_frames(&self, now: Instant) -> bool {
        let last_request = *self.shared.last_request.lock();
        last_request.is_some_and(|at| now.since(at) <= LEASE_TERM)
    }

    /// Reports that the master has ended a session.
    pub fn session_over(&self, session: SessionId) {
        self.send(Event::SessionOver { session });
    }

    /// The replica's part in ending sessions that the node already refuses.
    pub(crate) fn fence_report(&self, ended: &SessionSet) -> Option<FenceReport> {
        self.shared.gate.report(self.replica(), ended)
    }

    /// The region's load.
    pub(crate) fn load(&self) -> MutexGuard<'_, Load> {
        self.shared.load.lock()
    }

    /// Restarts the leader after the region has split.
    pub(crate) fn was_split(&self) {
        *self.load() = Load::default();
        self.send(Event::StateChanged);
    }

    /// Ends the task, and refuses the pending requests.
    pub fn stop(&self) {
        self.send(Event::Stop);
    }

    fn send(&self, event: Event) {
        if let Err(unsent) = self.shared.inbox.unbounded_send(event) {
            refuse(unsent.into_inner(), Refused::Stopping);
        }
    }
}

fn refuse_request(answer: Answerer, refusal: Refusal) {
    answer(Reply::Answer(Answer::Refused(refusal)), Bytes::new());
}

/// Refuses an event that will not be handled.
fn refuse(event: Event, why: Refused) {
    match event {
        Event::Request(PendingRequest { answer, .. }) | Event::Renew { answer, .. } => {
            answer(Reply::Refused(why), Bytes::new());
        }
        Event::SessionOver { .. }
        | Event::Input { .. }
        | Event::ReadRound { .. }
        | Event::StateChanged
        | Event::Stop => {}
    }
}

struct Driver<R: Runtime> {
    runtime: R,
    replica: Replica<R>,
    machine: Arc<dyn Machine>,
    links: Links<R>,
    sessions: Arc<Sessions>,
    full_nodes: Arc<FullNodes>,
    quotas: Arc<Quotas>,
    router: Router<R>,
    metrics: Arc<NodeMetrics>,
    inbox: mpsc::UnboundedSender<Event>,
    leading: Option<Box<dyn Leading>>,
    /// Set while the replica leads, and has yet to apply an entry of its term.
    first_commit: Option<FirstCommit>,
    followers: Followers,
    gate: Arc<SessionGate>,
    /// The term of `leading`. `led_since` is when it last started or woke.
    term: u64,
    led_since: Instant,
    last_request: Arc<Mutex<Option<Instant>>>,
    /// The time of the last input or output.
    active_at: Instant,
    /// Counts the leaderships in this process. Results for earlier ones are dropped.
    leadership: u64,
    askers: SortedMap<Asker, Answerer>,
    next_asker: u64,
    proposals: Vec<(Token, GroupCommand)>,
    /// It has `leading` meanwhile.
    running_turn: Option<RunningTurn>,
    reads: Reads,
    writes: BulkWrites<R>,
}

impl<R: Runtime> Driver<R> {
    async fn run(mut self, events: mpsc::UnboundedReceiver<Event>) {
        let mut events = events.ready_chunks(TURN_INPUTS_MAX);
        let mut watchers = (!self.replica.is_shelved()).then(|| self.watchers());
        let mut watches_all = true;
        loop {
            let now = self.runtime.now().mono;
            self.quiesce_if_idle(now);
            let wants = self
                .leading
                .as_ref()
                .and_then(|leading| leading.poll_timeout());
            let longest = match &watchers {
                None => core::time::Duration::ZERO,
                Some(_) if self.replica.is_in_background() => RAFT_HEARTBEAT,
                Some(_) => IDLE,
            };
            let timers = [wants.map(|(at, _)| at), self.writes.poll_timeout()];
            let wake = timers.into_iter().flatten().min();
            let pause = wake.map_or(longest, |at| at.since(now).min(longest));
            // The full metrics change several times per entry, so they are watched only while a leadership begins. A
            // change of roles is reported before the full metrics show it.
            let changed = async {
                match &mut watchers {
                    Some((all, _)) if watches_all => all.changed().await,
                    Some((_, roles)) => roles.changed().await,
                    None => std::future::pending().await,
                }
            };
            let was_quiet = self.replica.is_quiet();
            let due = due(&self.replica, &self.runtime, was_quiet, pause);
            let woken_by = R::Async::select3(events.next(), changed, due).await;
            if matches!(woken_by, Select3::Third(Due::Hibernation)) {
                if self.replica.hibernate().await {
                    watchers = None;
                }
                continue;
            }
            if matches!(woken_by, Select3::First(_)) && self.leading.is_some() {
                self.replica.rouse().await;
                self.active_at = self.runtime.now().mono;
            }
            if watchers.is_none() && !(self.replica.is_quiet() && self.replica.is_shelved()) {
                self.replica.resumed_raft().await;
                (watchers, watches_all) = (Some(self.watchers()), true);
            }
            if was_quiet && !self.replica.is_quiet() {
                self.led_since = self.runtime.now().mono;
            }
            self.prefetch_leader().await;
            let began = self.follow_leadership();
            watches_all = match woken_by {
                Select3::Second(_) if watches_all => !began,
                Select3::Second(_) => true,
                Select3::First(_) | Select3::Third(_) => watches_all,
            };
            let handled = match woken_by {
                Select3::First(None) | Select3::Second(Err(_)) => break,
                Select3::First(Some(events)) => self.take(events),
                Select3::Second(Ok(())) => Ok(true),
                Select3::Third(_) => {
                    let (leadership, input) = (self.leadership, Input::Tick);
                    self.take(vec![Event::Input { leadership, input }])
                }
            };
            match self.await_turn().await.and(handled) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tracing::warn!(group = %self.replica.group(), %error, "replica stopped");
                    self.lose_leadership();
                    self.replica.close().await;
                    break;
                }
            }
        }
        self.lose_leadership();
    }

    /// Watches the full metrics and the roles of the current Raft instance.
    fn watchers(&self) -> (Metrics<R>, Roles<R>) {
        let raft = self.replica.raft();
        (raft.metrics(), Roles::of(&raft))
    }

    fn quiesce_if_idle(&mut self, now: Instant) {
        let idle_for = now.since(self.active_at);
        if self.leading.is_none() {
            let last_request = *self.last_request.lock();
            if last_request.is_none_or(|at| now.since(at) > LEASE_TERM) {
                self.replica.park_if_leaderless(now);
            }
        } else if self.askers.is_empty() && idle_for >= RAFT_HEARTBEAT && !self.watches_voters(now)
        {
            let awake_for = now.since(self.led_since);
            self.replica
                .quiesce_idle_leader(idle_for, awake_for, self.is_data_region());
        }
    }

    fn is_data_region(&self) -> bool {
        let region = self.replica.state().descriptor();
        region.is_some_and(|region| region.space == Space::Data)
    }

    /// A refusal that names the leader, if it is known and connected.
    fn not_leader(&self) -> Refusal {
        let leader = self.replica.metrics().borrow_watched().current_leader;
        let leader = leader
            .filter(|leader| *leader != self.replica.id().0)
            .map(ReplicaId);
        let group: GroupId = self.replica.group();
        let is_up = |node: &NodeId| self.links.reaches(*node);
        let node = |replica| self.links.node_of(group, replica).filter(is_up);
        Refusal::NotLeader {
            leader: leader.and_then(|id| Some((node(id)?, id))),
        }
    }

    /// Creates or drops the leader's state machine. Returns false if it has yet to be created. A leadership counts once
    /// its first entry is applied here, because all earlier committed entries are then applied too.
    fn follow_leadership(&mut self) -> bool {
        let (leads, settled, term) = {
            let metrics = self.replica.metrics();
            let metrics = metrics.borrow_watched();
            let applied = metrics.last_applied.map(|id| id.committed_leader_id().term);
            let leads = metrics.state == ServerState::Leader;
            let term = metrics.current_term;
            (leads, leads && applied == Some(term), term)
        };
        let before = self.first_commit.take();
        if leads && !settled {
            self.first_commit = Some(FirstCommit::follow(before, term, self.runtime.now().mono));
        }
        // A late vote may elect a replica that has just been parked.
        if settled && term != self.term {
            self.replica.wake(RAFT_ELECTION_MIN);
        }
        // Another replica may have led between two terms of this one.
        if (!leads || term != self.term) && self.leading.is_some() {
            self.lose_leadership();
        }
        // Until the migration, a region only replays its log.
        if settled && self.leading.is_none() && !self.links.gate().awaits_migration() {
            let (now, seed) = (self.runtime.now(), self.runtime.random());
            let group = self.replica.group();
            let leadership = Leadership { group, term };
            // After a split, the leader succeeds itself.
            let vacancy = match term == self.term {
                true => core::time::Duration::ZERO,
                false => self.replica.vacancy_before(term, now.mono),
            };
            let made = self
                .replica
                .state()
                .read(|state| self.machine.lead(leadership, vacancy, seed, now, state));
            match made {
                Ok(mut leading) => {
                    if let Some(leading) = &mut leading {
                        leading.set_quotas(self.quotas.clone());
                        leading.set_absent_sessions(self.gate.fence());
                        leading.set_term_ends(self.term_ends());
                        if term != self.term {
                            self.gate.begin_term(&self.links);
                        }
                        self.gate.set_idle(Some(term));
                    }
                    self.leadership += 1;
                    self.leading = leading;
                    if term != self.term {
                        self.metrics.count_election();
                    }
                    self.term = term;
                    self.led_since = now.mono;
                    if !self.is_data_region() {
                        // It takes over its predecessor's leases, transactions and garbage.
                        self.active_at = now.mono;
                    }
                    *self.last_request.lock() = Some(now.mono);
                    self.announce_leader_change();
                }
                Err(error) => tracing::warn!(%group, %error, "cannot start the region leader"),
            }
        }
        !leads || self.leading.is_some()
    }

    fn lose_leadership(&mut self) {
        // A late response may depose a leader that has just become quiescent. No coalesced heartbeat may name it then.
        self.replica.wake(RAFT_ELECTION_MIN);
        self.announce_leader_change();
        self.end_leadership(&self.not_leader());
    }

    /// A new leader waits for the mounts. They would notice it only with their next lease frames, and dormant ones send none.
    fn announce_leader_change(&self) {
        let admitted = self.leading.iter().flat_map(|it| it.admitted_sessions());
        for session in self.followers.and(admitted) {
            self.sessions
                .announce_leader_change(session, self.links.me().node);
        }
    }

    fn end_leadership(&mut self, refusal: &Refusal) {
        self.leading = None;
        self.gate.set_idle(None);
        self.leadership += 1;
        self.proposals.clear();
        self.reads = Reads::default();
        self.writes.refuse_all(refusal);
        for (_, answer) in std::mem::take(&mut self.askers) {
            // A proposal may still commit. The client retries with the same slot and sequence number (P6).
            refuse_request(answer, refusal.clone());
        }
    }

    /// Turns events into inputs. Returns false if the task must stop.
    fn take(&mut self, events: Vec<Event>) -> Result<bool, KvError> {
        let mut inputs = Vec::with_capacity(events.len());
        let mut fetched = Vec::new();
        let mut goes_on = true;
        for event in events {
            match event {
                Event::Request(pending) => {
                    let passed = self.writes.offer(pending);
                    inputs.extend(passed.and_then(|it| self.start(it, &mut fetched)));
                }
                Event::Renew {
                    session,
                    renewal,
                    assertion,
                    answer,
                } => {
                    if let Some(asker) = self.admit(answer) {
                        inputs.push(Input::Renew {
                            asker,
                            session,
                            renewal,
                            assertion,
                        });
                    }
                }
                Event::SessionOver { session } => inputs.push(Input::SessionOver { session }),
                Event::Input { leadership, input } if leadership == self.leadership => {
                    inputs.push(input);
                }
                Event::ReadRound {
                    leadership,
                    tokens,
                    good,
                } if leadership == self.leadership => {
                    inputs.extend(self.reads.end(tokens, good));
                }
                Event::Input { .. } | Event::ReadRound { .. } | Event::StateChanged => {}
                Event::Stop => goes_on = false,
            }
        }
        while let Some(pending) = self.writes.pop() {
            inputs.extend(self.start(pending, &mut fetched));
        }
        self.replica.state().offer(fetched);
        let fed = self.feed(inputs);
        self.replica.state().offer(Vec::new());
        fed.map(|()| goes_on)
    }

    /// The leader's input for a request, unless that is refused or waits for the ended sessions.
    fn start(&mut self, pending: PendingRequest, fetched: &mut Vec<Fetched>) -> Option<Input> {
        self.followers.note(&self.sessions, &pending.request);
        let pending = session_gate::pass(self, pending)?;
        let pending = first_commit::pass(self, pending)?;
        let write = bulk_writes::write_of(&pending);
        if let Some(refusal) = self.refusal_for_space(&pending.request) {
            refuse_request(pending.answer, refusal);
            return None;
        }
        let asker = self.admit(pending.answer)?;
        if let Some(write) = write {
            self.writes.started(asker, write);
        }
        fetched.extend(pending.fetched);
        let (request, payload) = (pending.request, pending.payload);
        Some(Input::request(asker, pending.rights, request, payload))
    }

    /// Registers a pending request, or refuses it.
    fn admit(&mut self, answer: Answerer) -> Option<Asker> {
        let refusal = if self.leading.is_none() {
            if self.replica.is_leader() {
                // It may have been suspended before its first commit.
                self.replica.wake(RAFT_ELECTION_MIN);
            }
            self.replica.campaign_if_parked();
            self.not_leader()
        } else if self.askers.len() >= PENDING_REQUESTS_MAX {
            Refusal::Unavailable("request queue is full".into())
        } else {
            self.next_asker += 1;
            let asker = Asker(self.next_asker);
            self.askers.insert(asker, answer);
            return Some(asker);
        };
        refuse_request(answer, refusal);
        None
    }

    fn perform(&mut self, output: Output, level: Level) {
        match output {
            Output::Propose {
                token,
                command,
                payload,
            } => {
                self.proposals
                    .push((token, GroupCommand::at_level(level, command, payload)));
            }
            Output::ReadIndex { token } => self.reads.waiting.push(token),
            Output::Answer {
                asker,
                answer,
                payload,
            } => {
                self.answer(asker, Reply::Answer(answer), payload);
            }
            Output::Renewed { asker, renewed } => {
                let renewed = renewed.into_iter().collect();
                self.answer(asker, Reply::LeasesRenewed(renewed), Bytes::new());
            }
            Output::Recall { session, recall } => {
                let message = Message::Recall { session, recall };
                self.sessions.tell(session, self.links.me().node, message);
            }
            Output::AskOpen { session, inos } => {
                let message = Message::AskOpen { session, inos };
                self.sessions.tell(session, self.links.me().node, message);
            }
            Output::AskTxn {
                token,
                places,
                request,
            } => {
                let router = self.router.clone();
                self.spawn_input(async move {
                    let answer = router.txn(places, request).await;
                    Input::TxnAnswer { token, answer }
                });
            }
            Output::AskQuery {
                token,
                place,
                query,
            } => {
                let router = self.router.clone();
                self.spawn_input(async move {
                    let answer = router.query(place, query).await;
                    Input::QueryAnswer { token, answer }
                });
            }
            Output::DeleteChunks { token, chunks } => {
                let leading = self.leading.as_ref().expect("only a leader has outputs");
                let eras = leading.deletion_eras().to_vec();
                let router = self.router.clone();
                self.spawn_input(async move {
                    let answer = router.delete_in_eras(chunks, &eras).await;
                    Input::TxnAnswer { token, answer }
                });
            }
        }
    }

    /// Runs `work`, and passes its result to the state machine of this leadership.
    fn spawn_input(&self, work: impl Future<Output = Input> + Send + 'static) {
        let (inbox, leadership) = (self.inbox.clone(), self.leadership);
        self.runtime.spawn(async move {
            let input = work.await;
            let _ = inbox.unbounded_send(Event::Input { leadership, input });
        });
    }

    fn answer(&mut self, asker: Asker, reply: Reply, payload: Bytes) {
        self.writes.finished(self.active_at, asker, &reply);
        let answer = self.askers.remove(&asker);
        answer.expect("a leader responds to each request once")(reply, payload);
    }

    /// Proposes all waiting commands as one batch.
    fn propose(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let (tokens, commands): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.proposals).into_iter().unzip();
        let (raft, inbox) = (self.replica.raft(), self.inbox.clone());
        let (leadership, gate) = (self.leadership, Arc::clone(&self.gate));
        gate.begin_proposal();
        self.runtime.spawn(async move {
            let mut tokens = tokens.into_iter();
            if let Ok(mut results) = raft
                .client_write_many(commands, WriteOption::default())
                .await
            {
                while let Some(Ok(result)) = results.next().await {
                    let Some(token) = tokens.next() else { break };
                    let input = match result.map(|written| written.response) {
                        Ok(GroupApplied::Region(applied)) => Input::Applied { token, applied },
                        Ok(GroupApplied::Nothing | GroupApplied::Master(_)) | Err(_) => {
                            Input::Unknown { token }
                        }
                    };
                    let _ = inbox.unbounded_send(Event::Input { leadership, input });
                }
            }
            gate.end_proposal();
            for token in tokens {
                let input = Input::Unknown { token };
                let _ = inbox.unbounded_send(Event::Input { leadership, input });
            }
        });
    }
}
