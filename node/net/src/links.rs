//! A process's connections to nodes. Each pair of nodes shares one connection, whichever side dialled it.
//!
//! This module handles handshakes, addresses, dialling with backoff, and the locations of replicas.

mod gate;
mod peer_link;
mod plaintext;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{AbortHandle, abortable};
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use polyfs_collections::{CompactCollect as _, SortedMap};
use polyfs_schema::codec;
use polyfs_schema::handshake::MountInfo;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId, ReplicaId};
use polyfs_schema::level::{Level, Levels, UnknownLevel};
use polyfs_schema::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKES_MAX, REQUEST_DEADLINE};
use polyfs_schema::planted;
use polyfs_schema::security::{Principal, SecurityReport, TlsMode};
use polyfs_schema::time::Instant;

pub use self::gate::Gate;
use self::peer_link::PeerLink;
use self::plaintext::PlaintextPeers;
use crate::conn::{Conn, Incoming, LinkStats, Negotiated, Peer};
use crate::handshake::{self, PeerInfo};
use crate::runtime::{
    Frame, FrameReceiver, FrameSender, Listener, Net, NetError, Runtime, with_handshake,
};
use crate::uplink::Uplink;
use crate::wire::{Dialler, Hello, HelloRefusal, Message, NodeIdentity, WIRE_VERSION};

/// The pause after the first failed dial; it doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The timeout of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The connections of one process. A process that is not a node dials but never accepts. Cheap to clone.
pub struct Links<R: Runtime> {
    inner: Arc<Inner<R>>,
}

impl<R: Runtime> Clone for Links<R> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

struct Inner<R: Runtime> {
    runtime: R,
    /// Always [`Links::spawn_dial`]. Through a pointer, the tasks of connections are compiled only in the crate that
    /// creates the links, and not again in each crate that sends a request, which may be unoptimised.
    spawn_dial: fn(&Links<R>, NodeId, String),
    cluster: ClusterId,
    me: Option<NodeIdentity>,
    gate: Gate,
    plaintext: PlaintextPeers,
    uplink: Arc<Uplink>,
    peers: Mutex<SortedMap<NodeId, PeerLink>>,
    replicas: Mutex<SortedMap<(GroupId, ReplicaId), NodeId>>,
    incoming: Mutex<Option<Arc<dyn Incoming>>>,
    /// The connections of processes that are not nodes.
    mounts: Mutex<Vec<Weak<Conn>>>,
    /// The tasks that accept connections.
    listeners: Mutex<Vec<AbortHandle>>,
    next_number: AtomicU64,
    stopped: AtomicBool,
    /// The highest ID of a node that has connected, or has refused this node.
    highest_met: AtomicU64,
    /// The cluster that `polyfs recover` made of this one, once it is known.
    successor: std::sync::OnceLock<ClusterId>,
}

/// Held by the accepting task. The handler owns the links, so this breaks the cycle if the executor drops the task of
/// links that were never stopped.
struct ReleaseHandler<R: Runtime>(Links<R>);

impl<R: Runtime> Drop for ReleaseHandler<R> {
    fn drop(&mut self) {
        self.0.release_handler();
    }
}

impl<R: Runtime> Links<R> {
    /// The links of the node `me`, which supports the feature levels `known`.
    #[must_use]
    pub fn new(runtime: R, me: NodeIdentity, known: Levels) -> Self {
        Self::with(runtime, me.cluster, Some(me), known)
    }

    /// The links of a mount or a tool, which is not a node of `cluster`.
    #[must_use]
    pub fn outside(runtime: R, cluster: ClusterId, known: Levels) -> Self {
        Self::with(runtime, cluster, None, known)
    }

