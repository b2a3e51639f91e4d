//! Clients and a cluster on a seeded network that loses, delays and duplicates messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{CallId, Input, MessageId, Output};
use polyfs_client::{Client, ClientConfig};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, NodeId, Renewal, SessionId};
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::request::{Answer, MetaOp, Refusal, Request, RequestBody, Space};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::vfs::{Call, Outcome};

use super::cluster::{Cluster, ROOT, Sent};
use super::slow_links::Bottleneck;
use crate::rng::Rng;

/// The default size of a client's write-back buffer.
pub(super) const BUFFER_BYTES: usize = 3 << 20;

enum Event {
    Arrive(usize, MessageId, NodeId, Request, Bytes),
    Input(usize, Input),
    Tick,
}

pub(super) struct Net {
    pub clients: Vec<Client>,
    /// The configuration of every client.
    pub config: ClientConfig,
    pub cluster: Cluster,
    pub loss_percent: u64,
    pub partitioned: bool,
    pub bottleneck: Bottleneck,
    /// No request reaches any node, but the master is reachable.
    pub nodes_unreachable: bool,
    /// The master does not respond.
    pub master_unreachable: bool,
    /// The master refuses new sessions.
    pub volume_removed: bool,
    /// Nothing reaches this node.
    pub dead: Option<NodeId>,
    /// The number of requests sent to that node.
    pub sent_to_dead_node: usize,
    pub outcomes: BTreeMap<(usize, CallId), Outcome>,
    pub gone: Vec<usize>,
    /// The client and file of each `LocksLost` output.
    pub locks_lost: Vec<(usize, Ino)>,
    /// A dirty page that a mount's kernel writes back when its pages are invalidated.
    pub unsaved: Option<(usize, Call)>,
    /// The times of all page invalidations.
    pub invalidations: Vec<Instant>,
    /// Each region and node that a request was sent to.
    pub routes: BTreeSet<(GroupId, NodeId)>,
    /// The time and number of the session renewals that each client has sent.
    pub renewals: Vec<Vec<(Instant, Renewal)>>,
    /// The inodes that clients have reported as not open.
    closed: Vec<Ino>,
    pub now: Instant,
    events: BTreeMap<(Instant, u64), Event>,
    asked: BTreeMap<u64, (usize, MessageId)>,
    order: u64,
    rng: Rng,
    calls: u64,
}

impl Net {
    pub(super) fn new(clients: usize, seed: u64) -> Self {
        Self::with(clients, seed, Cluster::new(), BUFFER_BYTES)
    }

    pub(super) fn with(
        clients: usize,
        seed: u64,
        cluster: Cluster,
        write_back_bytes_max: usize,
    ) -> Self {
        let mut net = Self {
            clients: Vec::new(),
            config: ClientConfig {
                volume: String::from("v"),
                read_only: false,
                write_back_bytes_max,
            },
            cluster,
            loss_percent: 0,
            partitioned: false,
            bottleneck: Bottleneck::default(),
            nodes_unreachable: false,
            master_unreachable: false,
            volume_removed: false,
            dead: None,
            sent_to_dead_node: 0,
            outcomes: BTreeMap::new(),
            gone: Vec::new(),
            locks_lost: Vec::new(),
            unsaved: None,
            invalidations: Vec::new(),
            routes: BTreeSet::new(),
            renewals: vec![Vec::new(); clients],
            closed: Vec::new(),
            now: Instant(1_000_000_000),
            events: BTreeMap::new(),
            asked: BTreeMap::new(),
            order: 0,
            rng: Rng::new(seed),
            calls: 0,
        };
        for index in 0..clients {
            let config = net.config.clone();
            net.clients
                .push(Client::new(config, seed * 10 + index as u64, net.both()));
        }
        for index in 0..clients {
            net.drain(index);
        }
        net
    }

    pub(super) fn both(&self) -> Now {
        // This is ahead of the cluster's wall clock.
        let seconds = 2_000_000 + i64::try_from(self.now.0 / 1_000_000_000).unwrap();
        Now {
            mono: self.now,
            wall: Timestamp {
                seconds,
                nanos: u32::try_from(self.now.0 % 1_000_000_000).unwrap(),
            },
        }
    }

    /// The number of requests in flight to nodes.
    pub(super) fn requests_in_flight(&self) -> usize {
        let arrives = |event: &&Event| matches!(event, Event::Arrive(..));
        self.events.values().filter(arrives).count()
    }

