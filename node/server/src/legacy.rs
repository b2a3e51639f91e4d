//! Brings a cluster from before feature level 10 into service, and reads the probes of nodes at that level.
//!
//! Its nodes only elect and replay their logs, until the master has raised the level. That is safe only if no node of the
//! old cluster still runs, because its mounts may have unsaved writes. So a node checks its peers before it changes its
//! store, and the [gate](polyfs_net::links::Gate) stops it if it meets such a node later.

use std::sync::Arc;

use futures::future::join_all;
use polyfs_net::links::{Links, cluster_at};
use polyfs_net::runtime::Runtime;
use polyfs_raft::identity;
use polyfs_raft::node_records::LEVEL_RECORD;
use polyfs_replication::detector;
use polyfs_schema::condition::PeerReport;
use polyfs_schema::ids::ClusterId;
use polyfs_schema::level::{Level, Levels, UnknownLevel};
use polyfs_schema::node::Peers;
use polyfs_schema::stored::Stored as _;
use polyfs_store::disk::Dir;
use polyfs_store::overlay::OverlayDir;
use polyfs_store::state::{StateConfig, StateDb, check_header};

use crate::master::leader::MasterLeader;
use crate::peers::PEERS;

/// A peer's report for the failure detector. At level 10, the peer may run release 0.4.0.
pub(crate) fn peer_report<R: Runtime>(links: &Links<R>, report: PeerReport) -> PeerReport {
    match links.gate().level() > Some(Level::BASE) {
        true => report,
        false => detector::legacy_report(report),
    }
}

/// The cluster of a stopped node whose store is below level 10.
pub struct OldCluster {
    id: ClusterId,
    addresses: Vec<String>,
}

impl OldCluster {
    /// Reads a data directory without changing it. `None` if it needs no migration, or is unreadable, which opening the
    /// store then reports.
    pub fn of(dir: &impl Dir) -> Option<Self> {
        let (id, node) = identity::read(dir).ok()??.member?;
        let (dir, config) = (Arc::new(OverlayDir::new(dir).ok()?), StateConfig::default());
        let sums = check_header(&*dir, config.cache_bytes).ok()?;
        let opened = StateDb::open_checked(dir, config, &[], sums).ok()?;
        let view = opened.db.view().ok()?;
        // The first release kept no such record.
        let level = view.get_node(LEVEL_RECORD).ok()?;
        if level
            .map_or(Ok(Level::FIRST), |it| Level::from_stored(&it))
            .ok()?
            >= Level::BASE
        {
            return None;
        }
        let mut peers = Peers::from_stored(&view.get_node(PEERS).ok()??).ok()?;
        peers.addresses.remove(&node);
        let addresses = peers.addresses.into_values().collect();
        Some(Self { id, addresses })
    }

    /// Dials the other nodes.
    ///
    /// # Errors
    /// If one of them is running below level 10.
    pub async fn check_stopped<R: Runtime>(&self, runtime: &R) -> Result<(), UnknownLevel> {
        let links = &Links::outside(runtime.clone(), self.id, Levels::BUILD);
        join_all(self.addresses.iter().map(|address| async move {
            // An old node refuses the levels before it compares the cluster IDs.
            if cluster_at(runtime, address).await == Ok(self.id) {
                drop(links.introduce(address).await);
            }
        }))
        .await;
        links.gate().old_node().map_or(Ok(()), Err)
    }
}

/// Whether the report of a recovery's survivor at `level` lists its shards, even if it has none.
#[must_use]
pub fn reports_shards(level: Level) -> bool {
    polyfs_region::legacy::Rule::Erasure.holds_at(level)
}

/// Proposes the raise to level 10, if this node leads a master group that is below it. The caller repeats it.
pub(crate) async fn migrate<R: Runtime>(master: &MasterLeader<R>) -> Option<()> {
    master.replica().filter(|it| it.is_leader())?;
    // The raise cannot be undone, and this node is about to exit.
    if master.context().links().gate().left_out().is_some() {
        return None;
    }
    let raise = polyfs_master::legacy::migration(&*master.state_at_any_level()?)?;
    tracing::info!("migrating the cluster to feature level {}", Level::BASE);
    master.propose_dated(&[raise]).await.map(drop)
}
