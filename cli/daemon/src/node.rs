//! Starts and stops a node: opens its data directory, listens, joins its cluster, and shuts down gracefully.

use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use futures::future::LocalBoxFuture;
use polyfs_net::Runtime as _;
use polyfs_net::runtime::{Listener as _, Net};
use polyfs_raft::memory::MemoryBudget;
use polyfs_raft::store::{STATE_FILE, Store, StoreOpenError};
use polyfs_raft::{identity, machines};
use polyfs_runtime_tokio::{
    Headroom, Lock, PlaintextPeers, TokioDir, TokioRuntime, database_dir, lock_data_dir,
};
use polyfs_schema::ids::{ClusterId, NodeId, StoreId};
use polyfs_schema::level::Level;
use polyfs_schema::placement::NodeRole;
use polyfs_server::bootstrap::{self, Bootstrap};
pub use polyfs_server::join::{JoinConfig, JoinError};
use polyfs_server::join::{Joined, StopSignal, join};
use polyfs_server::legacy::OldCluster;
use polyfs_server::node::Node;
use polyfs_store::disk::Dir as _;

use crate::handle::{self, NodeHandle};
use crate::{credentials, encryption, offline, sizing};

type TokioListener = <<TokioRuntime as polyfs_net::Runtime>::Net as Net>::Listener;

/// A node that has opened its data directory and listens, but has not contacted its cluster.
pub trait OpenedNode {
    /// The address that peers connect to.
    fn address(&self) -> &str;

    /// The node's zone: `given`, which is saved, or else that of the last start.
    fn zone(&self, given: Option<&str>) -> anyhow::Result<String>;

    /// Whether the node already belongs to a cluster.
    fn is_member(&self) -> bool;

    /// The addresses of the cluster's nodes at the last checkpoint.
    fn saved_addresses(&self) -> anyhow::Result<Vec<String>>;

    /// [`credentials::persist_mode`] for its data directory. `migration` applies only to a member.
    fn persist_tls_mode(&self, migration: Option<PlaintextPeers>) -> anyhow::Result<()>;

    /// Disables the feature levels after `newest`.
    fn limit_level(&mut self, newest: Level);

    /// Makes an empty node the first member of a new cluster without consulting a waypoint. This is safe only if the same
    /// process runs the only waypoint.
    fn bootstrap_alone(&mut self) -> anyhow::Result<()>;

    /// Joins or bootstraps a cluster, and starts serving.
    fn serve(
        self: Box<Self>,
        config: JoinConfig,
    ) -> LocalBoxFuture<'static, anyhow::Result<Box<dyn RunningNode>>>;
}

/// A node that is serving.
pub trait RunningNode {
    /// A shared handle for mounts and metrics in the same process.
    fn handle(&self) -> Arc<dyn NodeHandle>;

    /// Resolves to the reason once the node has failed or must stop.
    fn ended(&mut self) -> LocalBoxFuture<'_, anyhow::Error>;

    /// Shuts down gracefully: transfers leadership, and writes a checkpoint so that the next start is quick.
    fn stop(self: Box<Self>) -> LocalBoxFuture<'static, ()>;
}

/// How much of its machine a node may use.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The free space to leave on its disks.
    pub headroom: Headroom,
    /// The most file data to store; 0 for the whole disk.
    pub capacity_bytes: u64,
    /// Its memory budget.
    pub memory_bytes: Option<u64>,
    /// What it holds.
    pub role: NodeRole,
}

/// Opens the directory `data` and listens at `listen`. `advertise` is the `HOST:PORT` for peers, if that differs.
///
/// With `database`, the log and the database are below that directory. If they are in `data`, they are moved there.
#[inline(never)]
pub fn open<'a>(
    runtime: &'a TokioRuntime,
    data: &'a Path,
    database: Option<&'a Path>,
    limits: Limits,
    listen: &'a str,
    advertise: Option<&'a str>,
) -> LocalBoxFuture<'a, anyhow::Result<Box<dyn OpenedNode>>> {
    Box::pin(async move {
        let opened = Opened::new(runtime, data, database, limits, listen, advertise).await?;
        Ok(Box::new(opened) as Box<dyn OpenedNode>)
    })
}