    fn at(&mut self, delay: Duration, event: Event) {
        self.order += 1;
        self.events.insert((self.now + delay, self.order), event);
    }

    fn delay(&mut self) -> Duration {
        let slow = self.loss_percent > 0 && self.rng.below_u64(20) == 0;
        Duration::from_millis(if slow {
            self.rng.below_u64(900)
        } else {
            1 + self.rng.below_u64(3)
        })
    }

    fn lost(&mut self) -> bool {
        self.partitioned || self.rng.below_u64(100) < self.loss_percent
    }

    pub(super) fn input(&mut self, client: usize, input: Input) {
        let now = self.both();
        self.clients[client].handle_input(now, input);
        self.drain(client);
    }

    fn drain(&mut self, client: usize) {
        while let Some(output) = self.clients[client].poll_output() {
            let delay = self.delay();
            match output {
                Output::Reply { id, outcome } => {
                    assert!(
                        self.outcomes.insert((client, id), outcome).is_none(),
                        "one outcome"
                    );
                }
                Output::Send {
                    message,
                    node,
                    request,
                    payload,
                } => {
                    let delay = delay + self.bottleneck.carry(self.now, &payload);
                    self.routes.insert((request.header.group, node));
                    if let RequestBody::MetaOp(
                        MetaOp::NotOpen { inos } | MetaOp::NotOpenIn { inos, .. },
                    ) = &request.body
                    {
                        self.closed.extend(inos);
                    }
                    self.sent_to_dead_node += usize::from(self.dead == Some(node));
                    if !self.lost() && !self.nodes_unreachable && self.dead != Some(node) {
                        let event = Event::Arrive(client, message, node, request, payload);
                        self.at(delay, event);
                    }
                }
                Output::SendMaster { message, request } => {
                    if let MasterRequest::Renew { renewal, .. } = request {
                        self.renewals[client].push((self.now, renewal));
                    }
                    let input = if self.master_unreachable {
                        Input::MasterSilent { message }
                    } else {
                        let reply = match self.cluster.master(request) {
                            MasterReply::Opened { .. } if self.volume_removed => {
                                MasterReply::NoVolume
                            }
                            reply => reply,
                        };
                        Input::MasterAnswer { message, reply }
                    };
                    self.at(delay, Event::Input(client, input));
                }
                Output::RenewLeases { message, node, .. } => {
                    if !self.partitioned {
                        let delay = delay + self.bottleneck.round_trip * 2;
                        let by = self.cluster.renewed();
                        self.at(
                            delay,
                            Event::Input(client, Input::LeasesRenewed { message, node, by }),
                        );
                    }
                }
                Output::Invalidate { ino } => {
                    self.invalidations.push(self.now);
                    if let Some((_, call)) = self.unsaved.take_if(|(of, _)| *of == client) {
                        self.calls += 1;
                        let id = CallId(self.calls);
                        self.at(delay, Event::Input(client, Input::Call { id, call }));
                    }
                    self.at(delay, Event::Input(client, Input::Invalidated { ino }));
                }
                Output::LocksLost { ino } => self.locks_lost.push((client, ino)),
                Output::Mounted { .. } | Output::Lost { .. } | Output::DropAttr { .. } => {}
                Output::Refused { .. } => assert!(self.volume_removed, "refused"),
                Output::Gone => self.gone.push(client),
            }
        }
    }

    fn execute(
        &mut self,
        client: usize,
        message: MessageId,
        node: NodeId,
        request: &Request,
        payload: &Bytes,
    ) {
        self.order += 1;
        let reply_to = self.order;
        self.asked.insert(reply_to, (client, message));
        let read = self.cluster.request(node, reply_to, request, payload);
        for sent in std::mem::take(&mut self.cluster.sent) {
            let delay = self.delay();
            match sent {
                Sent::Answer(to, answer) => {
                    let (client, message) = self.asked[&to];
                    let payload = read.clone().unwrap_or_default();
                    let delay = delay + self.bottleneck.carry(self.now, &payload);
                    let input = Input::Answer {
                        message,
                        answer,
                        payload,
                    };
                    if self.lost() {
                        continue;
                    }
                    self.at(delay, Event::Input(client, input));
                }
                Sent::Recall(session, recall) => {
                    let SessionId(number) = session;
                    let client = usize::try_from(number - 1).unwrap();
                    self.at(delay, Event::Input(client, Input::Recall { node, recall }));
                }
            }
        }
    }

