//! Saves where nodes and replicas are, and passes that to the links.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_raft::store::Store;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::node::Peers;
use polyfs_schema::stored::Stored;
use polyfs_store::state::StoreError;

use crate::context::Context;
use crate::error::NodeError;

/// The name of the node record that holds [`Peers`].
pub(crate) const PEERS: &str = "peers";

/// The addresses of the cluster's nodes, as `store` last saved them.
///
/// # Errors
/// When the state database fails.
pub fn saved_addresses<R: Runtime>(store: &Store<R>) -> Result<Vec<String>, StoreError> {
    let Some(bytes) = store.db.view()?.get_node(PEERS)? else {
        return Ok(Vec::new());
    };
    Ok(Peers::from_stored(&bytes)?
        .addresses
        .into_values()
        .collect())
}

/// The addresses of nodes and the locations of replicas, as last saved.
pub(crate) struct PeerStore<R: Runtime> {
    context: Arc<Context<R>>,
    known: Mutex<Peers>,
}

impl<R: Runtime> PeerStore<R> {
    pub(crate) fn new(context: &Arc<Context<R>>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            known: Mutex::default(),
        })
    }

    /// The known addresses of nodes and locations of replicas.
    pub(crate) fn get(&self) -> Peers {
        self.known.lock().clone()
    }

    /// Records addresses of nodes and locations of replicas. They are durable after the next checkpoint.
    pub(crate) async fn learn(&self, news: &Peers) -> Result<(), NodeError> {
        {
            let mut peers = self.known.lock();
            let before = peers.addresses.clone();
            peers.addresses.extend(news.addresses.clone());
            let mut changes = Peers {
                addresses: peers.addresses.clone(),
                ..Peers::default()
            };
            for (at, node) in &news.replicas {
                if peers.replicas.insert(*at, *node) != Some(*node) {
                    changes.replicas.insert(*at, *node);
                }
            }
            self.update_links(&changes);
            if changes.replicas.is_empty() && peers.addresses == before {
                return Ok(());
            }
        }
        // Encoded when the write runs, so that an older list cannot overwrite a newer one.
        let latest = |_| Ok(self.known.lock().to_stored());
        self.context.state().update_node(PEERS, latest).await?;
        Ok(())
    }

    /// Forgets the groups that are neither in the master's latest map nor on this node. The next change saves that.
    pub(crate) fn retain_listed(&self, listed: &Peers) {
        let is_listed = |group| {
            let mut later = listed.replicas.range((group, ReplicaId(0))..);
            later.next().is_some_and(|((of, _), _)| *of == group)
        };
        let unlisted = Vec::from_iter(
            self.known
                .lock()
                .replicas
                .keys()
                .copied()
                .filter(|(group, _)| !is_listed(*group)),
        );
        for (group, replica) in unlisted {
            if matches!(self.context.state().record(group), Ok(None)) {
                let mut known = self.known.lock();
                known.replicas.remove(&(group, replica));
                self.context.links().forget_replica(group, replica);
            }
        }
    }

    pub(crate) fn load(&self) -> Result<(), NodeError> {
        let Some(bytes) = self.context.state().get_node(PEERS)? else {
            return Ok(());
        };
        let peers = Stored::from_stored(&bytes).map_err(StoreError::from)?;
        self.update_links(&peers);
        *self.known.lock() = peers;
        Ok(())
    }

    fn update_links(&self, peers: &Peers) {
        for (node, address) in &peers.addresses {
            self.context.links().set_address(*node, address);
        }
        for ((group, replica), node) in &peers.replicas {
            self.context.links().set_replica(*group, *replica, *node);
        }
    }
}