struct Opened {
    runtime: TokioRuntime,
    data: PathBuf,
    capacity_bytes: u64,
    _lock: Lock,
    dir: Arc<TokioDir>,
    store: Store<TokioRuntime>,
    listener: TokioListener,
    address: String,
    process: u128,
}

impl Opened {
    async fn new(
        runtime: &TokioRuntime,
        data: &Path,
        database: Option<&Path>,
        limits: Limits,
        listen: &str,
        advertise: Option<&str>,
    ) -> anyhow::Result<Self> {
        runtime.reserve_threads()?;
        // Local users must not bypass the filesystem's permissions by reading the data files.
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(data).with_context(|| {
            format!(
                "cannot create the data directory {}; choose another with --data DIR",
                data.display()
            )
        })?;
        let lock = lock_data_dir(data)?;
        // Before any change, so that the old release can start again. Before listening, so that no peer waits for this node.
        if let Some(old) = offline::read_only(data)
            .ok()
            .and_then(|it| OldCluster::of(&it))
        {
            old.check_stopped(runtime).await?;
        }
        let listener = runtime.net().listen(listen).await.map_err(|error| {
            anyhow!("{error}; check that the address belongs to this machine and the port is free")
        })?;
        let bound = listener.address();
        let address = match advertise {
            Some(address) => address.to_owned(),
            None if bound
                .parse::<SocketAddr>()
                .is_ok_and(|it| it.ip().is_unspecified()) =>
            {
                bail!(
                    "peers cannot connect to {bound}; add --advertise HOST:PORT with this machine's address"
                )
            }
            None => bound,
        };
        let context = || format!("the data directory {}", data.display());
        let cipher = encryption::unlock_for_node(data).with_context(context)?;
        if let Some(parent) = database {
            let dir = TokioDir::open(data)?.with_cipher(cipher.clone());
            attach_database(runtime, &dir, data, parent).with_context(context)?;
        }
        let lock = lock.with_database_of(data)?;
        database_dir::begin_run(data).with_context(context)?;
        let capacity = limits.capacity_bytes;
        let memory = (limits.memory_bytes.map(MemoryBudget::new)).unwrap_or_default();
        let dir = sizing::open_data_dir(data, limits.headroom, capacity).with_context(context)?;
        let log_space = dir.database_dir().as_deref().unwrap_or(&dir).space();
        let mut config = sizing::store_config(log_space.with_context(context)?.total, capacity);
        if limits.role == NodeRole::Witness {
            sizing::fit_to_witness(&mut config);
        }
        config.fit(memory);
        let dir = Arc::new(dir.with_cipher(cipher));
        let mut store = Store::open(runtime, Arc::clone(&dir), config)
            .await
            .with_context(|| describe(data, capacity))?;
        (store.memory, store.role) = (memory, limits.role);
        Ok(Self {
            runtime: runtime.clone(),
            data: data.to_path_buf(),
            capacity_bytes: capacity,
            _lock: lock,
            dir,
            store,
            listener,
            address,
            process: u128::from(runtime.random()) << 64 | u128::from(runtime.random()),
        })
    }

    async fn start(mut self, config: JoinConfig) -> anyhow::Result<Running> {
        let zone = config.zone.clone();
        let capacity = config.capacity;
        let rejected = credentials::rejected_by(self.runtime.clone(), config.waypoints.clone());
        let joined: Joined<TokioRuntime> = tokio::select! {
            biased;
            joined = join(&self.runtime, &mut self.store, config, self.process) => joined?,
            denied = rejected => return Err(denied.into()),
        };
        let machines = Arc::new(machines::of_group);
        let at = (self.listener, self.address);
        let node = Node::start_on(self.runtime, self.store, at, machines).await?;
        if capacity > 0 {
            let total = node.room().total;
            if capacity > total {
                tracing::warn!(
                    "--capacity is {capacity} bytes, but the disk of {} has only {total}; using that",
                    self.data.display()
                );
            }
            node.offer_at_most(capacity);
        }
        if joined.node == NodeId(1) {
            // The root directory belongs to the user who bootstraps the cluster.
            let owner = std::fs::metadata(&self.data)?;
            let founding = Bootstrap {
                uid: owner.uid(),
                gid: owner.gid(),
                zone,
                capacity,
                process: self.process,
            };
            bootstrap::bootstrap_once(&node, &founding).await?;
        }
        let broken = joined.stay(node.clone());
        Ok(Running {
            node,
            broken,
            _lock: self._lock,
        })
    }
}

