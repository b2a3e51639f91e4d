//! The nodes of a scripted test, which starts, kills and calls them directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use openraft::ServerState;
use openraft_rt::watch::WatchReceiver;
use polyfs_client::ClientConfig;
use polyfs_driver as client;
use polyfs_master::controller::health::Verdict;
use polyfs_master::entry::{Entry, Reply as Applied};
use polyfs_master::state::MasterState;
use polyfs_master::status::ClusterStatus;
use polyfs_memory_disk::MemoryDir;
use polyfs_net::runtime::{Net as _, Runtime as _};
use polyfs_raft::memory::MemoryBudget;
use polyfs_raft::store::{Store, StoreConfig};
use polyfs_raft::types::{GroupApplied, GroupCommand};
use polyfs_raft::{identity, machines};
use polyfs_runtime_sim::{SimDir, SimRuntime};
use polyfs_schema::codec;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId};
use polyfs_schema::level::Levels;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::node::Peers;
use polyfs_server::bootstrap::{self, Bootstrap};
use polyfs_server::node::{Machines, Node, NodeError, ReplicaStatus};
use polyfs_store::wal::LogConfig;

use super::mount::Mount;
use super::{Fabric, data_dir, disk, restarted, time};

/// Growth settles within this.
const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) struct Cluster {
    pub(crate) fabric: Fabric,
    pub(crate) seed: u64,
    pub(crate) dirs: BTreeMap<u64, MemoryDir>,
    /// The directory handle that each node was last started with.
    pub(crate) open_dirs: BTreeMap<u64, Weak<SimDir>>,
    pub(crate) nodes: BTreeMap<u64, Node<SimRuntime>>,
    /// The feature levels of the nodes that start from now on.
    pub(crate) levels: Levels,
    /// Their memory budget.
    pub(crate) memory: MemoryBudget,
    pub(super) log: LogConfig,
    pub(super) machines: Machines,
    /// Without a master, the fixture distributes the addresses of nodes.
    pub(super) has_master: bool,
    pub(super) starts: u64,
}

impl Cluster {
    pub(super) fn empty(seed: u64) -> Self {
        Self {
            fabric: Fabric::default(),
            seed,
            dirs: BTreeMap::new(),
            open_dirs: BTreeMap::new(),
            nodes: BTreeMap::new(),
            levels: Levels::BUILD,
            memory: MemoryBudget::default(),
            log: store_config().log,
            machines: Arc::new(machines::of_group),
            has_master: true,
            starts: 0,
        }
    }

    /// A cluster of one node.
    pub(crate) async fn bootstrap(seed: u64) -> Self {
        Self::bootstrap_with_levels(seed, Levels::BUILD).await
    }

    pub(crate) async fn bootstrap_with_levels(seed: u64, levels: Levels) -> Self {
        Self::bootstrap_from(Self {
            levels,
            ..Self::empty(seed)
        })
        .await
    }

    pub(crate) async fn bootstrap_with_log(seed: u64, log: LogConfig) -> Self {
        Self::bootstrap_from(Self {
            log,
            ..Self::empty(seed)
        })
        .await
    }

    async fn bootstrap_from(mut cluster: Self) -> Self {
        cluster.dirs.insert(1, disk(cluster.seed));
        cluster.start(1).await;
        let options = Bootstrap {
            process: 1,
            uid: 0,
            gid: 0,
            zone: String::new(),
            capacity: 0,
        };
        bootstrap::bootstrap(&cluster.nodes[&1], &options)
            .await
            .expect("it is bootstrapped");
        // The first entry of each group may still be on its way to the disk.
        let is_committed = |replica: &ReplicaStatus| replica.applied.is_some();
        while !cluster.nodes[&1].status().replicas.iter().all(is_committed) {
            time::sleep(Duration::from_millis(1)).await;
        }
        cluster
    }

    pub(crate) async fn open(&mut self, node: u64) -> (SimRuntime, Arc<SimDir>, Store<SimRuntime>) {
        self.starts += 1;
        let host = self.fabric.host(&name(node));
        let seed = self.seed + node;
        let dir = self.dirs.entry(node).or_insert_with(|| disk(seed));
        let dir = data_dir(dir);
        self.open_dirs.insert(node, Arc::downgrade(&dir));
        let config = StoreConfig {
            log: self.log.clone(),
            ..store_config()
        };
        let mut store = Store::open(&host, Arc::clone(&dir), config)
            .await
            .expect("opens");
        (store.levels, store.memory) = (self.levels, self.memory);
        (host, dir, store)
    }