    fn with(runtime: R, cluster: ClusterId, me: Option<NodeIdentity>, known: Levels) -> Self {
        let inner = Inner {
            runtime,
            spawn_dial: Self::spawn_dial,
            cluster,
            me,
            gate: Gate::new(known),
            plaintext: PlaintextPeers::default(),
            uplink: Arc::default(),
            peers: Mutex::default(),
            replicas: Mutex::default(),
            incoming: Mutex::new(None),
            mounts: Mutex::default(),
            listeners: Mutex::default(),
            next_number: AtomicU64::new(1),
            stopped: AtomicBool::new(false),
            highest_met: AtomicU64::new(0),
            successor: std::sync::OnceLock::new(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Sets the handler of incoming messages. No connection is established before that.
    pub fn set_incoming(&self, incoming: Arc<dyn Incoming>) {
        *self.inner.incoming.lock() = Some(incoming);
    }

    /// This node's identity.
    ///
    /// # Panics
    /// If this process is not a node.
    #[must_use]
    pub fn me(&self) -> NodeIdentity {
        self.inner.me.expect("only a node has an identity")
    }

    /// The cluster's ID.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.inner.cluster
    }

    /// Admits peers by their feature levels.
    #[must_use]
    pub fn gate(&self) -> &Gate {
        &self.inner.gate
    }

    /// The recovered cluster that has fenced this process out, if any.
    #[must_use]
    pub fn successor(&self) -> Option<ClusterId> {
        self.inner.successor.get().copied()
    }

    /// Closes all connections for good if `other` was recovered from this cluster; returns whether it was.
    pub fn fence_if_superseded(&self, other: ClusterId) -> bool {
        let is_superseded = polyfs_schema::recovery::supersedes(other, self.cluster())
            && !planted!("old_members_unfenced");
        if is_superseded && self.inner.successor.set(other).is_ok() {
            tracing::warn!(successor = %other, "cluster was rebuilt by `polyfs recover`; disconnecting. Mounts must be unmounted and mounted again");
            self.stop();
        }
        is_superseded
    }

    /// This process's TLS state, after ending plaintext if `enforce` is set.
    pub async fn security(&self, enforce: bool) -> SecurityReport {
        if enforce {
            handshake::enforce_tls(&self.inner.runtime).await;
            self.inner.plaintext.close();
        }
        let net = self.inner.runtime.net();
        SecurityReport {
            mode: net.tls_mode(),
            cluster_keys: net.cluster_keys(),
            plaintext_peers: self.inner.plaintext.descriptions(),
        }
    }

    fn handshake_timeout(&self) -> Duration {
        with_handshake(self.inner.runtime.net(), HANDSHAKE_TIMEOUT)
    }

    /// Records a new connection's machine, and whether `polyfs secure` would close it.
    fn track(&self, conn: &Arc<Conn>, address: &str, info: Option<PeerInfo>) {
        let machine = info.as_ref().and_then(|info| info.machine);
        let path = || self.inner.uplink.path_to(conn.peer(), address, machine);
        conn.path().get_or_init(path);
        if let Peer::Node(peer) = conn.peer() {
            self.inner
                .peers
                .lock()
                .entry(peer.node)
                .or_default()
                .machine = machine;
        }
        let is_migrating = self.inner.runtime.net().tls_mode() == TlsMode::Optional;
        if is_migrating && conn.principal() == Principal::Plaintext {
            let host = info.and_then(|info| info.host);
            self.inner.plaintext.add(conn, address, host.as_deref());
        }
    }

    /// The nodes on this machine: that of this process, and those whose handshake showed it.
    #[must_use]
    pub fn local_nodes(&self) -> Vec<NodeId> {
        let here = self.inner.runtime.net().machine_id();
        let peers = self.inner.peers.lock();
        let local = peers
            .iter()
            .filter(|(_, peer)| here.is_some() && peer.machine == here);
        local
            .map(|(node, _)| *node)
            .chain(self.inner.me.map(|me| me.node))
            .collect()
    }

    /// The [machine ID](Net::machine_id) in a node's latest handshake.
    #[must_use]
    pub fn machine_of(&self, node: NodeId) -> Option<u128> {
        match self.is_me(node) {
            true => self.inner.runtime.net().machine_id(),
            false => self.inner.peers.lock().get(&node)?.machine,
        }
    }

    fn is_me(&self, node: NodeId) -> bool {
        self.inner.me.is_some_and(|me| me.node == node)
    }

    /// Sets a node's address.
    pub fn set_address(&self, node: NodeId, address: &str) {
        let mut peers = self.inner.peers.lock();
        let peer = peers.entry(node).or_default();
        if peer.address.as_deref() != Some(address) {
            peer.address = Some(address.to_owned());
            peer.not_before = Instant::default();
        }
    }

    /// The highest ID of a node that has connected, or has refused this node; 0 if there is none.
    #[must_use]
    pub fn highest_met(&self) -> NodeId {
        NodeId(self.inner.highest_met.load(Ordering::Acquire))
    }

    /// The known addresses of nodes.
    #[must_use]
    pub fn addresses(&self) -> BTreeMap<NodeId, String> {
        let peers = self.inner.peers.lock();
        let known = |(node, peer): (&NodeId, &PeerLink)| Some((*node, peer.address.clone()?));
        peers.iter().filter_map(known).compact_collect()
    }

    /// The addresses of connected nodes.
    #[must_use]
    pub fn reached(&self) -> BTreeSet<String> {
        let peers = self.inner.peers.lock();
        let reached = peers.values().filter(|peer| peer.live().is_some());
        reached
            .filter_map(|peer| peer.address.clone())
            .compact_collect()
    }

    /// Whether a node is connected.
    #[must_use]
    pub fn reaches(&self, node: NodeId) -> bool {
        let peers = self.inner.peers.lock();
        peers.get(&node).is_some_and(|peer| peer.live().is_some())
    }

    /// Whether that process was restarted, or is disconnected and could not be redialled. Dials it if it is disconnected.
    pub fn seems_exited(&self, process: NodeIdentity) -> bool {
        drop(self.to(process.node));
        let peers = self.inner.peers.lock();
        peers
            .get(&process.node)
            .is_some_and(|peer| peer.redial_failed || peer.identity != Some(process))
    }

    /// Measurements of the connection to a node, if there is one. Never dials.
    #[must_use]
    pub fn stats(&self, node: NodeId) -> Option<LinkStats> {
        Some(self.inner.peers.lock().get(&node)?.live()?.stats())
    }

    /// The measurements of this process's uplink.
    pub fn uplink(&self) -> &Uplink {
        &self.inner.uplink
    }

    /// This process's uplink in bytes per second: see [`polyfs_replication::uplink::UplinkMeter::rate`].
    #[must_use]
    pub fn uplink_rate(&self) -> Option<u64> {
        self.uplink().rate(self.inner.runtime.now().mono)
    }

    fn all_stats(&self) -> Vec<LinkStats> {
        let peers = self.inner.peers.lock();
        let conns = peers.values().flat_map(|peer| &peer.conns);
        conns.map(|conn| conn.stats()).collect()
    }

    /// Bulk bytes moved over the current connections to nodes. Any change means progress.
    #[must_use]
    pub fn transferred(&self) -> u64 {
        self.all_stats().iter().map(|link| link.transferred).sum()
    }

    /// The longest round trip to a connected node.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        let all = self.all_stats().into_iter().map(|link| link.round_trip);
        all.max().unwrap_or_default()
    }

    /// The longest round trip to another replica of a group.
    pub fn round_trip_in(&self, group: GroupId) -> Duration {
        let replicas = self.replicas_of(group).into_iter();
        let all = replicas.filter_map(|(_, node)| Some(self.stats(node)?.round_trip));
        all.max().unwrap_or_default()
    }

    /// A timeout that suits a LAN, extended by four round trips: enough to connect, send a request and commit it.
    #[must_use]
    pub fn deadline(&self, base: Duration) -> Duration {
        base + self.round_trip() * 4
    }

    /// Records the node of a replica.
    pub fn set_replica(&self, group: GroupId, replica: ReplicaId, node: NodeId) {
        self.inner.replicas.lock().insert((group, replica), node);
    }

    /// Removes what [`Self::set_replica`] recorded.
    pub fn forget_replica(&self, group: GroupId, replica: ReplicaId) {
        self.inner.replicas.lock().remove(&(group, replica));
    }

    /// The node of a replica, if known.
    #[must_use]
    pub fn node_of(&self, group: GroupId, replica: ReplicaId) -> Option<NodeId> {
        self.inner.replicas.lock().get(&(group, replica)).copied()
    }

    /// The known replicas of a group.
    #[must_use]
    pub fn replicas_of(&self, group: GroupId) -> Vec<(ReplicaId, NodeId)> {
        let replicas = self.inner.replicas.lock();
        let all = replicas.range((group, ReplicaId(0))..=(group, ReplicaId(u64::MAX)));
        all.map(|((_, replica), node)| (*replica, *node)).collect()
    }

    /// The open connection to a node. If there is none, starts dialling for a later call.
    #[must_use]
    pub fn to(&self, node: NodeId) -> Option<Arc<Conn>> {
        let mut peers = self.inner.peers.lock();
        let peer = peers.entry(node).or_default();
        let live = peer.live();
        if live.is_none() {
            self.begin_dial(node, peer);
        }
        live
    }

    /// Sends a message to every connected node, without dialling.
    pub fn tell_all(&self, message: &Message) {
        let peers = self.inner.peers.lock();
        let live: Vec<_> = peers.values().filter_map(PeerLink::live).collect();
        drop(peers);
        for conn in live {
            // The message is sent periodically, so a failure is harmless.
            let _ = conn.send(message, vec![]);
        }
    }

    /// An open connection to a node. Waits up to [`REQUEST_DEADLINE`] for one.
    pub async fn reach(&self, node: NodeId) -> Option<Arc<Conn>> {
        let waiting = {
            let mut peers = self.inner.peers.lock();
            let peer = peers.entry(node).or_default();
            if let Some(live) = peer.live() {
                return Some(live);
            }
            self.begin_dial(node, peer);
            peer.wait_for_dial()?
        };
        // The dialling task signals both success and failure.
        let _ = R::Async::timeout(self.deadline(REQUEST_DEADLINE), waiting).await;
        self.inner.peers.lock().get(&node).and_then(PeerLink::live)
    }

    fn begin_dial(&self, node: NodeId, peer: &mut PeerLink) {
        let now = self.inner.runtime.now().mono;
        let Some(address) = peer.address.clone() else {
            return;
        };
        let stopped = self.inner.stopped.load(Ordering::Acquire);
        if peer.dialling || now < peer.not_before || stopped || self.is_me(node) {
            return;
        }
        peer.dialling = true;
        (self.inner.spawn_dial)(self, node, address);
    }

    fn spawn_dial(&self, node: NodeId, address: String) {
        let links = self.clone();
        self.inner.runtime.spawn(async move {
            let dialled = R::Async::timeout(
                links.deadline(links.handshake_timeout()),
                links.dial(node, &address),
            )
            .await;
            let dialled = dialled.unwrap_or(Err(NetError::Failed("handshake timed out".into())));
            links.dialled(node, &address, dialled.err());
        });
    }

    fn dialled(&self, node: NodeId, address: &str, error: Option<NetError>) {
        let mut peers = self.inner.peers.lock();
        let peer = peers.entry(node).or_default();
        peer.dialling = false;
        match error {
            None => peer.failures = 0,
            Some(error) => {
                handshake::warn_if_denied(address, &error);
                tracing::info!(%node, address, %error, "could not connect");
                let pause = BACKOFF_MIN * 2_u32.pow(peer.failures.min(10));
                peer.failures += 1;
                peer.redial_failed = peer.live().is_none();
                peer.not_before = self.inner.runtime.now().mono + pause.min(BACKOFF_MAX);
            }
        }
        // The waiters check the result themselves.
        peer.waiting.drain(..).for_each(|waiting| {
            let _ = waiting.send(());
        });
    }

    async fn dial(&self, node: NodeId, address: &str) -> Result<(), NetError> {
        self.dial_handshake(address, Some(node)).await.map(|_| ())
    }

    /// Dials an address whose node is unknown, and records the node that responds.
    ///
    /// # Errors
    /// When no node responds in time, or the node belongs to another cluster.
    pub async fn introduce(&self, address: &str) -> Result<NodeId, NetError> {
        let handshake_result =
            R::Async::timeout(self.handshake_timeout(), self.dial_handshake(address, None)).await;
        let node =
            handshake_result.unwrap_or(Err(NetError::Failed("handshake timed out".into())))?;
        self.set_address(node, address);
        Ok(node)
    }

    async fn dial_handshake(
        &self,
        address: &str,
        expects: Option<NodeId>,
    ) -> Result<NodeId, NetError> {
        let (mut sender, mut receiver) = self.inner.runtime.net().dial(address).await?;
        let hello = Hello {
            version: WIRE_VERSION,
            cluster: self.inner.cluster,
            expects,
            from: self.inner.me.map_or(Dialler::Mount, Dialler::Node),
            levels: self.gate().known(),
            level: self.gate().level(),
        };
        let sent = self.inner.runtime.now().mono;
        let (identity, level, info) =
            exchange(self.inner.runtime.net(), &mut sender, &mut receiver, hello).await?;
        let negotiated = Negotiated {
            level: level.and_then(|level| self.common_level(level)),
            round_trip: Some(self.inner.runtime.now().mono.since(sent)),
        };
        if let Err(HelloRefusal::Cluster(other)) = identity {
            self.fence_if_superseded(other);
        }
        if let Err(HelloRefusal::Copy(by)) = identity {
            tracing::warn!(node = %by, "peer refused this node: its ID is in use by a later start of the same store; if the data directory was copied, stop one of the two");
            self.inner.highest_met.fetch_max(by.0, Ordering::AcqRel);
        }
        if let Err(HelloRefusal::Level(
            UnknownLevel::Newer(level, _) | UnknownLevel::Older(level, _),
        )) = identity
        {
            self.gate()
                .check(level)
                .map_err(|unknown| refused(unknown.into()))?;
        }
        let identity = identity.map_err(refused)?;
        if expects.is_some_and(|node| identity.node != node)
            || identity.cluster != self.inner.cluster
        {
            return Err(refused(HelloRefusal::OtherNode(identity.node)));
        }
        self.admit(identity).map_err(refused)?;
        handshake::adopt(&self.inner.runtime, receiver.principal(), info.as_ref()).await;
        if let Some(conn) = self.begin((sender, receiver), Peer::Node(identity), negotiated) {
            self.track(&conn, address, info);
        }
        Ok(identity.node)
    }

    fn common_level(&self, theirs: Level) -> Option<Level> {
        Some(theirs.min(self.gate().known().newest)).filter(|level| *level >= Level::RESILIENCE)
    }

    /// Accepts connections until the links are stopped.
    pub fn serve(&self, mut listener: <R::Net as Net>::Listener) {
        let guard = ReleaseHandler(self.clone());
        let (accepting, handle) = abortable(async move {
            let links = &guard.0;
            let waiting = Arc::new(());
            while !links.inner.stopped.load(Ordering::Acquire) {
                match listener.accept().await {
                    Ok(_) if Arc::strong_count(&waiting) > HANDSHAKES_MAX => {
                        tracing::warn!("too many pending handshakes; closing a connection");
                    }
                    Ok((sender, receiver, from)) => {
                        let (links, waiting) = (links.clone(), Arc::clone(&waiting));
                        let runtime = links.inner.runtime.clone();
                        runtime.spawn(async move {
                            let handshake_result = links.accept_handshake(sender, receiver, &from);
                            match R::Async::timeout(links.handshake_timeout(), handshake_result)
                                .await
                            {
                                Ok(Ok(())) => {}
                                Ok(Err(error)) => {
                                    handshake::warn_if_denied(&from, &error);
                                    tracing::info!(from, %error, "handshake failed");
                                }
                                Err(_) => tracing::info!(from, "handshake timed out"),
                            }
                            drop(waiting);
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept connections");
                        links.inner.runtime.sleep(BACKOFF_MAX).await;
                    }
                }
            }
        });
        self.inner.listeners.lock().push(handle);
        self.inner
            .runtime
            .spawn(async move { accepting.await.unwrap_or_default() });
    }

    async fn accept_handshake(
        &self,
        mut sender: impl FrameSender,
        mut receiver: impl FrameReceiver,
        from: &str,
    ) -> Result<(), NetError> {
        receiver.expect_small(HANDSHAKE_BYTES_MAX);
        let (hello, info) = match Message::of(receiver.receive().await?) {
            Ok((Message::Hello(hello), payload)) => (hello, PeerInfo::decode(&payload)?),
            Ok((Message::Ask { .. }, _)) => {
                let told = Message::Told(Err(HelloRefusal::IsNode));
                return sender.send(vec![told.frame(vec![])]).await;
            }
            Ok(_) | Err(_) => return Err(NetError::Garbage("expected a handshake")),
        };
        let principal = receiver.principal();
        if matches!(principal, Principal::Token(_)) && hello.from != Dialler::Mount {
            return Err(NetError::Denied("a token cannot act as a node"));
        }
        let verdict = self.check_hello(&hello);
        let welcome = Message::Welcome(verdict.clone().map(|_| self.me()));
        let negotiated = Negotiated {
            level: self.common_level(hello.levels.newest),
            round_trip: None,
        };
        let level = negotiated.level.filter(|_| verdict.is_ok());
        let mut payload = Vec::from_iter(level.map(|level| codec::encode(&level).into()));
        if level.is_some() && info.is_some() {
            handshake::adopt(&self.inner.runtime, principal, info.as_ref()).await;
            payload.push(PeerInfo::own(self.inner.runtime.net()).encode());
        }
        sender.send(vec![welcome.frame(payload)]).await?;
        match verdict {
            Ok(peer) => {
                if let Some(conn) = self.begin((sender, receiver), peer, negotiated) {
                    let (newest, address) = (hello.levels.newest, from.to_owned());
                    conn.mount_info()
                        .get_or_init(|| MountInfo { newest, address });
                    self.gate().watch(&conn, hello.levels);
                    self.track(&conn, from, info);
                }
            }
            // The peer receives our version, and the log shows the peer's.
            Err(HelloRefusal::Version(_)) => {
                let theirs = HelloRefusal::Version(hello.version);
                return Err(NetError::Failed(theirs.to_string()));
            }
            Err(refusal) => return Err(NetError::Failed(refusal.to_string())),
        }
        Ok(())
    }

    fn check_hello(&self, hello: &Hello) -> Result<Peer, HelloRefusal> {
        let me = self.me();
        HelloRefusal::check(self.gate().known(), hello.version, hello.levels)?;
        if hello.cluster != me.cluster {
            return Err(HelloRefusal::Cluster(me.cluster));
        }
        if hello.expects.is_some_and(|expected| expected != me.node) {
            return Err(HelloRefusal::OtherNode(me.node));
        }
        self.gate().admit(hello.levels)?;
        match hello.from {
            Dialler::Mount => Ok(Peer::Mount),
            Dialler::Node(identity) if identity.node == me.node => Err(HelloRefusal::Myself),
            Dialler::Node(identity) => {
                self.admit(identity)?;
                // The peer's level may be outdated, so only a level above those known here is conclusive.
                if let Some(level) = hello
                    .level
                    .filter(|level| *level > self.gate().known().newest)
                {
                    self.gate().check(level)?;
                }
                Ok(Peer::Node(identity))
            }
        }
    }

    /// P1: a node ID belongs to one store, whose boot number never decreases.
    fn admit(&self, identity: NodeIdentity) -> Result<(), HelloRefusal> {
        let mut peers = self.inner.peers.lock();
        let peer = peers.entry(identity.node).or_default();
        let copy = peer
            .identity
            .is_some_and(|known| known.store != identity.store || known.boot.0 > identity.boot.0);
        if copy && !planted!("copies_welcome") {
            return Err(HelloRefusal::Copy(self.me().node));
        }
        peer.identity = Some(identity);
        let met = identity.node.0;
        self.inner.highest_met.fetch_max(met, Ordering::AcqRel);
        Ok(())
    }

    fn begin(
        &self,
        halves: (impl FrameSender, impl FrameReceiver),
        peer: Peer,
        negotiated: Negotiated,
    ) -> Option<Arc<Conn>> {
        let incoming = self.inner.incoming.lock().clone()?;
        if self.inner.stopped.load(Ordering::Acquire) {
            return None;
        }
        let number = self.inner.next_number.fetch_add(1, Ordering::Relaxed);
        let conn = Conn::start_with(
            &self.inner.runtime,
            halves,
            peer,
            number,
            incoming,
            negotiated,
        );
        let Peer::Node(identity) = peer else {
            let mut mounts = self.inner.mounts.lock();
            mounts.retain(|conn| conn.strong_count() > 0);
            mounts.push(Arc::downgrade(&conn));
            return Some(conn);
        };
        // Closed after the lock is released: pending requests fail at once, and their callers may redial.

        let mut peers = self.inner.peers.lock();
        let link = peers.entry(identity.node).or_default();
        let stale = link.add(Arc::clone(&conn));
        link.waiting.drain(..).for_each(|waiting| {
            let _ = waiting.send(());
        });
        drop(peers);
        for stale in stale {
            stale.close();
        }
        Some(conn)
    }

    /// Closes the connections that mounts and tools have made. [`Self::stop`] leaves them open for the last responses.
    pub fn close_mounts(&self) {
        let mounts = std::mem::take(&mut *self.inner.mounts.lock());
        for conn in mounts.iter().filter_map(Weak::upgrade) {
            conn.close();
        }
    }

    /// Closes the listeners and the connections to nodes, and makes no new connections.
    pub fn stop(&self) {
        self.inner.stopped.store(true, Ordering::Release);
        let mut peers = self.inner.peers.lock();
        let conns: Vec<_> = peers
            .values_mut()
            .flat_map(|peer| std::mem::take(&mut peer.conns))
            .collect();
        drop(peers);
        for conn in conns {
            conn.close();
        }
        let listeners = std::mem::take(&mut *self.inner.listeners.lock());
        listeners.iter().for_each(AbortHandle::abort);
        self.release_handler();
    }

    fn release_handler(&self) {
        // Dropped without the lock: this may be the last reference to the node.
        let incoming = self.inner.incoming.lock().take();
        drop(incoming);
    }
}

/// Requests the cluster ID of the node at `address`.
///
/// # Errors
/// When no node responds in time.
pub async fn cluster_at<R: Runtime>(runtime: &R, address: &str) -> Result<ClusterId, NetError> {
    let asked = async {
        let (mut sender, mut receiver) = runtime.net().dial(address).await?;
        let hello = Hello {
            version: WIRE_VERSION,
            // No cluster has this ID, so the refusal names the node's cluster.
            cluster: ClusterId::default(),
            expects: None,
            from: Dialler::Mount,
            levels: Levels::BUILD,
            level: None,
        };
        match exchange(runtime.net(), &mut sender, &mut receiver, hello)
            .await?
            .0
        {
            Ok(NodeIdentity { cluster, .. }) | Err(HelloRefusal::Cluster(cluster)) => Ok(cluster),
            Err(refusal) => Err(refused(refusal)),
        }
    };
    let asked = R::Async::timeout(with_handshake(runtime.net(), HANDSHAKE_TIMEOUT), asked).await;
    asked.unwrap_or(Err(NetError::Failed("handshake timed out".into())))
}

fn refused(refusal: HelloRefusal) -> NetError {
    NetError::Failed(refusal.to_string())
}

/// The response to a `Hello`, the negotiated level, and the extensions.
type Welcome = (
    Result<NodeIdentity, HelloRefusal>,
    Option<Level>,
    Option<PeerInfo>,
);

async fn exchange(
    net: &impl Net,
    sender: &mut impl FrameSender,
    receiver: &mut impl FrameReceiver,
    hello: Hello,
) -> Result<Welcome, NetError> {
    sender
        .send(vec![
            Message::Hello(hello).frame(vec![PeerInfo::own(net).encode()]),
        ])
        .await?;
    let frame: Frame = receiver.receive().await?;
    match Message::of(frame) {
        Ok((Message::Welcome(welcome), payload)) => {
            let (level, info) = PeerInfo::decode_welcome(&payload)?;
            Ok((welcome, level, info))
        }
        _ => Err(NetError::Garbage("expected a handshake")),
    }
}
