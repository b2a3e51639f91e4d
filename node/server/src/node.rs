//! A node: its store, its groups, its connections.
//!
//! Owns the replicas on this machine, their births and ends. Deliberately
//! knows neither who the master is nor what a client wants: see [`crate::server`].

mod ailing;
mod directives;
mod farewell;
mod level;
mod opening;
mod pulse;
mod remains;
mod scrub;
mod shorten;
mod splits;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use openraft_rt::watch::WatchReceiver;
use parking_lot::Mutex;
use polyfs_net::conn::Answerer;
use polyfs_net::links::Links;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::{Net, NetError, Runtime};
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::{Members, NodeIdentity, Reply};
use polyfs_raft::full::FullNodes;
use polyfs_raft::health::{Health, NodeEnd};
use polyfs_raft::log_driver::SharedLog;
use polyfs_raft::network::Backlogs;
use polyfs_raft::pace::Pace;
use polyfs_raft::quiet::Lull;
use polyfs_raft::replica::{Ground, OpenError, Replica};
use polyfs_raft::retired::Marked;
use polyfs_raft::state::{CheckpointError, CreateError, Machine, SetAside, SharedState};
use polyfs_raft::store::Room;
use polyfs_raft::store::Store;
use polyfs_raft::witness::Witness;
use polyfs_schema::ids::{Epoch, GroupId, Lineage, ReplicaId, SessionId, StoreId};
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::level::UnknownLevel;
use polyfs_schema::master_rpc::MasterRequest;
pub use polyfs_schema::node::Peers;
use polyfs_schema::request::{Answer, Assertion, Refusal, Request, Space};
use polyfs_schema::stored::Stored;
use polyfs_store::disk::DiskError;
use polyfs_store::state::StoreError;
use polyfs_store::wal::{LogError, Pressure, Record};
use thiserror::Error;

pub(crate) use self::level::LEVEL;
pub use self::scrub::ScrubStatus;
use crate::group::{AllOf, Group};
use crate::heartbeat::Known;
use crate::master::Master;
use crate::metrics::NodeMetrics;
use crate::rollback::Monitor;
use crate::router::Router;
use crate::server::Server;
use crate::shard::{self, ShardStore};
use crate::volume;

/// The name of the record that keeps what is known of the others.
pub(crate) const PEERS: &str = "peers";

/// Says what the entries of a group do.
pub type Machines = Arc<dyn Fn(GroupId) -> Arc<dyn Machine> + Send + Sync>;

/// A running node. Cheap to clone.
pub struct Node<R: Runtime> {
    inner: Arc<Inner<R>>,
}

impl<R: Runtime> Clone for Node<R> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

struct Inner<R: Runtime> {
    ground: Ground<R>,
    machines: Machines,
    groups: Mutex<BTreeMap<GroupId, Group<R>>>,
    sessions: Arc<Sessions>,
    full_nodes: Arc<FullNodes>,
    metrics: Arc<NodeMetrics>,
    quotas: Arc<volume::quotas::Quotas>,
    seal_exchange: crate::shard_health::SealExchange,
    master: OnceLock<Arc<Master<R>>>,
    router: OnceLock<Router<R>>,
    peers: Mutex<Peers>,
    known: Known,
    /// Groups that are busy with a directive.
    busy: Mutex<BTreeSet<GroupId>>,
    address: Mutex<String>,
    retired: Mutex<Marked>,
    /// Those of them whose bytes are still to be deleted.
    remains: Mutex<BTreeMap<(GroupId, ReplicaId), ReplicaRecord>>,
    /// Replicas under which a sync failed: they serve until they are replaced (P10).
    suspect: Mutex<Marked>,
    scrub: scrub::Scrub,
    shards: Arc<ShardStore<R>>,
    rollback: Monitor<R>,
    dir: Arc<R::Dir>,
    stopped: AtomicBool,
}

