//! Routes the requests of a mount or a tool to the cluster, from inside a node's process or from outside.
//!
//! Finds the master, keeps the nodes' addresses current, and delivers the nodes' messages to the mounts of this
//! process.
//!
//! ```text
//!  inside:   client ─▶ this node, in-process │ other nodes over its links
//!  outside:  client ─▶ all nodes over links of its own ◀─ addresses from any node, renewed; else from the waypoints
//! ```

use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use openraft_rt::{AsyncRuntime, Select2};
use parking_lot::Mutex;
use polyfs_net::conn::Answerer;
use polyfs_net::conn::{Conn, Incoming, Peer};
use polyfs_net::find::{FIND_DEADLINE, FindError, Finder};
use polyfs_net::links::Links;
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::{Call, Members, Message, Refused, Reply};
use polyfs_schema::ids::{ClusterId, NodeId};
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::limits::{CLIENT_RETRY, REQUEST_DEADLINE};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::request::Request;
use polyfs_schema::time::Instant;

use crate::link_usage::LinkUsage;
use crate::local_node::LocalNode;

/// How often a process that is not a node refreshes the member list.
const RENEW_EVERY: Duration = Duration::from_secs(3);
/// The same for an idle mount. Its first request refreshes the list too.
const RENEW_IDLE: Duration = Duration::from_secs(60);
/// The same while the master does not respond.
const RENEW_SOON: Duration = Duration::from_millis(500);
/// The pause before a retry when no node knows the master.
const PAUSE: Duration = Duration::from_millis(50);
/// A member that has not responded within this time no longer delays the dial of the next.
const NEXT_ADDRESS: Duration = Duration::from_millis(400);
/// How long a new mount waits to learn the feature level: several heartbeats.
const LEVEL_WAIT: Duration = Duration::from_secs(3);

/// One process's access to the cluster. Cheap to clone.
pub struct Access<R: Runtime> {
    inner: Arc<Inner<R>>,
}

impl<R: Runtime> Clone for Access<R> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

struct Inner<R: Runtime> {
    runtime: R,
    links: Links<R>,
    sessions: Arc<Sessions>,
    position: Position<R>,
    /// The node that last responded as the master.
    master: Mutex<Option<NodeId>>,
    /// When the member list was last refreshed; `None` if that is urgent.
    renewed: Mutex<Option<Instant>>,
    /// Wakes the task that refreshes the member list.
    refresher: Arc<Notify>,
    /// Set by [`Access::connect_on_demand`].
    usage: Mutex<Option<LinkUsage>>,
}

enum Position<R: Runtime> {
    Inside(Box<dyn LocalNode<R>>),
    Outside(Finder<R>),
}

impl<R: Runtime> Access<R> {
    /// Access through a node in this process.
    #[must_use]
    pub fn inside(node: impl LocalNode<R>) -> Self {
        let (runtime, links) = (node.runtime().clone(), node.links().clone());
        let sessions = Arc::clone(node.sessions());
        Self::with(runtime, links, sessions, Position::Inside(Box::new(node)))
    }

    /// Finds the cluster and its members from a process that is not a node. Retries for [`FIND_DEADLINE`], because a
    /// node that has just bootstrapped may be registered before it serves.
    ///
    /// # Errors
    /// When the cluster is not found. The error suggests a fix.
    pub async fn outside(runtime: R, finder: Finder<R>) -> Result<Self, FindError> {
        let give_up = runtime.now().mono + FIND_DEADLINE;
        loop {
            match Self::try_connect(runtime.clone(), finder.clone()).await {
                Err(FindError::NoMember { .. }) if runtime.now().mono + PAUSE < give_up => {
                    runtime.sleep(PAUSE).await;
                }
                try_connect => return try_connect,
            }
        }
    }

    async fn try_connect(runtime: R, finder: Finder<R>) -> Result<Self, FindError> {
        let found = finder.find().await?;
        let links = Links::outside(runtime.clone(), found.cluster, finder.known);
        let sessions: Arc<Sessions> = Arc::default();
        links.set_incoming(Arc::new(Mailbox(Arc::clone(&sessions))));
        let access = Self::with(runtime, links, sessions, Position::Outside(finder));
        let is_connected = access.connect_any(&found.addresses).await?;
        if let Some(unknown) = access.links().gate().left_out() {
            return Err(FindError::Level(unknown));
        }
        if !is_connected {
            if let Some(old) = access.links().gate().old_node() {
                return Err(FindError::Level(old));
            }
            return Err(FindError::NoMember {
                cluster: found.cluster,
                addresses: found.addresses,
            });
        }
        let task = Self::refresh_loop(Arc::downgrade(&access.inner));
        access.inner.runtime.spawn(task);
        Ok(access)
    }

