//! A running node: the public handle to its components.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use polyfs_access::Access;
use polyfs_access::shard::ShardClient;
use polyfs_master::controller::Directive;
use polyfs_net::conn::Answerer;
use polyfs_net::links::Links;
use polyfs_net::runtime::{Net, Runtime};
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::{Members, NodeIdentity};
use polyfs_raft::health::Health;
use polyfs_raft::log_driver::SharedLog;
use polyfs_raft::network::Backlogs;
use polyfs_raft::pace::Pace;
use polyfs_raft::quiet::Lull;
use polyfs_raft::replica::{Ground, Replica};
use polyfs_raft::state::{SetAside, SharedState};
use polyfs_raft::store::{Room, Store};
use polyfs_raft::witness::Witness;
use polyfs_schema::heartbeat::Heartbeat;
use polyfs_schema::ids::{Epoch, GroupId, Lineage, NodeId, ReplicaId, SessionId, StoreId};
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
pub use polyfs_schema::node::Peers;
use polyfs_schema::request::Request;
pub use polyfs_schema::scrub::ScrubStatus;
use polyfs_store::wal::Pressure;

use crate::context::Context;
pub use crate::error::NodeError;
use crate::group::Group;
use crate::local_node::WeakNode;
use crate::master::Master;
use crate::node_metrics::NodeMetrics;
use crate::parts::{Parts, Resources};
pub use crate::replicas::lifecycle::Machines;
use crate::replicas::shutdown;
use crate::router::Router;
use crate::server::Server;
use crate::shard::ShardStore;
use crate::shard_health::SealExchange;
pub use crate::status::{NodeStatus, ReplicaStatus};

/// A running node. Cheap to clone.
#[derive(Clone)]
pub struct Node<R: Runtime> {
    pub(crate) parts: Arc<Parts<R>>,
}

impl<R: Runtime> Node<R> {
    /// Takes a store into use: listens, and opens every replica it holds.
    ///
    /// # Errors
    /// When the store has joined no cluster, the address can't be had, or a replica does not open.
    pub async fn start(
        runtime: R,
        store: Store<R>,
        listen: &str,
        machines: Machines,
    ) -> Result<Self, NodeError> {
        let listener = runtime.net().listen(listen).await?;
        let address = polyfs_net::runtime::Listener::address(&listener);
        Self::start_on(runtime, store, (listener, address), machines).await
    }

