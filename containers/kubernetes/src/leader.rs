//! Runs the cluster-wide tasks while this agent holds the Lease.

use std::time::Duration;

use polyfs_csi::Controller;
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::volumes;
use tokio::time::sleep;

use crate::agent::Config;
use crate::api::{Api, Kind};
use crate::cache::{Cache, Caches};
use crate::failover::Failover;
use crate::lease::Election;
use crate::{
    budget, claim_records, defaults, deleted_nodes, discovery, guard_scheduler, provisioner,
    snapshot_dirs,
};

/// How often the leader checks that it can reach the storage cluster. It resigns for as long if it cannot.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Never returns.
pub(crate) async fn run(api: &Api, dir: &HostDir, config: &Config, controller: &Controller) {
    let mut election = Election::new(api, &config.node_name);
    loop {
        let end = election.acquire().await;
        tracing::info!("elected leader");
        let caches = Caches {
            claims: Cache::new(Kind::CLAIM),
            volumes: Cache::new(Kind::VOLUME),
            nodes: Cache::new(Kind::NODE),
        };
        let failover = Failover::new(api, dir, &caches, config.fails_over);
        let provision = async {
            // The settings of an existing cluster are not the agents' to change.
            if config.waypoints.is_empty() {
                defaults::reset_cluster(api, dir).await;
            }
            provisioner::run(api, dir, &caches, controller).await;
        };
        // Leaving this drops all work in progress, and kills its commands.
        tokio::select! {
            biased;
            () = election.hold(end) => {
                tracing::warn!("lost the Lease");
                continue;
            }
            () = until_disconnected(dir) => tracing::warn!("cannot reach the storage cluster; resigning"),
            () = caches.claims.run(api) => {}
            () = caches.volumes.run(api) => {}
            () = caches.nodes.run(api) => {}
            () = provision => {}
            () = defaults::convert_claims(api, dir, &caches.volumes) => {}
            () = provisioner::sources::protect(api, &caches.claims, &caches.volumes) => {}
            () = claim_records::run(dir, &caches.claims, &caches.volumes) => {}
            () = snapshot_dirs::run(api, dir, &caches.volumes) => {}
            () = budget::run(api, dir, &caches.nodes) => {}
            () = guard_scheduler::run(api, config.waypoints.is_empty()) => {}
            () = deleted_nodes::run(api, dir, &caches.nodes), if config.waypoints.is_empty() => {}
            () = failover.run() => {}
            () = discovery::prune_waypoints(api) => {}
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Another node may still reach the cluster.
async fn until_disconnected(dir: &HostDir) {
    let mut failures = 0;
    while failures < 2 {
        sleep(CHECK_INTERVAL).await;
        failures = volumes::list(dir).await.map_or(failures + 1, |_| 0);
    }
}