/// Why a node does not start or go on.
#[derive(Clone, Debug, Error)]
pub enum NodeError {
    /// The state.
    #[error(transparent)]
    State(#[from] StoreError),
    /// The log.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The network.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A replica.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A replica's first state.
    #[error(transparent)]
    Create(#[from] CreateError),
    /// A checkpoint.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The store is of a feature level that this node does not know.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
    /// The store has not joined a cluster.
    #[error("this store belongs to no cluster yet; join or bootstrap one")]
    NoMember,
    /// Its disk has done what it can't go on with.
    #[error(transparent)]
    End(#[from] NodeEnd),
    /// The marks of damage could not be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A replica id that never speaks again (P1).
    #[error("replica {1} of {0} was retired here and must be replaced")]
    Retired(GroupId, ReplicaId),
    /// There is a replica of that group already.
    #[error("{0} has a replica here already")]
    Exists(GroupId),
    /// The group has no replica here.
    #[error("{0} has no replica here")]
    NoReplica(GroupId),
}

/// How a replica is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The group.
    pub group: GroupId,
    /// The replica.
    pub replica: ReplicaId,
    /// Its term.
    pub term: u64,
    /// Who leads, as far as it knows.
    pub leader: Option<ReplicaId>,
    /// Its last entry.
    pub last: Option<u64>,
    /// What it has applied.
    pub applied: Option<u64>,
    /// Who votes.
    pub voters: BTreeSet<ReplicaId>,
    /// False when it has failed.
    pub running: bool,
}

/// How a node is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// Who it is.
    pub identity: NodeIdentity,
    /// Where it listens.
    pub address: String,
    /// Its replicas.
    pub replicas: Vec<ReplicaStatus>,
    /// Whether the disk keeps the log waiting (P2).
    pub log_stalled: bool,
    /// Whether the log needs room (P10).
    pub log_tight: bool,
    /// Whether the disk is full but for the reserve (P10).
    pub reserve_only: bool,
    /// Why it answers nothing more.
    pub failure: Option<String>,
    /// Replicas whose bytes here are damaged or not to be trusted: they never speak again, and wait to be replaced.
    pub lost: BTreeMap<(GroupId, ReplicaId), String>,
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
        let state = SharedState::new(runtime.clone(), store.db)?;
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
        let inner = Inner {
            shards: ShardStore::new(runtime.clone(), ground.state.clone(), ground.log.clone()),
            ground,
            machines,
            groups: Mutex::default(),
            sessions: Arc::default(),
            full_nodes,
            metrics: Arc::default(),
            quotas: Arc::default(),
            seal_exchange: Default::default(),
            master: OnceLock::new(),
            router: OnceLock::new(),
            peers: Mutex::default(),
            known: Known::default(),
            busy: Mutex::default(),
            address: Mutex::default(),
            retired: Mutex::new(store.found.retired.clone()),
            remains: Mutex::default(),
            suspect: Mutex::new(store.found.suspect.clone()),
            scrub: scrub::Scrub::default(),
            rollback: Monitor::new(store.watermark, store.recovered),
            dir: Arc::clone(&store.dir),
            stopped: AtomicBool::new(false),
        };
        let node = Self {
            inner: Arc::new(inner),
        };
        node.remember_level()?;
        node.remember_peers()?;
        if let Err(error) = node.open_store(store.torn, &store.found).await {
            // What has failed meanwhile is for the next start to know as well.
            if let Some(end) = node.health().ended() {
                node.fall_silent(&end).await;
            }
            return Err(error);
        }
        let (listener, address) = listener;
        *node.inner.address.lock() = address;
        node.links()
            .set_incoming(Arc::new(Server::new(node.clone())));
        node.links().serve(listener);
        let _ = node.inner.master.set(Master::start(node.clone()));
        runtime.spawn(node.clone().beat());
        runtime.spawn(node.clone().checkpoint_often());
        runtime.spawn(node.clone().watch_the_disk());
        runtime.spawn(node.clone().say_when_full());
        runtime.spawn(node.clone().watch_health());
        runtime.spawn(node.clone().attend_births());
        runtime.spawn(node.clone().scrub_often());
        runtime.spawn(crate::erasure::scheduler::run(node.clone()));
        runtime.spawn(shard::collector::run(node.clone()));
        runtime.spawn(node.clone().pulse_often());
        let quotas = Arc::clone(&node.inner.quotas);
        runtime.spawn(volume::reporter::run(node.clone(), quotas));
        Ok(node)
    }

    /// The store's cluster and node id, to be set once before [`Self::start`].
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.links().me()
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> String {
        self.inner.address.lock().clone()
    }

    /// Its connections.
    #[must_use]
    pub fn links(&self) -> &Links<R> {
        &self.inner.ground.links
    }