    /// Starts a node that is already a member, as the first one is by bootstrap.
    pub(crate) async fn start(&mut self, node: u64) {
        self.try_start(node).await.expect("starts");
    }

    pub(crate) async fn try_start(&mut self, node: u64) -> Result<(), NodeError> {
        let started = self.launch(node).await?;
        self.nodes.insert(node, started);
        if !self.has_master {
            let addresses = self.nodes.keys().map(|id| (NodeId(*id), address(*id)));
            let peers = Peers {
                addresses: addresses.collect(),
                ..Peers::default()
            };
            for node in self.nodes.values() {
                node.learn(&peers).await.expect("the disk works");
            }
        }
        Ok(())
    }

    async fn launch(&mut self, node: u64) -> Result<Node<SimRuntime>, NodeError> {
        let (host, dir, mut store) = self.open(node).await;
        if store.identity.member.is_none() {
            store.identity.member = Some((ClusterId(1), NodeId(node)));
            identity::write(&*dir, &store.identity).expect("the disk works");
        }
        start_node(host, store, node, Arc::clone(&self.machines)).await
    }

    /// A new node, registered with the master; it knows only the address of one other.
    pub(crate) async fn join(&mut self) -> u64 {
        let next = self.dirs.keys().max().expect("there is one") + 1;
        let (_, _, store) = self.open(next).await;
        let entry = Entry::Join {
            store: store.identity.store,
            boot: store.identity.boot,
            process: u128::from(next),
            address: address(next),
            zone: String::new(),
            capacity: 0,
        };
        drop(store);
        let Applied::Joined(id) = self.propose(entry).await else {
            panic!("a new store joins")
        };
        assert_eq!(id, NodeId(next), "ids rise");
        let started = self.launch(next).await.expect("starts");
        let known = *self.nodes.keys().next_back().expect("some node runs");
        let addresses = BTreeMap::from([(NodeId(known), address(known))]);
        let peers = Peers {
            addresses,
            ..Peers::default()
        };
        started.learn(&peers).await.expect("the disk works");
        self.nodes.insert(next, started);
        next
    }

    /// Proposes an entry through the leader of group 0.
    pub(crate) async fn propose(&self, entry: Entry) -> Applied {
        for _ in 0..1000 {
            for node in self.nodes.values() {
                let Some(replica) = node.replica(GroupId::MASTER) else {
                    continue;
                };
                let command = GroupCommand::new(&entry, Bytes::new());
                let raft = replica.raft();
                let written = raft.client_write(command);
                let written = time::timeout(Duration::from_secs(2), written).await;
                if let Ok(Ok(done)) = written
                    && let GroupApplied::Master(reply) = done.data
                {
                    return codec::decode("master reply", &reply).expect("it is one");
                }
            }
            time::sleep(Duration::from_millis(50)).await;
        }
        panic!("seed {}: nobody takes {entry:?}", self.seed);
    }

    /// Cuts the power of a node's disk, closes its connections and stops it.
    pub(crate) async fn kill(&mut self, node: u64) {
        self.starts += 1;
        let after = restarted(&self.dirs[&node], self.seed + self.starts);
        let before = self.dirs.insert(node, after);
        before.expect("it has a disk").scrap();
        self.fabric.kill(&name(node));
        let killed = self.nodes.remove(&node).expect("it runs");
        killed.stop().await;
    }

    /// The master's status, requested through any node.
    pub(crate) async fn status(&self) -> Option<ClusterStatus> {
        for node in self.nodes.values() {
            if let Some(MasterReply::Status(status)) = node.ask_master(MasterRequest::Status).await
            {
                return Some(status);
            }
        }
        None
    }

    /// Waits until the status satisfies a condition. Returns the status and the time that it took.
    pub(crate) async fn until(
        &self,
        what: &str,
        good: impl Fn(&ClusterStatus) -> bool,
    ) -> (ClusterStatus, Duration) {
        let begin = time::Instant::now();
        let mut last = None;
        while begin.elapsed() < PATIENCE {
            if let Some(status) = self.status().await {
                if good(&status) {
                    return (status, begin.elapsed());
                }
                last = Some(status);
            }
            time::sleep(Duration::from_millis(100)).await;
        }
        panic!("seed {}: never: {what}; {last:#?}", self.seed);
    }

