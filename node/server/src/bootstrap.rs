//! Bootstraps a cluster of one node. Everything is created before anything is served (P3, step 4).
//!
//! The first node writes the regions and then the master's group, whose presence shows that the bootstrap is complete.
//! Each step is durable and idempotent, so an interrupted bootstrap resumes.

use std::collections::BTreeMap;

use polyfs_master::state::{BootstrapNode, MasterState};
use polyfs_net::runtime::Runtime;
use polyfs_raft::machines;
use polyfs_region::{self as region, Root};
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Ino, Salt};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::node::{Node, NodeError};

/// The parameters of a bootstrap.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    /// The owner of the root directory.
    pub uid: u32,
    /// The group of the root directory.
    pub gid: u32,
    /// The first node's failure domain.
    pub zone: String,
    /// The bytes that the first node offers.
    pub capacity: u64,
    /// The random ID of the first node's process (P1).
    pub process: u128,
}

/// The root directory of the default volume: the first inode number of a bucket in the first metadata region.
pub(crate) const ROOT: Ino = VolumeId::DEFAULT.root();
const ROOT_MODE: u16 = 0o755;

/// The record that marks the bootstrap as complete. The store never creates group 0 again, even if it loses its
/// replica.
pub(crate) const BOOTSTRAPPED: &str = "founded";

/// Bootstraps a cluster unless this store has done so before.
///
/// # Errors
/// As [`bootstrap()`].
pub async fn bootstrap_once<R: Runtime>(
    node: &Node<R>,
    config: &Bootstrap,
) -> Result<(), NodeError> {
    if node.parts.context.read_record(BOOTSTRAPPED)?.is_some() {
        return Ok(());
    }
    bootstrap(node, config).await?;
    node.parts.context.write_record(BOOTSTRAPPED, &[1]).await?;
    node.checkpoint().await
}

/// Creates the missing groups of a cluster of one node.
///
/// # Errors
/// When the log or the state database fails.
pub async fn bootstrap<R: Runtime>(node: &Node<R>, config: &Bootstrap) -> Result<(), NodeError> {
    let me = node.identity();
    assert_eq!(me.node, NodeId(1), "the first node has ID 1");
    let runtime = node.runtime();
    let founder = BootstrapNode {
        store: me.store,
        boot: me.boot,
        process: config.process,
        address: node.address(),
        zone: config.zone.clone(),
        capacity: config.capacity,
    };
    let mut state = MasterState::found(me.cluster, founder, ROOT);
    state.level = node.links().gate().known().newest;
    let is_replicated = state.level >= Level::EARLY_REPLIES;
    let settings = VolumeSettings::default().with(Setting::ReplicatedMetadata, is_replicated);
    state.catalog.configure(VolumeId::DEFAULT, settings);
    let root = Root {
        ino: ROOT,
        salt: Salt(runtime.random()),
        mode: ROOT_MODE,
        uid: config.uid,
        gid: config.gid,
        volume: VolumeId(1),
        time: runtime.now().wall,
    };
    for (id, group) in &state.groups {
        let Some((space, places)) = group.region else {
            continue;
        };
        let descriptor = Descriptor {
            space,
            places,
            epoch: group.epoch,
        };
        create_group(node, &state, *id, |kv| {
            region::bootstrap(kv, &descriptor, Some(&root))
        })
        .await?;
    }
    create_group(node, &state, GroupId::MASTER, |kv| {
        machines::found_master(kv, &state)
    })
    .await
}

async fn create_group<R: Runtime>(
    node: &Node<R>,
    state: &MasterState,
    group: GroupId,
    fill: impl FnOnce(&mut dyn Kv) -> Result<(), KvError> + Send,
) -> Result<(), NodeError> {
    let (id, _) = state.groups[&group]
        .replicas
        .first_key_value()
        .expect("a group has a replica");
    let replica = match node.replica(group) {
        Some(replica) => replica,
        None => node.create_replica(group, *id, fill).await?,
    };
    if !replica.raft().is_initialized().await.unwrap_or(false) {
        let members = BTreeMap::from([(id.0, ())]);
        // A concurrent initialisation has the same result.
        if let Err(error) = replica.raft().initialize(members).await {
            tracing::info!(%group, %error, "group is already initialised");
        }
    }
    Ok(())
}