    fn with(runtime: R, links: Links<R>, sessions: Arc<Sessions>, position: Position<R>) -> Self {
        let inner = Inner {
            renewed: Mutex::new(Some(runtime.now().mono)),
            refresher: Arc::default(),
            usage: Mutex::new(None),
            runtime,
            links,
            sessions,
            position,
            master: Mutex::new(None),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// The runtime.
    #[must_use]
    pub fn runtime(&self) -> &R {
        &self.inner.runtime
    }

    /// The cluster's ID.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.inner.links.cluster()
    }

    /// The connections.
    #[must_use]
    pub fn links(&self) -> &Links<R> {
        &self.inner.links
    }

    /// The routes to mounts.
    #[must_use]
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.inner.sessions
    }

    /// The ID of the node in this process, if there is one.
    #[must_use]
    pub fn local_node(&self) -> Option<NodeId> {
        matches!(self.inner.position, Position::Inside(_)).then(|| self.links().me().node)
    }

    /// Whether the node of this process was stopped, so that no request can succeed any more.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        matches!(&self.inner.position, Position::Inside(node) if node.is_stopped())
    }

    /// Makes a process that is not a node close its unused connections while it is idle, and refresh the member list rarely.
    pub fn connect_on_demand(&self) {
        if matches!(self.inner.position, Position::Outside(_)) {
            let now = self.inner.runtime.now().mono;
            self.inner
                .usage
                .lock()
                .get_or_insert_with(|| LinkUsage::new(now));
        }
    }

    /// Connects to a node in the background, or keeps the connection to it open for another minute.
    pub fn keep_connected(&self, node: NodeId) {
        self.note_use(node, true);
        drop(self.inner.links.to(node));
    }

    /// Records the use of a connection. An idle mount's periodic messages are routine.
    fn note_use(&self, node: NodeId, is_routine: bool) {
        if let Some(usage) = &mut *self.inner.usage.lock() {
            let now = self.inner.runtime.now().mono;
            usage.note_use(now, node);
            if !is_routine && usage.note_request(now) {
                self.inner.refresher.notify();
            }
        }
    }

    /// The node of this process, if it is `node`.
    pub(crate) fn here(&self, node: NodeId) -> Option<&dyn LocalNode<R>> {
        match &self.inner.position {
            Position::Inside(here) if self.links().me().node == node => Some(&**here),
            Position::Inside(_) | Position::Outside(_) => None,
        }
    }

    /// Sends a request to a node. `answer` is called once, with a refusal if the node is unreachable.
    pub fn request(&self, node: NodeId, request: Request, payload: Bytes, answer: Answerer) {
        match self.here(node) {
            Some(here) => here.request(request, payload, answer),
            None => self.send(node, Call::Request(request), vec![payload], answer),
        }
    }

    /// Sends a mount's lease frame to a node. `answer` is called once.
    pub fn renew_leases(&self, node: NodeId, frame: LeaseFrame, answer: Answerer) {
        match self.here(node) {
            Some(here) => here.renew_leases(&frame, answer),
            None => self.send(node, Call::RenewLeases(frame), vec![], answer),
        }
    }

    /// Sends a call to another node, connecting first if necessary. `answer` is called once.
    pub fn send(&self, node: NodeId, call: Call, payload: Vec<Bytes>, answer: Answerer) {
        self.note_use(node, false);
        if let Some(conn) = self.inner.links.to(node) {
            return conn.ask(call, payload, answer);
        }
        let access = self.clone();
        self.inner.runtime.spawn(async move {
            // No deadline: a large transfer takes as long as it takes, and a dead connection closes itself.
            match access.links().reach(node).await {
                Some(conn) => conn.ask(call, payload, answer),
                None => answer(Reply::Refused(Refused::Stopping), Bytes::new()),
            }
        });
    }

    /// Sends a call to another node; `None` if there is no response in time.
    pub async fn call(
        &self,
        node: NodeId,
        call: Call,
        payload: Vec<Bytes>,
        within: Duration,
    ) -> Option<(Reply, Bytes)> {
        if !matches!(call, Call::Members) {
            // The address of a node that is not connected may be outdated or unknown.
            self.note_use(node, is_routine(&call) && self.inner.links.reaches(node));
        }
        let asked = async {
            let conn = self.inner.links.reach(node).await?;
            conn.call(call, payload).await.ok()
        };
        R::Async::timeout(within, asked).await.ok().flatten()
    }

    /// Sends a region request to a node and waits; `None` if there is no response in time.
    pub async fn request_once(
        &self,
        node: NodeId,
        request: Request,
        within: Duration,
    ) -> Option<(Reply, Bytes)> {
        let (answered, wait) = oneshot::channel();
        let answer = move |reply, payload| drop(answered.send((reply, payload)));
        self.request(node, request, Bytes::new(), Box::new(answer));
        R::Async::timeout(within, wait).await.ok()?.ok()
    }

    /// Sends a request to the master. Tries the last known master, then redirects, then all nodes. After 500 ms without a
    /// response it also asks the next one. `None` if none responds before the request's deadline; the request may still
    /// have been executed.
    pub async fn ask_master(&self, request: MasterRequest) -> Option<MasterReply> {
        let within = self.links().deadline(REQUEST_DEADLINE);
        self.ask_master_within(request, within).await
    }

    /// A node that has yet to respond is not asked again: a slow master would repeat the work, and never be in time.
    pub(crate) async fn ask_master_within(
        &self,
        request: MasterRequest,
        within: Duration,
    ) -> Option<MasterReply> {
        let give_up = self.inner.runtime.now().mono + within;
        let mut others = None;
        let mut next = *self.inner.master.lock();
        let mut attempts: Vec<Attempt<'_>> = Vec::new();
        loop {
            let left = give_up.since(self.inner.runtime.now().mono);
            if left.is_zero() {
                self.renew_soon();
                return None;
            }
            let target = next
                .take()
                .or_else(|| others.get_or_insert_with(|| self.shuffled_nodes()).pop());
            let wait = match target {
                Some(node) if attempts.iter().any(|it| it.0 == node) => continue,
                Some(node) => {
                    attempts.push((node, Box::pin(self.ask_as_master(node, &request, left))));
                    self.links().deadline(CLIENT_RETRY)
                }
                None => {
                    self.renew_soon();
                    others = None;
                    PAUSE
                }
            };
            let first = std::future::poll_fn(|context| poll_attempts(&mut attempts, context));
            let response = R::Async::timeout(wait.min(left), first).await.ok();
            let Some((asked, reply)) = response.or(target.map(|node| (node, None))) else {
                continue;
            };
            match reply {
                Some(Reply::Master(reply)) => {
                    *self.inner.master.lock() = Some(asked);
                    return Some(reply);
                }
                Some(Reply::NotMaster { leader }) => {
                    next = leader.filter(|leader| *leader != asked);
                    if next.is_some() {
                        // Two nodes may redirect to each other.
                        self.inner.runtime.sleep(PAUSE / 10).await;
                    }
                }
                Some(_) | None => {}
            }
            let mut master = self.inner.master.lock();
            if *master == Some(asked) {
                *master = None;
            }
        }
    }

    async fn ask_as_master(
        &self,
        node: NodeId,
        request: &MasterRequest,
        within: Duration,
    ) -> Option<Reply> {
        let Some(here) = self.here(node) else {
            let call = Call::Master(request.clone());
            return Some(self.call(node, call, vec![], within).await?.0);
        };
        let (answered, wait) = oneshot::channel();
        let answer = move |reply, _: Bytes| drop(answered.send(reply));
        here.master(request.clone(), Box::new(answer));
        R::Async::timeout(within, wait).await.ok()?.ok()
    }

    /// All nodes in random order. They are tried from the end, where the node of this process is.
    fn shuffled_nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.inner.links.addresses().into_keys().collect();
        let mut random = self.inner.runtime.random();
        for at in (1..nodes.len()).rev() {
            let bound = u64::try_from(at).expect("a count") + 1;
            let with = usize::try_from(random % bound).expect("below a count");
            nodes.swap(at, with);
            random /= bound;
        }
        if let Some(me) = self.local_node() {
            nodes.retain(|node| *node != me);
            nodes.push(me);
        }
        nodes
    }

    /// Requests a node's member list.
    pub async fn members_of(&self, node: NodeId) -> Option<Members> {
        let within = self.links().deadline(CLIENT_RETRY);
        let members = match self.here(node) {
            Some(here) => Some(here.members()),
            None => match self.call(node, Call::Members, vec![], within).await {
                Some((Reply::Members(members), level)) => {
                    // A node learns the level from the master, and records it.
                    if matches!(self.inner.position, Position::Outside(_)) {
                        self.links().gate().learn(&level);
                    }
                    Some(members)
                }
                _ => None,
            },
        };
        // A node takes addresses only from the master, since a peer's may be older than its own.
        if let (Some(members), Position::Outside(_)) = (&members, &self.inner.position) {
            self.learn(members);
        }
        members
    }

    /// Waits briefly until the cluster's feature level is known, so that the first requests already follow it. A new node
    /// learns the level only with its first heartbeat.
    pub async fn await_level(&self) {
        let learnt = async {
            while self.links().gate().level().is_none() {
                match &self.inner.position {
                    Position::Inside(node) => node.heartbeat_now(),
                    Position::Outside(_) => self.renew_soon(),
                }
                self.inner.runtime.sleep(PAUSE).await;
            }
        };
        let _ = R::Async::timeout(LEVEL_WAIT, learnt).await;
    }

    fn learn(&self, members: &Members) {
        for (node, address) in &members.addresses {
            // A wildcard address cannot be dialled.
            if is_dialable(address) {
                self.inner.links.set_address(*node, address);
            }
        }
        let mut master = self.inner.master.lock();
        *master = master.or(members.master);
    }

    /// Dials addresses until one answers and says who the others are. Fails if none does and one rejects the credentials.
    async fn connect_any(&self, addresses: &[String]) -> Result<bool, FindError> {
        let (mut denied, mut attempts) = (None, FuturesUnordered::new());
        let mut waiting = addresses.iter();
        loop {
            attempts.extend(waiting.next().map(|address| self.connect_to(address)));
            let ended = match waiting.len() {
                0 => Some(attempts.next().await),
                _ => R::Async::timeout(NEXT_ADDRESS, attempts.next()).await.ok(),
            };
            match ended {
                Some(Some(Ok(true))) => return Ok(true),
                Some(Some(Err(error))) => denied = denied.or(Some(error)),
                Some(Some(Ok(false))) | None => {}
                Some(None) => return denied.map_or(Ok(false), Err),
            }
        }
    }

    async fn connect_to(&self, address: &str) -> Result<bool, FindError> {
        match self.inner.links.introduce(address).await {
            Ok(node) => Ok(self.members_of(node).await.is_some()),
            Err(error) => {
                tracing::info!(address, %error, "member is unreachable");
                FindError::denied(address, &error).map_or(Ok(false), Err)
            }
        }
    }

    /// Schedules a refresh of the member list within [`RENEW_SOON`].
    fn renew_soon(&self) {
        *self.inner.renewed.lock() = None;
        self.inner.refresher.notify();
    }

    /// Refreshes the member list and closes unused connections, until the last handle is dropped.
    async fn refresh_loop(inner: Weak<Inner<R>>) {
        while let Some(inner) = inner.upgrade() {
            let (runtime, refresher) = (inner.runtime.clone(), Arc::clone(&inner.refresher));
            let access = Self { inner };
            if access.until_refresh().is_zero() {
                access.renew_members().await;
                *access.inner.renewed.lock() = Some(runtime.now().mono);
            }
            access.close_unused();
            let pause = access.until_refresh().saturating_sub(RENEW_SOON);
            drop(access);
            runtime.rest(RENEW_SOON).await;
            R::Async::select2(refresher.notified(), runtime.rest(pause)).await;
        }
    }

    fn is_idle(&self) -> bool {
        let now = self.inner.runtime.now().mono;
        let usage = self.inner.usage.lock();
        usage.as_ref().is_some_and(|usage| usage.is_idle(now))
    }

    /// The time until the member list is due. Its response also announces a raise of the feature level.
    fn until_refresh(&self) -> Duration {
        let gate = self.links().gate();
        let interval = match self.is_idle() && gate.level() == Some(gate.known().newest) {
            true => RENEW_IDLE,
            false => RENEW_EVERY,
        };
        let renewed = *self.inner.renewed.lock();
        renewed.map_or(Duration::ZERO, |at| {
            (at + interval).since(self.inner.runtime.now().mono)
        })
    }

    /// A busy mount keeps its connections: on a distant link, a handshake would delay a failover.
    fn close_unused(&self) {
        if !self.is_idle() {
            return;
        }
        let (links, now) = (self.links(), self.inner.runtime.now().mono);
        for node in links.addresses().into_keys() {
            let is_unused = |usage: &LinkUsage| usage.is_unused(now, node);
            // A connection is never silent unless a response is outstanding.
            if links.stats(node).is_some_and(|link| link.silence.is_zero())
                && self.inner.usage.lock().as_ref().is_some_and(is_unused)
                && let Some(conn) = links.to(node)
                && !conn.carries_tunnels()
            {
                conn.close();
            }
        }
    }

    pub(crate) async fn renew_members(&self) {
        let mut nodes = self.shuffled_nodes();
        let is_on_demand = self.inner.usage.lock().is_some();
        if is_on_demand {
            let (connected, others): (Vec<NodeId>, Vec<NodeId>) =
                nodes.iter().partition(|node| self.links().reaches(**node));
            nodes = [connected, others].concat();
        }
        for node in nodes {
            if self.members_of(node).await.is_some() {
                return;
            }
        }
        let Position::Outside(finder) = &self.inner.position else {
            return;
        };
        match finder.find().await {
            Ok(found) if found.cluster == self.cluster() => {
                if let Err(denied) = self.connect_any(&found.addresses).await {
                    tracing::warn!("{denied}");
                }
            }
            Ok(found) if self.links().fence_if_superseded(found.cluster) => {}
            Ok(found) => {
                tracing::warn!(other = %found.cluster, "the waypoints report a different cluster");
            }
            Err(error) => tracing::warn!(%error, "all nodes are unreachable"),
        }
    }

    /// Waits for `work`, at most `within`.
    pub async fn in_time<T>(
        &self,
        within: Duration,
        work: impl Future<Output = T> + Send,
    ) -> Option<T> {
        match R::Async::select2(work, self.inner.runtime.sleep(within)).await {
            Select2::First(done) => Some(done),
            Select2::Second(()) => None,
        }
    }
}

