//! Dispatches incoming messages to the components of a node.
//!
//! It checks both ends of every Raft message against the connection's peer and the local replica (P1).

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_collections::{Entry, SortedMap};
use polyfs_net::conn::{Conn, Incoming, Peer};
use polyfs_net::log_event::LogEvent;
use polyfs_net::replica::LogId;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::sessions::Route;
use polyfs_net::wire::{AppendHead, AppendStop, Call, Ends, Message, Refused, Reply};
use polyfs_raft::failover;
use polyfs_raft::network::append_request;
use polyfs_raft::network::fetch::{Fetcher, Payloads, read_payloads};
use polyfs_raft::receipts;
use polyfs_raft::replica::{AppendSender, Replica};
use polyfs_replication::forwarding::PAYLOAD_BYTES_MIN;
use polyfs_replication::history::CommittedHistory;
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::planted;
use polyfs_schema::request::Request;
use polyfs_schema::security::{Principal, PublicKey};
use polyfs_schema::stale::StaleRequest;
use polyfs_schema::stored::Stored as _;

use crate::admission::Admission;
use crate::compare;
use crate::gateway::{Gateway, TokenCall};
use crate::master::ended_sessions;
use crate::node::Node;
use crate::rollback::quarantine;

/// From its first forwarded append on, a stream passes through a fetcher.
type AppendStream<R> = (AppendSender<R>, Replica<R>, Option<Fetcher<R>>);
type AppendStreams<R> = SortedMap<(u64, u64), AppendStream<R>>;

/// The handler of a node's incoming messages.
pub struct Server<R: Runtime> {
    node: Node<R>,
    gateway: Arc<Gateway<R>>,
    /// Boxed, so that the server is `Unpin` with any runtime.
    admission: Box<Admission<R>>,
    /// Open append streams, by connection and stream. Boxed for the same reason.
    streams: Box<Mutex<AppendStreams<R>>>,
}

impl<R: Runtime> Server<R> {
    /// The server of `node`.
    #[must_use]
    pub fn new(node: Node<R>) -> Self {
        let limit = node.parts.context.log().memory().request_bytes();
        Self {
            gateway: node.parts.gateway(),
            admission: Box::new(Admission::new(node.runtime().clone(), limit)),
            node,
            streams: Box::default(),
        }
    }

    /// The replica that a Raft message is for, if both of its ends are valid.
    fn replica(&self, from: &Conn, ends: &Ends) -> Result<Replica<R>, Refused> {
        let Peer::Node(peer) = from.peer() else {
            return Err(Refused::NotYours);
        };
        let holder = self.node.links().node_of(ends.group, ends.from);
        if holder.is_some_and(|holder| holder != peer.node) {
            return Err(Refused::NotYours);
        }
        let replica = self.node.replica(ends.group);
        let is_meant = |replica: &Replica<R>| replica.id() == ends.to;
        replica.filter(is_meant).ok_or_else(|| {
            polyfs_log::debug!(name: LogEvent::UnknownReplica.name(), ?ends, "refused a message for an unknown replica");
            Refused::NoReplica
        })
    }

    fn append(
        &self,
        from: &Arc<Conn>,
        ends: Ends,
        stream: u64,
        head: AppendHead,
        payloads: Payloads,
    ) {
        if let Err(refused) = self.try_append(from, ends, stream, head, payloads) {
            self.streams.lock().remove(&(from.number(), stream));
            let result = Err(AppendStop::Refused(refused));
            // If the connection has closed, the sender times out.
            let _ = from.send(&Message::Appended { stream, result }, vec![]);
        }
    }

