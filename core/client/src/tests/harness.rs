//! Clients and a cluster on a seeded network that loses, delays and duplicates messages.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::ids::{NodeId, SessionId};
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::master_rpc::MasterReply;
use polyfs_schema::place::Ino;
use polyfs_schema::request::Request;
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::vfs::{Call, Outcome};

use super::cluster::{Cluster, Sent};
use super::slow_links::Bottleneck;
use crate::port::{CallId, Input, MessageId, Output};
use crate::rng::Rng;
use crate::{Client, ClientConfig};

enum Event {
    Arrive(usize, MessageId, NodeId, Request, Bytes),
    Input(usize, Input),
    Tick,
}

pub(super) struct Net {
    pub clients: Vec<Client>,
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
    pub now: Instant,
    events: BTreeMap<(Instant, u64), Event>,
    asked: BTreeMap<u64, (usize, MessageId)>,
    order: u64,
    rng: Rng,
    calls: u64,
}

impl Net {
    pub(super) fn new(clients: usize, seed: u64) -> Self {
        let mut net = Self {
            clients: Vec::new(),
            cluster: Cluster::new(),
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
            now: Instant(1_000_000_000),
            events: BTreeMap::new(),
            asked: BTreeMap::new(),
            order: 0,
            rng: Rng::new(seed),
            calls: 0,
        };
        for index in 0..clients {
            let config = ClientConfig {
                volume: String::from("v"),
                read_only: false,
                write_back_bytes_max: 3 << 20,
            };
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
        let slow = self.loss_percent > 0 && self.rng.below(20) == 0;
        Duration::from_millis(if slow {
            self.rng.below(900)
        } else {
            1 + self.rng.below(3)
        })
    }

    fn lost(&mut self) -> bool {
        self.partitioned || self.rng.below(100) < self.loss_percent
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
                    self.sent_to_dead_node += usize::from(self.dead == Some(node));
                    if !self.lost() && !self.nodes_unreachable && self.dead != Some(node) {
                        let event = Event::Arrive(client, message, node, request, payload);
                        self.at(delay, event);
                    }
                }
                Output::SendMaster { message, request } => {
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
        for sent in core::mem::take(&mut self.cluster.sent) {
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
                    if self.loss_percent > 0 && self.rng.below(10) == 0 {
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
        let shown = alloc::format!("{call:?}");
        let id = self.start(client, call);
        let over = self.run_until(Duration::from_secs(60), |net| {
            net.outcomes.contains_key(&(client, id))
        });
        assert!(over, "no outcome of {}", &shown[..shown.len().min(200)]);
        self.outcomes[&(client, id)].clone()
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
