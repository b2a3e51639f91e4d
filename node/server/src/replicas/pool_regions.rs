//! A node's part in the life of pools: it creates their first regions, and destroys the dropped ones.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::state::first_voter;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{BootNumber, Epoch, GroupId, ReplicaId, VolumeId};
use polyfs_schema::node::Peers;
use polyfs_schema::place::Places;
use polyfs_schema::planted;
use polyfs_schema::pool::FirstRegion;
use polyfs_schema::request::Space;

use crate::context::Context;
use crate::error::NodeError;
use crate::master_client::MasterClient;
use crate::peers::PeerStore;
use crate::replicas::lifecycle::Lifecycle;

/// The dropped groups that keep their tombstones. If a late directive recreates an older one, it is destroyed again.
const TOMBSTONES_MAX: usize = 32;

/// Creates and destroys the replicas of pools.
pub(super) struct PoolRegions<R: Runtime> {
    context: Arc<Context<R>>,
    peers: Arc<PeerStore<R>>,
    master_client: Arc<MasterClient<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    /// Oldest first.
    dropped: Mutex<VecDeque<GroupId>>,
}

impl<R: Runtime> PoolRegions<R> {
    pub(super) fn new(
        context: &Arc<Context<R>>,
        peers: &Arc<PeerStore<R>>,
        master_client: &Arc<MasterClient<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            peers: Arc::clone(peers),
            master_client: Arc::clone(master_client),
            lifecycle: Arc::clone(lifecycle),
            dropped: Mutex::default(),
        }
    }

    /// Creates this node's voter of a first region, at most once. Returns it if it is new and should campaign.
    pub(super) async fn create(
        &self,
        region: &FirstRegion,
        places: Places,
        boot: BootNumber,
    ) -> Result<Option<Replica<R>>, NodeError> {
        let (group, me) = (region.group, self.context.identity());
        let own = region.voters.iter().find(|(_, node)| **node == me.node);
        let is_current = boot == me.boot;
        let Some((&id, _)) = own.filter(|_| is_current) else {
            return Ok(None);
        };
        let replicas = region
            .voters
            .iter()
            .map(|(id, node)| ((group, *id), *node))
            .compact_collect::<BTreeMap<_, _>>();
        let addresses = BTreeMap::new();
        self.peers
            .learn(&Peers {
                addresses,
                replicas,
            })
            .await?;
        if self.has_existed(group, id)? && !planted!("pool_region_created_twice") {
            return Ok(None);
        }
        let (space, epoch) = (Space::Data, Epoch(1));
        let descriptor = Descriptor {
            space,
            places,
            epoch,
        };
        let record = |lineage| first_voter(region, id, lineage);
        let created = self
            .lifecycle
            .create_from(group, id, record, |kv| match id.is_witness() {
                true => Ok(()),
                false => polyfs_region::bootstrap(kv, &descriptor, None),
            });
        let replica = created.await?;
        let first = region.voters.keys().find(|it| !it.is_witness());
        Ok((first == Some(&id)).then_some(replica))
    }

    fn has_existed(&self, group: GroupId, id: ReplicaId) -> Result<bool, NodeError> {
        Ok(self.context.state().record(group)?.is_some()
            || self.lifecycle.was_destroyed(group, id)?)
    }

    /// Destroys a replica whose group the master's map lacks, if the group is gone for good.
    pub(super) async fn destroy_unmapped(&self, replica: &Replica<R>) -> Result<(), NodeError> {
        if !self.is_obsolete(replica).await {
            return Ok(());
        }
        self.lifecycle
            .destroy_replica(replica.group(), replica.id())
            .await?;
        let oldest = {
            let mut dropped = self.dropped.lock();
            dropped.push_back(replica.group());
            match dropped.len() > TOMBSTONES_MAX {
                true => dropped.pop_front(),
                false => None,
            }
        };
        match oldest {
            Some(group) => self.lifecycle.forget_tombstone(group).await,
            None => Ok(()),
        }
    }

    /// Only a split creates a group that the master does not know yet. Its replicas have state, and a later epoch.
    async fn is_obsolete(&self, replica: &Replica<R>) -> bool {
        let Some(region) = replica.state().descriptor() else {
            // No split creates a witness replica.
            return replica.state().record().applied.is_none() || replica.id().is_witness();
        };
        let Some(volume) = region.places.pool() else {
            return false;
        };
        region.epoch == Epoch(1) || is_dropped(&self.master_client, volume).await
    }
}

/// Whether the master confirms that a volume's pool is gone for good.
pub(super) async fn is_dropped<R: Runtime>(
    master_client: &Arc<MasterClient<R>>,
    volume: VolumeId,
) -> bool {
    master_client
        .pool_list()
        .await
        .is_some_and(|list| list.is_dropped(volume))
}