    fn try_append(
        &self,
        from: &Arc<Conn>,
        ends: Ends,
        stream: u64,
        head: AppendHead,
        payloads: Payloads,
    ) -> Result<(), Refused> {
        let mut streams = self.streams.lock();
        let (sender, replica, fetcher) = match streams.entry((from.number(), stream)) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(free) => {
                let replica = self.replica(from, &ends)?;
                free.insert((replica.open_stream(Arc::clone(from), stream), replica, None))
            }
        };
        if !replica.fork_guard().admits_append(replica, &head) {
            return Err(Refused::Stopping);
        }
        let payload = match payloads {
            Payloads::Attached(payload) if fetcher.is_none() => payload,
            payloads => {
                let links = self.node.links().clone();
                let start =
                    || Fetcher::start(replica, links, Arc::clone(from), stream, sender.clone());
                fetcher.get_or_insert_with(start).push(ends, head, payloads);
                return Ok(());
            }
        };
        let acknowledged = head.acknowledged;
        let request = append_request(head, payload).map_err(|error| {
            tracing::warn!(%error, "a peer's append is damaged");
            Refused::NotYours
        })?;
        sender
            .unbounded_send((request, acknowledged))
            .map_err(|_| Refused::Stopping)
    }

    /// Serves [`Call::Payloads`].
    fn forward(&self, to: &Arc<Conn>, id: u64, ends: Ends, first: u64, last: LogId) {
        let replica = match self.replica(to, &ends) {
            Ok(replica) => replica,
            Err(refused) => return to.reply(id, Reply::Refused(refused), Bytes::new()),
        };
        let (to, runtime) = (Arc::clone(to), self.node.runtime());
        self.node
            .links()
            .uplink()
            .note_forwarding(runtime.now().mono);
        runtime.spawn(async move {
            match read_payloads(&replica, first, last).await {
                Some(payloads) => to.reply(id, Reply::Payloads, payloads),
                None => to.reply(
                    id,
                    Reply::Refused(Refused::PayloadUnavailable),
                    Bytes::new(),
                ),
            }
        });
    }

    /// Serves [`Call::Stale`].
    fn read_stale(&self, to: &Arc<Conn>, id: u64, request: StaleRequest) {
        let (parts, to) = (Arc::clone(&self.node.parts), Arc::clone(to));
        let needs_disk = !matches!(
            request,
            StaleRequest::LogEnds(_)
                | StaleRequest::LogEndsAndWakeups(..)
                | StaleRequest::LastEntries(_)
        );
        let respond = move || {
            let (reply, bytes) =
                crate::stale::respond(&parts.context, &parts.groups, &parts.horizons, &request);
            to.reply(id, Reply::Stale(Box::new(reply)), bytes);
        };
        if needs_disk {
            drop(self.node.runtime().blocking(Lane::Read, respond));
        } else {
            respond();
        }
    }

    /// Sends the reply when it is ready.
    fn reply_later(
        &self,
        to: &Arc<Conn>,
        id: u64,
        reply: impl Future<Output = Reply> + Send + 'static,
    ) {
        let to = Arc::clone(to);
        self.node
            .runtime()
            .spawn(async move { to.reply(id, reply.await, Bytes::new()) });
    }

    fn request(&self, from: &Arc<Conn>, id: u64, request: Request, payload: Bytes) {
        let route = Route::Conn(Arc::clone(from));
        self.node.sessions().heard(request.header.session, &route);
        let node = self.node.clone();
        let serve =
            move |_: &Arc<Conn>, request, payload, answer| node.request(request, payload, answer);
        self.admission.submit(from, id, request, payload, serve);
    }

    fn token_call(&self, token: PublicKey, from: &Arc<Conn>, id: u64, body: Call, payload: Bytes) {
        if let Call::Request(request) = body {
            let gateway = Arc::clone(&self.gateway);
            let serve = move |from: &Arc<Conn>, request, payload, answer| {
                let call = TokenCall {
                    from: Arc::clone(from),
                    body: Call::Request(request),
                    payload,
                    answer,
                };
                gateway.call(token, call);
            };
            return self.admission.submit(from, id, request, payload, serve);
        }
        let (from, conn) = (Arc::clone(from), Arc::clone(from));
        let answer = Box::new(move |reply, payload| conn.reply(id, reply, payload));
        let call = TokenCall {
            from,
            body,
            payload,
            answer,
        };
        self.gateway.call(token, call);
    }

    fn call(&self, from: &Arc<Conn>, id: u64, body: Call, payload: Bytes) {
        if let Principal::Token(token) = from.principal() {
            return self.token_call(token, from, id, body, payload);
        }
        match body {
            Call::Raft { ends, body } => match self.replica(from, &ends) {
                Ok(replica) => self.reply_later(from, id, receipts::answer(replica, body, payload)),
                Err(refused) => from.reply(id, Reply::Refused(refused), Bytes::new()),
            },
            Call::Request(request) => self.request(from, id, request, payload),
            Call::RenewLeases(frame) => {
                self.node
                    .sessions()
                    .heard(frame.session, &Route::Conn(Arc::clone(from)));
                let from = Arc::clone(from);
                let answer = move |reply, payload| from.reply(id, reply, payload);
                self.node.renew_leases(&frame, Box::new(answer));
            }
            Call::Master(request) if self.has_masters_id(from, &request) => {
                let (node, from) = (self.node.clone(), Arc::clone(from));
                self.node.runtime().spawn(async move {
                    let reply = node.ask_master(request).await;
                    let reply = reply.map_or(Reply::NotMaster { leader: None }, Reply::Master);
                    from.reply(id, reply, Bytes::new());
                });
            }
            Call::Master(request) => self.master_call(from, id, request),
            Call::ReportMount(_) | Call::MountReports => from.reply(
                id,
                self.node
                    .metrics()
                    .respond(self.node.runtime().now().mono, from, body),
                Bytes::new(),
            ),
            Call::Scrub { begin } => {
                from.reply(id, Reply::Scrub(self.node.scrub(begin)), Bytes::new())
            }
            Call::Diagnose { probe } => self.reply_later(from, id, self.node.parts.diagnose(probe)),
            Call::Routes { with_direct } => {
                let routes = self.node.links().routes(with_direct, Some(from));
                from.reply(id, Reply::Routes(routes), Bytes::new());
            }
            Call::Fork { ends, request } => match self.replica(from, &ends) {
                Ok(replica) => self.reply_later(from, id, async move {
                    Reply::Fork(replica.fork_guard().respond(&replica, request).await)
                }),
                Err(refused) => from.reply(id, Reply::Refused(refused), Bytes::new()),
            },
            Call::Payloads { ends, first, last } => self.forward(from, id, ends, first, last),
            Call::Compare(request) => {
                let node = self.node.clone();
                self.reply_later(from, id, async move {
                    Reply::Compare(
                        compare::respond(node.health(), &node.parts.groups, request).await,
                    )
                });
            }
            Call::ReleaseSetAside => {
                let node = self.node.clone();
                self.reply_later(from, id, async move {
                    let released = quarantine::release_here(&node.parts.rollback).await;
                    Reply::Released(released.map_err(|error| error.to_string()))
                });
            }
            Call::Security { enforce } => {
                let enforce = enforce && from.principal() == Principal::Cluster;
                let links = self.node.links().clone();
                self.reply_later(from, id, async move {
                    Reply::Security(links.security(enforce).await)
                });
            }
            Call::Stale(request) => self.read_stale(from, id, *request),
            Call::Shard(it) => self.node.parts.shards.serve_peer(from, id, it, payload),
            Call::Members => {
                let level = self.node.links().gate().announcement();
                from.reply(id, Reply::Members(self.node.members()), level);
            }
            Call::Heartbeat(_)
            | Call::HeartbeatWithTerms(..)
            | Call::HeartbeatWithUplink(..)
            | Call::HeartbeatWithShortage(..)
            | Call::ExtendedHeartbeat(..)
            | Call::Probe(_)
            | Call::CheckPosition(_)
            | Call::Direct(_)
            | Call::SealPlan(_)
            | Call::FenceSessions { .. }
            | Call::EndedSessions { .. }
            | Call::AbsentSessions(_)
            | Call::EndSessions { .. } => {
                self.cluster_call(from, id, body, &payload);
            }
        }
    }
}

