//! A process's connections to nodes. Each pair of nodes shares one connection, whichever side dialled it, or a relayed one.
//!
//! This module has the addresses of nodes and the locations of replicas.

mod connect;
mod gate;
mod peer_link;
mod plaintext;
mod relay;
mod routing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::AbortHandle;
use parking_lot::Mutex;
use polyfs_collections::{CompactCollect as _, SortedMap};
use polyfs_replication::route::Input;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId, ReplicaId};
use polyfs_schema::level::Levels;
use polyfs_schema::security::SecurityReport;
use polyfs_schema::time::Instant;

pub use self::connect::cluster_at;
pub use self::gate::Gate;
use self::peer_link::PeerLink;
use self::plaintext::PlaintextPeers;
use crate::conn::{Conn, Incoming, LinkStats};
use crate::handshake;
use crate::runtime::{Net, Runtime};
use crate::uplink::Uplink;
use crate::wire::{Message, NodeIdentity};

const FEW_CONNECTIONS: usize = 16;
const ROUND_TRIP_CACHED: Duration = Duration::from_millis(200);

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
    /// Always [`Links::drive_route`]. Through a pointer, the tasks of connections are compiled only in the crate that
    /// creates the links, and not again in each crate that sends a request, which may be unoptimised.
    drive: fn(&Links<R>, NodeId, Input),
    /// Spreads the searches of different processes over the relays.
    salt: std::sync::OnceLock<u64>,
    /// When a search for this node may next make it test its connections.
    tests_due: Mutex<Instant>,
    cluster: ClusterId,
    me: Option<NodeIdentity>,
    gate: Gate,
    plaintext: PlaintextPeers,
    uplink: Arc<Uplink>,
    peers: Mutex<SortedMap<NodeId, PeerLink>>,
    /// The cached [`Links::round_trip`], and its expiry.
    longest_round_trip: Mutex<Option<(Duration, Instant)>>,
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
            drive: Self::drive_route,
            salt: std::sync::OnceLock::new(),
            tests_due: Mutex::default(),
            cluster,
            me,
            gate: Gate::new(known),
            plaintext: PlaintextPeers::default(),
            uplink: Arc::default(),
            peers: Mutex::default(),
            longest_round_trip: Mutex::default(),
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
        let is_superseded = polyfs_schema::recovery::supersedes(other, self.cluster());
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

    fn is_stopped(&self) -> bool {
        self.inner.stopped.load(Ordering::Acquire)
    }

    /// The entry of a node, which is added if necessary.
    fn link<'a>(
        &self,
        peers: &'a mut SortedMap<NodeId, PeerLink>,
        node: NodeId,
    ) -> &'a mut PeerLink {
        let new = || PeerLink::new(self.inner.me.is_some());
        peers.entry(node).or_insert_with(new)
    }

    fn live(&self, node: NodeId) -> Option<Arc<Conn>> {
        self.inner.peers.lock().get(&node)?.live()
    }

    /// Sets a node's address.
    pub fn set_address(&self, node: NodeId, address: &str) {
        let mut peers = self.inner.peers.lock();
        let peer = self.link(&mut peers, node);
        if peer.address.as_deref() != Some(address) {
            peer.address = Some(address.to_owned());
            drop(peers);
            self.drive(node, Input::Moved);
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

    /// Looks for a relay around a link that is repeatedly late.
    pub fn report_late(&self, node: NodeId) {
        self.drive(node, Input::Late);
    }

    /// Whether a node is connected.
    #[must_use]
    pub fn reaches(&self, node: NodeId) -> bool {
        self.live(node).is_some()
    }

    /// Whether that process was restarted, or is disconnected and was not found again on the path that last reached it.
    /// Dials it if it is disconnected.
    pub fn seems_exited(&self, process: NodeIdentity) -> bool {
        drop(self.to(process.node));
        let peers = self.inner.peers.lock();
        peers
            .get(&process.node)
            .is_none_or(|peer| peer.route.seems_exited() || peer.identity != Some(process))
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

    /// Bulk bytes of responses received over the current connections to `node`, or else to all nodes.
    #[must_use]
    pub fn received(&self, node: Option<NodeId>) -> u64 {
        let peers = self.inner.peers.lock();
        let total = |peer: &PeerLink| peer.conns.iter().map(|conn| conn.received()).sum::<u64>();
        match node {
            Some(node) => peers.get(&node).map_or(0, total),
            None => peers.values().map(total).sum(),
        }
    }

    /// The longest round trip to a connected node. Many requests need it, so with many connections it is cached briefly.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        let now = self.inner.runtime.now().mono;
        let cached = *self.inner.longest_round_trip.lock();
        if let Some((longest, _)) = cached.filter(|(_, expiry)| now < *expiry) {
            return longest;
        }
        let all = self.all_stats();
        let longest = all.iter().map(|it| it.round_trip).max().unwrap_or_default();
        if all.len() > FEW_CONNECTIONS {
            *self.inner.longest_round_trip.lock() = Some((longest, now + ROUND_TRIP_CACHED));
        }
        longest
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
        let live = self.live(node);
        if live.is_none() {
            self.drive(node, Input::Wanted);
        }
        live
    }

    /// The open connection to each connected node, in the order of their IDs. Never dials.
    #[must_use]
    pub fn connections(&self) -> Vec<(NodeId, Arc<Conn>)> {
        let peers = self.inner.peers.lock();
        let live = |(node, peer): (&NodeId, &PeerLink)| Some((*node, peer.live()?));
        peers.iter().filter_map(live).collect()
    }

    /// Sends a message to every connected node, without dialling.
    pub fn tell_all(&self, message: &Message) {
        for (_, conn) in self.connections() {
            // The message is sent periodically, so a failure is harmless.
            let _ = conn.send(message, vec![]);
        }
    }

    /// An open connection to a node. Waits up to [`REQUEST_DEADLINE`](polyfs_schema::limits::REQUEST_DEADLINE) for one.
    pub async fn reach(&self, node: NodeId) -> Option<Arc<Conn>> {
        if let Some(live) = self.live(node) {
            return Some(live);
        }
        self.connect(node, Input::Wanted).await;
        self.live(node)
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
