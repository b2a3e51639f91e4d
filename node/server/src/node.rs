//! A running node: the public handle to its components.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use polyfs_access::Access;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_master::controller::Directive;
use polyfs_net::conn::Answerer;
use polyfs_net::links::Links;
use polyfs_net::runtime::{Net, Runtime};
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::{Members, NodeIdentity};
use polyfs_raft::health::Health;
use polyfs_raft::log_driver::SharedLog;
use polyfs_raft::network::Backlogs;
use polyfs_raft::quiescence::QuiescentGroups;
use polyfs_raft::rate_limit::RateLimiter;
use polyfs_raft::replica::{Replica, ReplicaContext};
use polyfs_raft::state::{SetAside, SharedState};
use polyfs_raft::store::{DiskSpace, Store};
use polyfs_raft::vote_observer::VoteObserver;
use polyfs_schema::heartbeat::Heartbeat;
use polyfs_schema::ids::{Epoch, GroupId, Lineage, NodeId, ReplicaId, SessionId, StoreId};
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
pub use polyfs_schema::node::Peers;
use polyfs_schema::placement::NodeRole;
use polyfs_schema::request::Request;
pub use polyfs_schema::scrub::ScrubStatus;
use polyfs_store::wal::Pressure;

use crate::context::Context;
use crate::erasure::health::SealExchange;
use crate::erasure::shards::ShardStore;
pub use crate::error::NodeError;
use crate::group::Group;
use crate::local_node::WeakNode;
use crate::master::Master;
use crate::node_metrics::NodeMetrics;
use crate::parts::{Parts, Resources};
pub use crate::replicas::lifecycle::Machines;
use crate::replicas::{disk_monitor, shutdown};
use crate::router::Router;
use crate::server::Server;
pub use crate::status::{NodeStatus, ReplicaStatus};

/// A running node. Cheap to clone.
#[derive(Clone)]
pub struct Node<R: Runtime> {
    pub(crate) parts: Arc<Parts<R>>,
}

impl<R: Runtime> Node<R> {
    /// Starts a node on a store: listens, and opens all its replicas.
    ///
    /// # Errors
    /// When the store has joined no cluster, the address cannot be bound, or a replica cannot be opened.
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