impl<R: Runtime> Drop for Inner<R> {
    fn drop(&mut self) {
        if let Position::Outside(_) = self.position {
            self.links.stop();
            self.refresher.notify();
        }
    }
}

/// A pending request to a node that may be the master.
type Attempt<'a> = (NodeId, BoxFuture<'a, Option<Reply>>);

/// Removes an attempt that has finished, and returns its result.
fn poll_attempts(
    attempts: &mut Vec<Attempt<'_>>,
    context: &mut std::task::Context<'_>,
) -> Poll<(NodeId, Option<Reply>)> {
    for index in 0..attempts.len() {
        if let Poll::Ready(reply) = attempts[index].1.as_mut().poll(context) {
            return Poll::Ready((attempts.remove(index).0, reply));
        }
    }
    Poll::Pending
}

/// Whether an idle mount makes this call too.
const fn is_routine(call: &Call) -> bool {
    let Call::Master(request) = call else {
        return false;
    };
    request.renewed_session().is_some() || matches!(request, MasterRequest::MapSince { .. })
}

fn is_dialable(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    !["", "0.0.0.0", "[::]", "::"].contains(&host)
}

/// Delivers unsolicited messages from nodes to the mounts of a process that is not a node.
struct Mailbox(Arc<Sessions>);

impl Incoming for Mailbox {
    fn incoming(&self, from: &Arc<Conn>, message: Message, _: Bytes) {
        match message {
            Message::Recall { session, .. }
            | Message::AskOpen { session, .. }
            | Message::Era { session, .. }
            | Message::LeaderChanged { session } => {
                if let Peer::Node(peer) = from.peer() {
                    self.0.deliver(session, peer.node, message);
                }
            }
            _ => {
                tracing::warn!("unexpected request from a node; closing the connection");
                from.close();
            }
        }
    }

    fn closed(&self, conn: &Arc<Conn>) {
        self.0.closed(conn);
    }
}

#[cfg(test)]
mod tests {
    use super::is_dialable;

    #[test]
    fn a_wildcard_address_is_not_dialable() {
        assert!(is_dialable("10.1.2.3:7791"));
        assert!(is_dialable("node-a:7791"));
        assert!(!is_dialable("0.0.0.0:7791"));
        assert!(!is_dialable("[::]:7791"));
    }
}