    /// Who is told of the votes its replicas grant.
    #[must_use]
    pub fn witness(&self) -> &Witness {
        &self.inner.ground.witness
    }

    /// The world.
    #[must_use]
    pub fn runtime(&self) -> &R {
        &self.inner.ground.runtime
    }

    /// The replica of a group here.
    #[must_use]
    pub fn replica(&self, group: GroupId) -> Option<Replica<R>> {
        self.group(group).map(|group| group.replica().clone())
    }

    /// A group that has a replica here.
    #[must_use]
    pub fn group(&self, group: GroupId) -> Option<Group<R>> {
        self.inner.groups.lock().get(&group).cloned()
    }

    /// All groups that have replicas here.
    #[must_use]
    pub fn groups(&self) -> Vec<Group<R>> {
        self.inner.groups.lock().values().cloned().collect()
    }

    /// The shards that it holds.
    #[must_use]
    pub fn shards(&self) -> &Arc<ShardStore<R>> {
        &self.inner.shards
    }

    /// Its measurements.
    #[must_use]
    pub fn metrics(&self) -> &NodeMetrics {
        &self.inner.metrics
    }

    /// The master's seal plan, and the shard counts of the regions led here.
    #[must_use]
    pub fn seal_exchange(&self) -> &crate::shard_health::SealExchange {
        &self.inner.seal_exchange
    }