    /// As [`Self::start`], with an existing listener and the address at which peers reach it.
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
        log.set_memory(store.memory);
        let state = SharedState::within(runtime.clone(), store.db, store.memory)
            .inspect_err(|_| log.stop())?;
        let links = Links::new(runtime.clone(), me, store.levels);
        let full_nodes = Arc::default();
        let replicas = ReplicaContext {
            backlogs: Backlogs::new(Arc::clone(&full_nodes)).within(store.memory),
            runtime: runtime.clone(),
            log,
            state,
            links,
            witness: VoteObserver::default(),
            pace: RateLimiter::default(),
            lull: QuiescentGroups::default(),
            started: store.taken,
        };
        let (listener, address) = listener;
        let (context, sessions) = (Context::new(replicas, store.dir, address), Arc::default());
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
            // No checkpoint runs yet, so a replica that waits for log space would never close.
            node.parts.context.log().stop();
            node.stop().await;
            return Err(error);
        }
        // The links keep the node alive through its server, until they are stopped or their task is dropped.
        node.links()
            .set_incoming(Arc::new(Server::new(node.clone())));
        node.links().serve(listener);
        node.parts.spawn_tasks();
        if store.role == NodeRole::Witness {
            let context = &node.parts.context;
            context.spawn(disk_monitor::measure_metadata(Arc::clone(context)));
        }
        Ok(node)
    }

    /// The IDs of its cluster, node and store, and its boot number.
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.parts.context.identity()
    }

    /// The address at which peers reach it.
    #[must_use]
    pub fn address(&self) -> String {
        self.parts.context.address()
    }

    /// Its connections.
    #[must_use]
    pub fn links(&self) -> &Links<R> {
        self.parts.context.links()
    }

    /// The observer of the votes that its replicas grant.
    #[must_use]
    pub fn witness(&self) -> &VoteObserver {
        &self.parts.context.replica_context().witness
    }

    /// The runtime.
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

    /// Its routes to mounts.
    #[must_use]
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.parts.sessions
    }

    /// Passes a request to this node's master service. `answer` is called once.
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

    /// Whether its shutdown has begun.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.parts.context.is_stopped()
    }

    /// Limits the space for file data to `bytes`, however large the disk is.
    pub fn offer_at_most(&self, bytes: u64) {
        self.parts.context.state().offer_at_most(bytes);
    }

    /// Replaces the node's tags at the master, in the background. Call it once after each start.
    pub fn report_tags(&self, tags: polyfs_schema::placement::Tags) {
        let (context, client) = (&self.parts.context, Arc::clone(&self.parts.master_client));
        context.spawn(crate::tags::report(Arc::clone(context), client, tags));
    }

    /// The space for file data.
    #[must_use]
    pub fn room(&self) -> DiskSpace {
        self.parts.context.room()
    }

    /// Deleted or overwritten file data that is not free yet, because the log or a reader refers to it.
    #[must_use]
    pub fn pinned_bytes(&self) -> u64 {
        self.parts.context.state().kept_by_log()
    }

    /// Makes everything applied so far durable.
    ///
    /// # Errors
    /// When the log or the state database fails.
    pub async fn checkpoint(&self) -> Result<(), NodeError> {
        self.parts.context.checkpoint().await
    }

    /// The disk faults that it has seen.
    #[must_use]
    pub fn health(&self) -> &Health {
        self.parts.context.health()
    }

    /// Whether the node refuses writes that need space, or has long been waiting for space.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.parts.context.is_full()
    }

    /// Whether a disk operation is overdue, or waits for space.
    #[must_use]
    pub fn is_log_stalled(&self) -> bool {
        self.parts.context.is_log_stalled()
    }

    /// The verdict of its failure detector.
    #[must_use]
    pub fn condition(&self) -> polyfs_schema::condition::Condition {
        self.parts.context.detector().with(|it, _| it.condition())
    }

    /// A group's replica on this node.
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

    /// The groups that periodic work visits, because they are not quiescent.
    #[must_use]
    pub fn awake_groups(&self) -> BTreeSet<GroupId> {
        self.parts.context.replica_context().lull.awake()
    }

    /// Passes a request to the region that it names. `answer` is called once.
    pub fn request(&self, request: Request, payload: Bytes, answer: Answerer) {
        self.parts.groups.request(request, payload, answer);
    }

    /// Handles a mount's lease frame. The response names the regions led here that confirm it (P8).
    pub fn renew_leases(&self, frame: &LeaseFrame, answer: Answerer) {
        self.parts.groups.renew_leases(frame, answer);
    }

    /// Reports ended sessions to a region led here. Returns those that the region has recorded as ended, which also
    /// holds for every region that splits from it after `epoch`.
    pub fn end_sessions(
        &self,
        group: GroupId,
        epoch: Epoch,
        sessions: &[SessionId],
    ) -> Vec<SessionId> {
        self.parts.groups.end_sessions(group, epoch, sessions)
    }

    /// The known addresses of nodes and locations of replicas.
    #[must_use]
    pub fn peers(&self) -> Peers {
        self.parts.peers.get()
    }

    /// Records addresses of nodes and locations of replicas. They are durable after the next checkpoint.
    ///
    /// # Errors
    /// When the state database fails.
    pub async fn learn(&self, news: &Peers) -> Result<(), NodeError> {
        self.parts.peers.learn(news).await
    }

    /// Records the cluster's feature level, as if the master had reported it.
    pub async fn learn_level(&self, level: polyfs_schema::level::Level) {
        crate::level::learn(&self.parts.context, level).await;
    }

    /// The node that leads group 0, according to the local replica or else the last response.
    #[must_use]
    pub fn master_node(&self) -> Option<NodeId> {
        self.parts.master_client.master_node()
    }

    /// Sends a request to the master; `None` if it cannot be found or does not respond in time.
    pub async fn ask_master(&self, request: MasterRequest) -> Option<MasterReply> {
        self.parts.master_client.ask_master(request).await
    }

    /// The members and leaders that this node knows.
    #[must_use]
    pub fn members(&self) -> Members {
        self.parts.master_client.members()
    }

    /// The retired replicas, each with the reason.
    #[must_use]
    pub fn lost(&self) -> BTreeMap<(GroupId, ReplicaId), String> {
        self.parts.marks.lost()
    }

    /// Whether a replica is suspect: it serves, but must be replaced.
    #[must_use]
    pub fn is_suspect(&self, group: GroupId, id: ReplicaId) -> bool {
        self.parts.marks.is_suspect(group, id)
    }

    /// Creates a replica durably. Only a bootstrap, a split or a directive does that, never a Raft message (P1). `fill`
    /// writes its initial state, which must be equal on all replicas of a bootstrap.
    ///
    /// # Errors
    /// When the group already has a replica here, or the log or the state database fails.
    pub async fn create_replica(
        &self,
        group: GroupId,
        id: ReplicaId,
        fill: impl FnOnce(&mut dyn Kv) -> Result<(), KvError> + Send,
    ) -> Result<Replica<R>, NodeError> {
        self.parts.lifecycle.create_replica(group, id, fill).await
    }

    /// Destroys a replica: its state and log are deleted, and its ID is never used again (P1). After a crash, the next
    /// start completes the deletion.
    ///
    /// # Errors
    /// When the log or the state database fails.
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
    /// When the state cannot be read.
    pub fn was_destroyed(&self, group: GroupId, replica: ReplicaId) -> Result<bool, NodeError> {
        self.parts.lifecycle.was_destroyed(group, replica)
    }

    /// The lineages that no replica here uses: those of incoming snapshots, and those being deleted.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn unused_lineages(&self) -> Result<BTreeSet<Lineage>, NodeError> {
        self.parts.lifecycle.unused_lineages()
    }

    /// Starts executing directives. A directive is ignored while an earlier one for its group is running.
    pub fn obey(&self, directives: Vec<Directive>) {
        self.parts.directives.start(directives);
    }

    /// The progress of the scrub. With `begin`, a complete pass starts now, at full speed.
    #[must_use]
    pub fn scrub(&self, begin: bool) -> ScrubStatus {
        self.parts.scrubber.request(begin)
    }

    /// The node's current heartbeat.
    #[must_use]
    pub fn heartbeat(&self) -> Heartbeat {
        self.parts.heartbeats.heartbeat().0
    }

    /// P1: whether this node is the master as the only voter, while a member has connected whose ID it never assigned.
    /// Its data directory is then a restored backup.
    #[must_use]
    pub fn is_of_before(&self) -> bool {
        self.parts.groups.is_restored_sole_master()
    }

    /// The status of the node and its replicas.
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

    /// Transfers the leadership of the groups led here to other voters, but of at most 64 quiescent ones. Takes at most
    /// a second and a few round trips.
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

    /// The ID of its store.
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