    /// The same with a listener that is there already, and the address at which others reach it.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_on(
        runtime: R,
        store: Store<R>,
        listener: (<R::Net as Net>::Listener, String),
        machines: Machines,
    ) -> Result<Self, NodeError> {
        let (cluster, node) = store.identity.member.ok_or(NodeError::NoMember)?;
        let (store_id, boot) = (store.identity.store, store.identity.boot);
        let me = NodeIdentity {
            cluster,
            node,
            store: store_id,
            boot,
        };
        let data = Arc::clone(store.db.data());
        let log = SharedLog::start(
            runtime.clone(),
            Arc::clone(&store.dir),
            store.log,
            data,
            store.pins,
        );
        let state = SharedState::new(runtime.clone(), store.db).inspect_err(|_| log.stop())?;
        let links = Links::new(runtime.clone(), me, store.levels);
        let full_nodes = Arc::default();
        let ground = Ground {
            backlogs: Backlogs::new(Arc::clone(&full_nodes)),
            runtime: runtime.clone(),
            log,
            state,
            links,
            witness: Witness::default(),
            pace: Pace::default(),
            lull: Lull::default(),
            started: store.taken,
        };
        let (listener, address) = listener;
        let (context, sessions) = (Context::new(ground, store.dir, address), Arc::default());
        let resources = Resources {
            context: Arc::clone(&context),
            sessions: Arc::clone(&sessions),
            full_nodes,
            machines,
            found: &store.found,
            watermark: store.watermark,
            recovered: store.recovered,
        };
        let parts = Arc::new_cyclic(|parts| {
            let node = WeakNode {
                parts: Weak::clone(parts),
                context,
                sessions,
            };
            Parts::new(resources, Access::inside(node))
        });
        let node = Self { parts };
        if let Err(error) = node.parts.open(store.torn, &store.found).await {
            node.stop().await;
            return Err(error);
        }
        // The links keep the node alive through its server, until they are stopped.
        node.links()
            .set_incoming(Arc::new(Server::new(node.clone())));
        node.links().serve(listener);
        node.parts.spawn_tasks();
        Ok(node)
    }

    /// The store's cluster and node id, to be set once before [`Self::start`].
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.parts.context.identity()
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> String {
        self.parts.context.address()
    }

    /// Its connections.
    #[must_use]
    pub fn links(&self) -> &Links<R> {
        self.parts.context.links()
    }

    /// Who is told of the votes its replicas grant.
    #[must_use]
    pub fn witness(&self) -> &Witness {
        &self.parts.context.replica_context().witness
    }

    /// The world.
    #[must_use]
    pub fn runtime(&self) -> &R {
        self.parts.context.runtime()
    }

    /// The shards that it holds.
    #[must_use]
    pub fn shards(&self) -> &Arc<ShardStore<R>> {
        &self.parts.shard_store
    }

    /// Its measurements.
    #[must_use]
    pub fn metrics(&self) -> &NodeMetrics {
        &self.parts.metrics
    }

    /// The master's seal plan, and the shard counts of the regions led here.
    #[must_use]
    pub fn seal_exchange(&self) -> &SealExchange {
        &self.parts.seal_exchange
    }

    /// The ways to mounts.
    #[must_use]
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.parts.sessions
    }

    /// Asks the master; `answer` is called once.
    pub fn master(&self, request: MasterRequest, answer: Answerer) {
        self.parts.master.request(request, answer);
    }

    /// The diverged replicas that it keeps.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn set_aside(&self) -> Result<Vec<SetAside>, NodeError> {
        self.parts.context.set_aside()
    }

    /// Whether it was told to stop.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.parts.context.is_stopped()
    }

    /// Offers at most `bytes` for file data from now on, however large the disk is.
    pub fn offer_at_most(&self, bytes: u64) {
        self.parts.context.state().offer_at_most(bytes);
    }

    /// Room for file data.
    #[must_use]
    pub fn room(&self) -> Room {
        self.parts.context.room()
    }

    /// Makes everything applied so far durable.
    ///
    /// # Errors
    /// Failures of log and state.
    pub async fn checkpoint(&self) -> Result<(), NodeError> {
        self.parts.context.checkpoint().await
    }

    /// What its disk has done to it.
    #[must_use]
    pub fn health(&self) -> &Health {
        self.parts.context.health()
    }

    /// Whether a write to the log is overdue.
    #[must_use]
    pub fn is_log_stalled(&self) -> bool {
        self.parts.context.is_log_stalled()
    }

    /// The replica of a group here.
    #[must_use]
    pub fn replica(&self, group: GroupId) -> Option<Replica<R>> {
        self.parts.groups.replica(group)
    }

    /// A group that has a replica here.
    #[must_use]
    pub fn group(&self, group: GroupId) -> Option<Group<R>> {
        self.parts.groups.group(group)
    }

    /// All groups that have replicas here.
    #[must_use]
    pub fn groups(&self) -> Vec<Group<R>> {
        self.parts.groups.all()
    }

    /// Puts a request to the region it names; `answer` is called once.
    pub fn request(&self, request: Request, payload: Bytes, answer: Answerer) {
        self.parts.groups.request(request, payload, answer);
    }

    /// A mount's lease frame: the answer says which of the regions led here confirm it (P8).
    pub fn renew_leases(&self, frame: &LeaseFrame, answer: Answerer) {
        self.parts.groups.renew_leases(frame, answer);
    }

    /// Sessions are over: a region led here hears it. Those that it holds to be over by now, and so every region that is
    /// cut off it after `epoch`.
    pub fn end_sessions(
        &self,
        group: GroupId,
        epoch: Epoch,
        sessions: &[SessionId],
    ) -> Vec<SessionId> {
        self.parts.groups.end_sessions(group, epoch, sessions)
    }

    /// What it knows of the others.
    #[must_use]
    pub fn peers(&self) -> Peers {
        self.parts.peers.get()
    }

    /// Takes note of where nodes and replicas are; durable with the next checkpoint.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn learn(&self, news: &Peers) -> Result<(), NodeError> {
        self.parts.peers.learn(news).await
    }

    /// The node that leads group 0, as far as this one knows: by its own replica, else by what it was told last.
    #[must_use]
    pub fn master_node(&self) -> Option<NodeId> {
        self.parts.master_client.master_node()
    }

    /// Asks the master, wherever it is; `None` when it can't be found or does not answer in time.
    pub async fn ask_master(&self, request: MasterRequest) -> Option<MasterReply> {
        self.parts.master_client.ask_master(request).await
    }

    /// What is known here of the other nodes, and of who leads.
    #[must_use]
    pub fn members(&self) -> Members {
        self.parts.master_client.members()
    }

    /// Replicas here that never speak again, and why.
    #[must_use]
    pub fn lost(&self) -> BTreeMap<(GroupId, ReplicaId), String> {
        self.parts.marks.lost()
    }

    /// Whether a sync failed under a replica: it serves, and is to be replaced.
    #[must_use]
    pub fn is_suspect(&self, group: GroupId, id: ReplicaId) -> bool {
        self.parts.marks.is_suspect(group, id)
    }

    /// Makes a replica here (P1: a founding, a split or the master's directive; never a Raft message). `fill` sets its
    /// first state; every replica of a founding gets the same. Durable when this returns.
    ///
    /// # Errors
    /// When there is one already; failures of log and state.
    pub async fn create_replica(
        &self,
        group: GroupId,
        id: ReplicaId,
        fill: impl FnOnce(&mut dyn Kv) -> Result<(), KvError> + Send,
    ) -> Result<Replica<R>, NodeError> {
        self.parts.lifecycle.create_replica(group, id, fill).await
    }

    /// Ends a replica for good: its state and log go, its id never comes back (P1). Whatever a crash leaves is cleared
    /// away at the next start.
    ///
    /// # Errors
    /// Failures of log and state.
    pub async fn destroy_replica(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), NodeError> {
        self.parts.lifecycle.destroy_replica(group, replica).await
    }

    /// Whether a replica, or a later one of its group, was destroyed here.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn was_destroyed(&self, group: GroupId, replica: ReplicaId) -> Result<bool, NodeError> {
        self.parts.lifecycle.was_destroyed(group, replica)
    }

    /// Lineages that no replica here stands on: of snapshots on their way in, and what is being deleted.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn unused_lineages(&self) -> Result<BTreeSet<Lineage>, NodeError> {
        self.parts.lifecycle.unused_lineages()
    }

    /// Begins to carry out directives. A group that is still busy with an earlier one ignores the new one.
    pub fn obey(&self, directives: Vec<Directive>) {
        self.parts.directives.start(directives);
    }

    /// How far the scrub is; if `begin`, a pass over everything begins now, as fast as the disk reads.
    #[must_use]
    pub fn scrub(&self, begin: bool) -> ScrubStatus {
        self.parts.scrubber.request(begin)
    }

    /// What this node has to tell.
    #[must_use]
    pub fn heartbeat(&self) -> Heartbeat {
        self.parts.heartbeats.heartbeat()
    }

    /// P1: whether this node is master by its own vote alone, and a member has come whose id it never gave.
    #[must_use]
    pub fn is_of_before(&self) -> bool {
        self.parts.groups.is_restored_sole_master()
    }

    /// How it is doing.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        NodeStatus {
            identity: self.identity(),
            address: self.address(),
            replicas: self
                .groups()
                .iter()
                .map(|group| crate::status::replica_status(group.replica()))
                .collect(),
            log_stalled: self.is_log_stalled(),
            log_tight: self.parts.context.log().pressure() > Pressure::None,
            reserve_only: self.parts.context.state().reserve_only(),
            failure: self.parts.context.failure(),
            lost: self.lost(),
        }
    }

    /// Transfers the leadership of every group led here to another voter. Takes at most a second and a few round trips.
    pub async fn hand_over(&self) {
        shutdown::transfer_leaderships(&self.parts.context, &self.parts.groups).await;
    }

    /// Closes the replicas, connections and listeners, and ends the tasks. The next start replays from the log what no
    /// checkpoint has made durable.
    ///
    /// The store is released once the last handle to the node is dropped and the operations in progress have failed.
    pub async fn stop(&self) {
        shutdown::stop(&self.parts.context, &self.parts.groups).await;
    }

    /// The store this node stands on.
    #[must_use]
    pub fn store_id(&self) -> StoreId {
        self.identity().store
    }
}

// These constructors take a whole node. They are defined here so that the modules of their types do not depend on it.
impl<R: Runtime> Master<R> {
    /// Starts a master service on a node.
    #[must_use]
    pub fn start(node: Node<R>) -> Arc<Self> {
        let master = node.parts.new_master();
        master.spawn_tasks();
        master
    }
}

impl<R: Runtime> Router<R> {
    /// A router with an empty region map.
    #[must_use]
    pub fn new(node: Node<R>) -> Self {
        let shards = ShardClient::new(Access::inside(node.clone()));
        Self::with(
            &node.parts.context,
            &node.parts.groups,
            &node.parts.master_client,
            shards,
        )
    }
}