impl<R: Runtime> Server<R> {
    /// Whether a node announces its own start while it is believed to be the master. It may be a second process on a
    /// copy of the store, which the master must refuse (P1). No node dials its own ID, so this node forwards the
    /// request.
    fn has_masters_id(&self, from: &Conn, request: &MasterRequest) -> bool {
        let (MasterRequest::Join(joiner)
        | MasterRequest::JoinCopyOnly(joiner)
        | MasterRequest::JoinWitness(joiner)) = request
        else {
            return false;
        };
        matches!(from.peer(), Peer::Node(peer) if peer.store == joiner.store && self.node.master_node() == Some(peer.node))
            && !planted!("copy_asks_itself")
    }

    /// Passes a request to the master, with the feature level of the mount that sent it.
    fn master_call(&self, from: &Arc<Conn>, id: u64, request: MasterRequest) {
        // The master needs a route for its notices.
        if let Some(session) = request.renewed_session() {
            self.node
                .sessions()
                .heard(session, &Route::Conn(Arc::clone(from)));
        }
        let conn = Arc::clone(from);
        let answer = Box::new(move |reply, payload| conn.reply(id, reply, payload));
        if from.peer() != Peer::Mount {
            return self.node.master(request, answer);
        }
        match from.mount_info().get() {
            Some(mount) => self
                .node
                .parts
                .master
                .request_as(None, mount.clone(), request, answer),
            None => answer(Reply::NotMaster { leader: None }, Bytes::new()),
        }
    }