impl OpenedNode for Opened {
    fn address(&self) -> &str {
        &self.address
    }

    fn zone(&self, given: Option<&str>) -> anyhow::Result<String> {
        polyfs_raft::zone::remember(&self.store, given)
            .with_context(|| describe(&self.data, self.capacity_bytes))
    }

    fn is_member(&self) -> bool {
        self.store.identity.member.is_some()
    }

    fn saved_addresses(&self) -> anyhow::Result<Vec<String>> {
        polyfs_server::peers::saved_addresses(&self.store)
            .with_context(|| describe(&self.data, self.capacity_bytes))
    }

    fn persist_tls_mode(&self, migration: Option<PlaintextPeers>) -> anyhow::Result<()> {
        let migration = migration.filter(|_| self.is_member());
        credentials::persist_mode(|marker| self.data.join(marker), migration)
    }

    fn limit_level(&mut self, newest: Level) {
        self.store.levels = self.store.levels.up_to(newest);
    }

    fn bootstrap_alone(&mut self) -> anyhow::Result<()> {
        let (runtime, identity) = (&self.runtime, &mut self.store.identity);
        let cluster = u128::from(runtime.random()) << 64 | u128::from(runtime.random());
        identity.member = Some((ClusterId(cluster), NodeId(1)));
        Ok(identity::write(&*self.dir, identity)?)
    }

    fn serve(
        self: Box<Self>,
        config: JoinConfig,
    ) -> LocalBoxFuture<'static, anyhow::Result<Box<dyn RunningNode>>> {
        Box::pin(async move { Ok(Box::new(self.start(config).await?) as Box<dyn RunningNode>) })
    }
}

struct Running {
    node: Node<TokioRuntime>,
    broken: StopSignal,
    _lock: Lock,
}

impl RunningNode for Running {
    fn handle(&self) -> Arc<dyn NodeHandle> {
        handle::new(self.node.clone())
    }

    fn ended(&mut self) -> LocalBoxFuture<'_, anyhow::Error> {
        Box::pin(async move {
            tokio::select! {
                biased;
                end = self.node.health().over() => end.into(),
                broken = self.broken.wait() => broken.into(),
            }
        })
    }

    fn stop(self: Box<Self>) -> LocalBoxFuture<'static, ()> {
        Box::pin(self.shut_down())
    }
}

impl Running {
    async fn shut_down(self) {
        self.node.hand_over().await;
        // The log has everything that is only in memory.
        if self.node.health().ended().is_none()
            && let Err(error) = self.node.checkpoint().await
        {
            tracing::warn!(%error, "final checkpoint failed; the next start replays the log");
        }
        self.node.stop().await;
    }
}

fn attach_database(
    runtime: &TokioRuntime,
    dir: &TokioDir,
    data: &Path,
    parent: &Path,
) -> anyhow::Result<()> {
    let is_used = data.join(STATE_FILE).exists() || database_dir::linked(data).is_some();
    if is_used && !data.join("identity").exists() {
        return Err(StoreOpenError::Missing { file: "identity" }.into());
    }
    let draw = StoreId(u128::from(runtime.random()) << 64 | u128::from(runtime.random()));
    let store = identity::store_id(dir, draw).map_err(StoreOpenError::from)?;
    Ok(database_dir::attach(data, parent, store)?)
}

/// The context for errors about a data directory. On a nearly full disk it includes the space that a node needs.
fn describe(data: &Path, capacity_bytes: u64) -> String {
    if let Some(database) = database_dir::linked(data) {
        return format!("the data in {} and {}", data.display(), database.display());
    }
    let free = TokioDir::open(data).and_then(|dir| dir.space());
    match free {
        Ok(space) if space.free < sizing::new_node_bytes(space.total, capacity_bytes) => format!(
            "the data in {}, on a disk with {} MiB free (a new node needs {} MiB)",
            data.display(),
            space.free >> 20,
            sizing::new_node_bytes(space.total, capacity_bytes) >> 20
        ),
        _ => format!("the data in {}", data.display()),
    }
}