    /// Waits until the cluster is healthy with this many nodes.
    pub(crate) async fn until_ok(&self, nodes: usize) -> (ClusterStatus, Duration) {
        let good =
            |status: &ClusterStatus| status.health == Verdict::Ok && status.nodes.len() == nodes;
        self.until("health is ok", good).await
    }

    pub(crate) fn state(&self, node: u64) -> MasterState {
        let replica = self.nodes[&node].replica(GroupId::MASTER);
        let replica = replica.expect("it is a member of group 0");
        let state = replica.state().read(machines::master_state);
        state.expect("the state can be read")
    }

    /// The node that leads a group.
    pub(crate) fn leader(&self, group: GroupId) -> Option<u64> {
        let leads = |node: &Node<SimRuntime>| {
            let replica = node.replica(group)?;
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state == ServerState::Leader).then_some(metrics.current_term)
        };
        let leaders = self.nodes.iter();
        let leaders = leaders.filter_map(|(id, node)| Some((leads(node)?, *id)));
        leaders.max().map(|(_, id)| id)
    }

    pub(crate) fn groups(&self) -> BTreeSet<GroupId> {
        let held = self.nodes.values().flat_map(Node::groups);
        held.map(|group| group.replica().group()).collect()
    }

    /// Waits until all running replicas of a group have applied the same entries, and compares their content. Returns
    /// their number.
    pub(crate) async fn assert_same(&self, group: GroupId) -> usize {
        for _ in 0..1000 {
            let replicas: Vec<_> = self
                .nodes
                .values()
                .filter_map(|n| n.replica(group))
                .collect();
            let applied: BTreeSet<_> = replicas
                .iter()
                .map(|replica| replica.metrics().borrow_watched().last_applied)
                .collect();
            let read = |replica: &polyfs_raft::replica::Replica<SimRuntime>| {
                let all = replica
                    .state()
                    .read(|kv| kv.scan(&[0], &[0xff; 64], usize::MAX));
                all.expect("the state can be read")
            };
            if applied.len() == 1 {
                let all: Vec<_> = replicas.iter().map(read).collect();
                if all.windows(2).all(|two| two[0] == two[1]) {
                    return replicas.len();
                }
            }
            time::sleep(Duration::from_millis(50)).await;
        }
        panic!("seed {}: the replicas of {group} differ", self.seed);
    }

    pub(crate) async fn mount(&self, node: u64) -> Mount {
        self.mount_volume(node, "default").await
    }

    pub(crate) async fn mount_volume(&self, node: u64, volume: &str) -> Mount {
        let config = ClientConfig {
            volume: volume.into(),
            read_only: false,
            write_back_bytes_max: 64 << 20,
        };
        let (client, root) = client::open(self.nodes[&node].clone(), config)
            .await
            .expect("it mounts");
        Mount { client, root }
    }
}

pub(crate) fn name(node: u64) -> String {
    format!("m{node}")
}

pub(crate) fn address(node: u64) -> String {
    format!("{}:7000", name(node))
}

/// Starts a node that advertises its host name.
pub(crate) async fn start_node(
    host: SimRuntime,
    store: Store<SimRuntime>,
    node: u64,
    machines: Machines,
) -> Result<Node<SimRuntime>, NodeError> {
    let listener = host.net().listen(&address(node)).await?;
    Node::start_on(host, store, (listener, address(node)), machines).await
}

pub(crate) fn store_config() -> StoreConfig {
    let mut config = StoreConfig {
        log: LogConfig {
            segment_bytes: 4 << 20,
            segments_initial: 2,
            batch_bytes_max: 1 << 20,
            cache_bytes_max: 1 << 20,
            ..LogConfig::default()
        },
        ..StoreConfig::default()
    };
    config.state.data.file_bytes = 64 << 20;
    config.state.data.step_bytes = 4 << 20;
    config.state.reserve.bytes_min = 1 << 20;
    config.state.reserve.part = 1 << 40;
    config
}

/// Limits a disk to this much free space.
pub(crate) fn leave_free(dir: &MemoryDir, bytes: u64) {
    let space = polyfs_store::disk::Dir::space(dir).expect("it runs");
    dir.set_capacity(space.total - space.free + bytes);
}