    /// Serves the calls that only nodes may make.
    fn cluster_call(&self, from: &Arc<Conn>, id: u64, body: Call, payload: &[u8]) {
        let Peer::Node(peer) = from.peer() else {
            return from.reply(id, Reply::Refused(Refused::NotYours), Bytes::new());
        };
        let reply = match body {
            Call::CheckPosition(seen) => {
                Reply::Position(self.node.parts.rollback.check(peer.node, seen))
            }
            Call::Probe(report) => {
                let detector = self.node.parts.context.detector();
                let report = crate::legacy::peer_report(self.node.links(), report);
                Reply::Probe(detector.with(|it, now| it.respond(now, peer.node, report)))
            }
            Call::SealPlan(plan) => {
                Reply::ShardReport(self.node.parts.shard_reporter.respond(plan))
            }
            Call::Direct(directives) => {
                // A master of an earlier release sends no history.
                if let Ok(history) = CommittedHistory::from_stored(payload) {
                    self.node.parts.rollback.observe_master(history);
                }
                self.node.parts.directives.receive(directives);
                Reply::Directed
            }
            Call::FenceSessions { ended, groups } => {
                let all = Arc::clone(&self.node.parts.groups);
                let reply =
                    async move { Reply::SessionsFenced(all.fence_sessions(&ended, &groups).await) };
                return self.reply_later(from, id, reply);
            }
            Call::AbsentSessions(absent) => {
                let (parts, now) = (&self.node.parts, self.node.parts.context.runtime().now());
                Reply::DemandedSessions(parts.groups.fence().exchange_absent(now.mono, absent))
            }
            Call::EndedSessions { may_forward } => {
                let master = Arc::clone(self.node.parts.master.leader());
                return self.reply_later(from, id, ended_sessions::respond(master, may_forward));
            }
            Call::EndSessions {
                group,
                epoch,
                sessions,
            } => Reply::SessionsOver(self.node.end_sessions(group, epoch, &sessions)),
            call => match HeartbeatExtras::from_call(call) {
                Some((heartbeat, extras)) if heartbeat.report.node == peer.node => {
                    let heard = self.node.parts.heartbeats.receive(heartbeat, extras);
                    heard.map_or(Reply::Refused(Refused::UnknownExtension), Reply::Heard)
                }
                _ => Reply::Refused(Refused::NotYours),
            },
        };
        from.reply(id, reply, Bytes::new());
    }
}

impl<R: Runtime> Incoming for Server<R> {
    fn incoming(&self, from: &Arc<Conn>, message: Message, payload: Bytes) {
        match message {
            Message::Call { id, body } => {
                if payload.len() >= PAYLOAD_BYTES_MIN
                    && matches!(body, Call::Request(_))
                    && let Some(path) = from.path().get()
                {
                    path.note_write_of(self.node.runtime().now().mono, payload.len() as u64);
                }
                self.call(from, id, body, payload);
            }
            // All other messages are between nodes.
            _ if matches!(from.principal(), Principal::Token(_)) => from.close(),
            Message::Append { ends, stream, head } => {
                self.append(from, ends, stream, head, Payloads::Attached(payload));
            }
            Message::ForwardedAppend {
                ends,
                stream,
                head,
                source,
            } => {
                self.append(from, ends, stream, head, Payloads::At(source));
            }
            Message::AppendEnd { stream } => {
                self.streams.lock().remove(&(from.number(), stream));
            }
            Message::Hello(_) | Message::Welcome(_) | Message::Ask { .. } | Message::Told(_) => {
                tracing::warn!("duplicate handshake; closing the connection");
                from.close();
            }
            Message::Recall { session, .. }
            | Message::AskOpen { session, .. }
            | Message::Era { session, .. }
            | Message::LeaderChanged { session } => {
                if let Peer::Node(peer) = from.peer() {
                    self.node.sessions().deliver(session, peer.node, message);
                }
            }
            Message::Pulse(pulse) => {
                if let Peer::Node(peer) = from.peer() {
                    self.node.parts.pulses.receive(peer.node, pulse);
                }
            }
            Message::History { ends, announcement } => {
                if let Ok(replica) = self.replica(from, &ends) {
                    replica
                        .fork_guard()
                        .receive(&replica, ends.from, &announcement);
                }
            }
            Message::Alerts(alerts) => {
                if let Peer::Node(peer) = from.peer() {
                    let now = self.node.runtime().now().mono;
                    self.node
                        .parts
                        .rollback
                        .receive_alerts(peer.node, alerts, now);
                }
            }
            Message::Full => {
                if let Peer::Node(peer) = from.peer() {
                    let now = self.node.runtime().now().mono;
                    self.node.parts.full_nodes.note(peer.node, now);
                }
            }
            Message::Reply { .. }
            | Message::Appended { .. }
            | Message::Fragment(_)
            | Message::Batch(_)
            | Message::Tunnel { .. }
            | Message::Ping
            | Message::Ack { .. } => {
                unreachable!("the connection handles these messages")
            }
        }
    }

    fn closed(&self, conn: &Arc<Conn>) {
        let number = conn.number();
        self.streams.lock().retain(|(of, _), _| *of != number);
        self.node.sessions().closed(conn);
        if let Peer::Node(peer) = conn.peer()
            && !self.node.is_stopped()
        {
            for group in self.node.groups() {
                failover::on_disconnect(group.replica(), peer);
            }
        }
    }
}