    /// The ways to mounts.
    #[must_use]
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.inner.sessions
    }

    /// Who of the others has no room.
    pub(crate) fn full_nodes(&self) -> &FullNodes {
        &self.inner.full_nodes
    }

    /// Puts a request to the region it names; `answer` is called once.
    pub fn request(&self, request: Request, payload: Bytes, answer: Answerer) {
        match self.group(request.header.group) {
            Some(group) => group.request(request, payload, answer),
            None => answer(
                Reply::Answer(Answer::Refused(Refusal::NoRegion)),
                Bytes::new(),
            ),
        }
    }

    /// Asks the master; `answer` is called once.
    pub fn master(&self, request: MasterRequest, answer: Answerer) {
        match self.inner.master.get() {
            Some(master) => master.request(request, answer),
            None => answer(Reply::NotMaster { leader: None }, Bytes::new()),
        }
    }

    /// What is known here of the other nodes, and of who leads.
    #[must_use]
    pub fn members(&self) -> Members {
        let mut addresses = self.links().addresses();
        let mine = self.address();
        addresses.entry(self.identity().node).or_insert(mine);
        let leader = |group: &Group<R>| {
            let replica = group.replica();
            let leader = replica.metrics().borrow_watched().current_leader?;
            if leader == replica.id().0 {
                return Some(self.identity().node);
            }
            self.links().node_of(replica.group(), ReplicaId(leader))
        };
        let groups = self.groups();
        // A dead leader is named until there is another.
        let is_led = |group: &Group<R>| match leader(group) {
            None => false,
            Some(node) if node == self.identity().node => {
                group.replica().is_quiet() || group.replica().hears_majority()
            }
            Some(node) => self.links().reaches(node),
        };
        let unled = groups.iter().filter(|group| !is_led(group));
        Members {
            addresses,
            master: self.master_node(),
            unled: unled.map(|group| group.replica().group()).collect(),
        }
    }

    pub(crate) fn master_service(&self) -> Option<Arc<Master<R>>> {
        self.inner.master.get().cloned()
    }

    pub(crate) fn pace(&self) -> &Pace {
        &self.inner.ground.pace
    }

    pub(crate) fn rollback(&self) -> &Monitor<R> {
        &self.inner.rollback
    }

    pub(crate) fn replica_context(&self) -> &Ground<R> {
        &self.inner.ground
    }

    /// The diverged replicas that it keeps.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn set_aside(&self) -> Result<Vec<SetAside>, NodeError> {
        Ok(SetAside::all(&self.inner.ground.state)?)
    }

    pub(crate) fn known(&self) -> &Known {
        &self.inner.known
    }

    /// What it knows of the others.
    #[must_use]
    pub fn peers(&self) -> Peers {
        self.inner.peers.lock().clone()
    }

    /// Sessions are over: a region led here hears it. Those that it holds to be over by now, and so every region that is
    /// cut off it after `epoch`.
    pub fn end_sessions(
        &self,
        group: GroupId,
        epoch: Epoch,
        sessions: &[SessionId],
    ) -> Vec<SessionId> {
        let Some(group) = self.group(group) else {
            return Vec::new();
        };
        // What is applied here is committed, whoever leads.
        let over = group.replica().state().read(|state| {
            let is_over = |session: &&SessionId| polyfs_region::is_over(state, **session);
            let mut over = Vec::new();
            if polyfs_region::descriptor(state)?.epoch > epoch {
                return Ok(over);
            }
            for session in sessions {
                if is_over(&session)? {
                    over.push(*session);
                }
            }
            Ok(over)
        });
        let over = over.unwrap_or_default();
        for session in sessions.iter().filter(|session| !over.contains(session)) {
            group.session_over(*session);
        }
        over
    }

    /// Whether it was told to stop.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.inner.stopped.load(Ordering::Acquire)
    }

    /// Offers at most `bytes` for file data from now on, however large the disk is.
    pub fn offer_at_most(&self, bytes: u64) {
        self.inner.ground.state.offer_at_most(bytes);
    }

    /// Room for file data.
    #[must_use]
    pub fn room(&self) -> Room {
        self.inner.ground.state.room()
    }

    /// A mount's lease frame: the answer says which of the regions led here confirm it (P8).
    pub fn renew_leases(&self, frame: &LeaseFrame, answer: Answerer) {
        let now = self.runtime().now().mono;
        // All others may stay quiet.
        let is_concerned = |group: &&Group<R>| {
            let replica = group.replica();

            (frame.regions.contains(&replica.group()) || group.hears_all_frames(now))
                && replica
                    .state()
                    .descriptor()
                    .is_none_or(|region| region.space == Space::Meta)
                && replica.is_leader()
        };
        let groups: Vec<_> = self
            .inner
            .groups
            .lock()
            .values()
            .filter(is_concerned)
            .cloned()
            .collect();
        let confirmed = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&confirmed);
        let done = move |_| {
            let by = core::mem::take(&mut *confirmed.lock());
            answer(Reply::LeasesRenewed(by), Bytes::new());
        };
        let all = AllOf::new(groups.len(), Box::new(done));
        for group in groups {
            let (all, heard) = (Arc::clone(&all), Arc::clone(&heard));
            let part = move |reply, _: Bytes| {
                if let Reply::LeasesRenewed(by) = reply {
                    heard.lock().extend(by);
                }
                all.lock().part(true);
            };
            let of_it = |assertion: &&Assertion| assertion.to.group == group.replica().group();
            let assertion = frame.assertions.iter().find(of_it).cloned();
            group.renew(frame.session, frame.renewal, assertion, Box::new(part));
        }
    }

    /// The way of its regions to others.
    pub(crate) fn router(&self) -> Router<R> {
        self.inner
            .router
            .get_or_init(|| Router::new(self.clone()))
            .clone()
    }

    fn take_in(&self, replica: Replica<R>, machine: Arc<dyn Machine>) {
        let (links, sessions) = (self.links().clone(), Arc::clone(self.sessions()));
        let group = replica.group();
        let (full, router) = (Arc::clone(&self.inner.full_nodes), self.router());
        let started = Group::start(
            self.runtime(),
            replica,
            machine,
            links,
            sessions,
            full,
            Arc::clone(&self.inner.quotas),
            router,
            Arc::clone(&self.inner.metrics),
        );
        self.inner.groups.lock().insert(group, started);
    }

    /// What this node has written down under a name.
    pub(crate) fn note(&self, name: &str) -> Result<Option<Vec<u8>>, NodeError> {
        Ok(self.inner.ground.state.get_node(name)?)
    }

    /// Writes it down; durable with the next checkpoint.
    pub(crate) async fn set_note(&self, name: &str, bytes: &[u8]) -> Result<(), NodeError> {
        self.inner.ground.state.set_node(name, bytes).await?;
        Ok(())
    }

    /// Takes note of where nodes and replicas are; durable with the next checkpoint.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn learn(&self, news: &Peers) -> Result<(), NodeError> {
        {
            let mut peers = self.inner.peers.lock();
            let before = peers.clone();
            peers.addresses.extend(news.addresses.clone());
            peers
                .replicas
                .extend(news.replicas.iter().map(|(at, node)| (*at, *node)));
            self.tell_links(&peers);
            if *peers == before {
                return Ok(());
            }
        }
        // As they are when it is their turn: an older list must not come last.
        let latest = |_| Ok(self.inner.peers.lock().to_stored());
        self.inner.ground.state.update_node(PEERS, latest).await?;
        Ok(())
    }

    /// The data directory.
    pub(crate) fn dir(&self) -> Arc<R::Dir> {
        Arc::clone(&self.inner.dir)
    }

    fn remember_peers(&self) -> Result<(), NodeError> {
        let Some(bytes) = self.inner.ground.state.get_node(PEERS)? else {
            return Ok(());
        };
        let peers = Stored::from_stored(&bytes).map_err(StoreError::from)?;
        self.tell_links(&peers);
        *self.inner.peers.lock() = peers;
        Ok(())
    }

    fn tell_links(&self, peers: &Peers) {
        for (node, address) in &peers.addresses {
            self.links().set_address(*node, address);
        }
        for ((group, replica), node) in &peers.replicas {
            self.links().set_replica(*group, *replica, *node);
        }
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
        if self.replica(group).is_some() {
            return Err(NodeError::Exists(group));
        }
        self.make_way(group, id).await?;
        let ground = &self.inner.ground;
        let record = ReplicaRecord::blank(id, Lineage(self.runtime().random()));
        ground.state.create(group, &record, fill).await?;
        let bytes: Bytes = record.replica.to_stored().into();
        ground
            .log
            .push_durably(Record::Create { group, bytes })
            .await?;
        ground.state.checkpoint(&ground.log).await?;
        let machine = (self.inner.machines)(group);
        let replica = Replica::open(ground, group, record, Arc::clone(&machine), true).await?;
        self.take_in(replica.clone(), machine);
        Ok(replica)
    }

    /// Makes everything applied so far durable.
    ///
    /// # Errors
    /// Failures of log and state.
    pub async fn checkpoint(&self) -> Result<(), NodeError> {
        let ground = &self.inner.ground;
        ground.state.checkpoint(&ground.log).await?;
        Ok(())
    }

    fn failure(&self) -> Option<String> {
        self.health().ended().map(|end| end.to_string())
    }

    /// What its disk has done to it.
    #[must_use]
    pub fn health(&self) -> &Health {
        self.inner.ground.log.health()
    }

    pub(crate) fn log_write_time(&self) -> core::time::Duration {
        self.inner.ground.log.write_time()
    }

    /// Whether it takes nothing that needs room, or has long been waiting for some.
    pub(crate) fn is_full(&self) -> bool {
        let ground = &self.inner.ground;
        ground.state.stays_full() || ground.log.waits_for_room()
    }

    /// Whether a write to the log is overdue.
    #[must_use]
    pub fn is_log_stalled(&self) -> bool {
        self.inner.ground.log.anything_stands_still()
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
                .map(|group| replica_status(group.replica()))
                .collect(),
            log_stalled: self.is_log_stalled(),
            log_tight: self.inner.ground.log.pressure() > Pressure::None,
            reserve_only: self.inner.ground.state.reserve_only(),
            failure: self.failure(),
            lost: self.lost(),
        }
    }

    /// Ends replicas, connections and tasks, in order. The store stays; what no checkpoint made durable is replayed
    /// from the log.
    pub async fn stop(&self) {
        self.inner.stopped.store(true, Ordering::Release);
        self.links().stop();
        self.inner.ground.log.leave();
        let groups = std::mem::take(&mut *self.inner.groups.lock());
        for group in groups.into_values() {
            group.stop();
            group.replica().close().await;
        }
        self.inner.ground.log.stop();
    }

    /// The store this node stands on.
    #[must_use]
    pub fn store_id(&self) -> StoreId {
        self.identity().store
    }
}

fn replica_status<R: Runtime>(replica: &Replica<R>) -> ReplicaStatus {
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    ReplicaStatus {
        group: replica.group(),
        replica: replica.id(),
        term: metrics.current_term,
        leader: metrics.current_leader.map(ReplicaId),
        last: metrics.last_log_index,
        applied: metrics.last_applied.map(|id| id.index()),
        voters: metrics
            .membership_config
            .voter_ids()
            .map(ReplicaId)
            .collect(),
        running: metrics.running_state.is_ok(),
    }
}