    /// Runs until `done` or for `longest`. Returns whether `done` holds.
    pub(super) fn run_until(&mut self, longest: Duration, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + longest;
        while !done(self) {
            let mut next = self.events.first_key_value().map(|((at, _), _)| *at);
            for client in &self.clients {
                let wake = client.poll_timeout().map(|(at, _)| at);
                next = next.into_iter().chain(wake).min();
            }
            let Some(next) = next.filter(|at| *at <= end) else {
                self.now = end;
                return done(self);
            };
            self.now = self.now.max(next);
            let event = self.events.first_key_value().map(|((at, _), _)| *at);
            let event = if event.is_some_and(|at| at <= self.now) {
                self.events.pop_first().expect("looked at").1
            } else {
                Event::Tick
            };
            match event {
                Event::Arrive(client, message, node, request, payload) => {
                    self.execute(client, message, node, &request, &payload);
                    if self.loss_percent > 0 && self.rng.below_u64(10) == 0 {
                        self.execute(client, message, node, &request, &payload);
                    }
                }
                Event::Input(client, input) => self.input(client, input),
                Event::Tick => {
                    for client in 0..self.clients.len() {
                        self.input(client, Input::Tick);
                    }
                }
            }
        }
        true
    }

    pub(super) fn start(&mut self, client: usize, call: Call) -> CallId {
        self.calls += 1;
        let id = CallId(self.calls);
        self.input(client, Input::Call { id, call });
        id
    }

    pub(super) fn call(&mut self, client: usize, call: Call) -> Outcome {
        let shown = format!("{call:?}");
        let id = self.start(client, call);
        let over = self.run_until(Duration::from_secs(60), |net| {
            net.outcomes.contains_key(&(client, id))
        });
        assert!(over, "no outcome of {}", &shown[..shown.len().min(200)]);
        self.outcomes[&(client, id)].clone()
    }

    /// The cluster's region at a place.
    pub(super) fn line(&self, space: Space, place: Place) -> &RegionLine {
        let holds = |line: &&RegionLine| line.space == space && line.places.contains(place);
        self.cluster.lines.iter().find(holds).expect("no gaps")
    }

    /// Tells a client at once that its session has ended, by refusing a query. Its reaction is left for the test to poll.
    pub(super) fn end_session_undrained(&mut self, client: usize) {
        self.calls += 1;
        let (now, id) = (self.both(), CallId(self.calls));
        let client = &mut self.clients[client];
        let ino = Ino::new(ROOT.place(), 99);
        let call = Call::GetAttr { ino };
        client.handle_input(now, Input::Call { id, call });
        let outputs = Vec::from_iter(std::iter::from_fn(|| client.poll_output()));
        let [Output::Send { message, .. }] = outputs[..] else {
            panic!("not one query: {outputs:?}");
        };
        let refusal = Input::Answer {
            message,
            answer: Answer::Refused(Refusal::SessionEnded),
            payload: Bytes::new(),
        };
        client.handle_input(now, refusal);
        assert_eq!(client.session_id(), None);
    }

    /// Whether a client fails a call at once, because it has lost access to its volume.
    pub(super) fn is_denied(&mut self, client: usize) -> bool {
        let id = self.start(client, Call::GetAttr { ino: ROOT });
        self.outcomes.get(&(client, id)) == Some(&Err(FsError::Access))
    }

    /// Asks a client whether an inode is open. Returns whether it reports that it is not.
    pub(super) fn reports_closed(&mut self, client: usize, ino: Ino) -> bool {
        self.closed.clear();
        self.input(client, Input::AskOpen { inos: vec![ino] });
        self.run_until(Duration::from_secs(1), |net| net.closed.contains(&ino))
    }

    /// Partitions all clients for longer than a lease term, and applies `meanwhile` to the cluster.
    pub(super) fn lose_leases(&mut self, meanwhile: impl FnOnce(&mut Cluster)) {
        self.partitioned = true;
        self.pass(LEASE_TERM * 2);
        self.cluster.drop_leases();
        meanwhile(&mut self.cluster);
        self.partitioned = false;
    }

    pub(super) fn pass(&mut self, span: Duration) {
        self.run_until(span, |_| false);
    }
}
