//! Collects the measurements of nodes and mounts for Prometheus, the console and `polyfs top` (docs/guides/monitoring.md).
//!
//! Each mount reports to one node. A reader asks all nodes, so it needs no quorum.

pub(crate) mod deferral;
mod exposition;
pub(crate) mod live;
mod mount_health;
mod policies;
mod series;

use std::sync::Arc;
use std::time::{Duration, Instant};

use polyfs_access::metrics::HISTORY_STEPS;
use polyfs_access::status::ClusterView;
use polyfs_access::tolerance::Depth;
use polyfs_access::{mirrors, placement, volume};
use polyfs_connect::metrics::{clock, request};
use polyfs_daemon::handle::NodeHandle;
use polyfs_master::mirrors::{MirrorReply, MirrorRequest};
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::metrics::{Load, MountReport, MountReports};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::timeout;

use self::exposition::Exposition;
use crate::cluster::hosts::Hosts;
use crate::cluster::{ClusterAccess, tolerance};

/// The media type of [`Exporter::text`].
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Bounds the work that HTTP requests can cause.
const CACHE_TIME: Duration = Duration::from_secs(1);
const MASTER_TIMEOUT: Duration = Duration::from_secs(3);
/// Covers the probe of a broken link.
const TOLERANCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reports at all reachable nodes.
#[derive(Default)]
pub(crate) struct Collected {
    mounts: Vec<MountReport>,
    /// Newest first.
    history: Vec<Load>,
    pub(crate) responses: usize,
    /// Connected nodes that are too old or too slow. Unreachable ones are not listed: their mounts report elsewhere.
    pub(crate) missing: Vec<NodeId>,
}

impl Collected {
    /// `local` is the node that `access` belongs to.
    pub(crate) async fn fetch(access: &ClusterAccess, local: Option<&dyn NodeHandle>) -> Self {
        let (mut all, mut nodes) = (Self::default(), access.links().addresses());
        if let Some(node) = local {
            nodes.remove(&node.id());
            all.add(node.mount_reports());
        }
        let requests = nodes
            .keys()
            .map(|node| request(access.clone(), *node, Call::MountReports));
        let responses = futures::future::join_all(requests.collect::<Vec<_>>());
        for (response, node) in responses.await.into_iter().zip(nodes.into_keys()) {
            match response {
                Some(Reply::MountReports(reports)) => all.add(reports),
                _ if access.links().reaches(node) => all.missing.push(node),
                _ => {}
            }
        }
        all
    }

    fn add(&mut self, reports: MountReports) {
        self.responses += 1;
        self.history.resize(HISTORY_STEPS, Load::default());
        for (sum, load) in self.history.iter_mut().zip(&reports.history) {
            sum.add(load);
        }
        // A mount that has changed nodes has an old report at the previous one.
        self.mounts.extend(reports.mounts);
        self.mounts
            .sort_by(|a, b| (&a.labels, a.id, b.sequence).cmp(&(&b.labels, b.id, a.sequence)));
        self.mounts.dedup_by_key(|report| report.id);
    }
}

/// The metrics that a process serves over HTTP.
pub(crate) struct Exporter {
    nodes: Vec<Arc<dyn NodeHandle>>,
    access: ClusterAccess,
    waypoints: Vec<String>,
    /// With and without the cluster's series.
    texts: [Mutex<(Instant, String)>; 2],
    live: Mutex<(Instant, Value)>,
}

impl Exporter {
    /// `nodes` are those of this process, at least one.
    pub(crate) fn new(nodes: Vec<Arc<dyn NodeHandle>>, waypoints: &[String]) -> Self {
        for node in &nodes {
            node.measure_requests(clock);
        }
        let expired = Instant::now();
        Self {
            access: nodes[0].access(),
            waypoints: waypoints.into(),
            nodes,
            texts: [(); 2].map(|()| Mutex::new((expired, String::new()))),
            live: Mutex::new((expired, Value::Null)),
        }
    }

    /// The body of `/metrics`.
    pub(crate) async fn text(&self, node_only: bool) -> String {
        let mut cached = self.texts[usize::from(node_only)].lock().await;
        if Instant::now() >= cached.0 {
            let mut out = Exposition::default();
            let mut mounts = None;
            if !node_only {
                mounts = Some(
                    tokio::join!(self.collect(), self.ask_master(&mut out))
                        .0
                        .mounts,
                );
            }
            for node in &self.nodes {
                series::node(&mut out, &**node);
            }
            // Hundreds of mounts take too long for the thread that runs Raft.
            let text = polyfs_threads::unblock(move || {
                if let Some(mounts) = mounts {
                    series::mounts(&mut out, &mounts);
                }
                out.into_text()
            });
            let text = text.await.unwrap_or_default();
            *cached = (Instant::now() + CACHE_TIME, text);
        }
        cached.1.clone()
    }

    /// The current load and its history, for the console.
    pub(crate) async fn live(&self) -> Value {
        let mut cached = self.live.lock().await;
        if Instant::now() >= cached.0 {
            let json = json!(live::with_history(&self.collect().await));
            *cached = (Instant::now() + CACHE_TIME, json);
        }
        cached.1.clone()
    }

    async fn collect(&self) -> Collected {
        Collected::fetch(&self.access, self.nodes.first().map(Arc::as_ref)).await
    }

    /// Adds what the master returns in time.
    async fn ask_master(&self, out: &mut Exposition) {
        let (access, mut is_reachable, mut known) = (&self.access, false, None);
        let requests = async {
            let Some(MasterReply::Status(status)) = access.ask_master(MasterRequest::Status).await
            else {
                return;
            };
            is_reachable = true;
            series::cluster(out, &status);
            if let Some(health) = polyfs_access::mount_health::list(access).await {
                mount_health::series(out, &health);
            }
            if let Ok(blocks) = volume::erasure::status(access).await {
                series::sealed_blocks(out, &blocks.unwrap_or_default());
            }
            let mut space = None;
            if let Ok(found) = volume::space::status(access).await {
                series::space(out, space.insert(found));
            }
            if let Ok(volumes) = volume::list(access).await {
                let claims = volume::claims::list(access).await.unwrap_or_default();
                series::claims(out, &volumes, &claims);
                series::volumes(out, volumes, space.as_ref());
            }
            if let Some(MirrorReply::Mirrors(all)) =
                mirrors::request(access, MirrorRequest::List).await
            {
                series::mirrors(out, &all);
            }
            if let Ok(all) = volume::backups::list(access).await {
                series::backups(out, &all);
            }
            if let Some(placed) = placement::status(access).await
                && let Ok(all) = volume::policy::list(access).await
            {
                policies::series(out, &placed, &all);
            }
            if let Some(nodes) = placement::copy_only_nodes(access).await {
                policies::copy_only_series(out, &status.nodes, &nodes);
            }
            known = Some(ClusterView::Cluster(status));
        };
        let _ = timeout(MASTER_TIMEOUT, requests).await;
        if let Some(known) = known {
            let assess = async {
                let hosts = Hosts::fetch(access, &known).await;
                tolerance::assess(access, (&known, &hosts), &self.waypoints, Depth::Quick).await
            };
            if let Ok(assessment) = timeout(TOLERANCE_TIMEOUT, assess).await {
                series::tolerance(out, &assessment.tolerance);
            }
        }
        out.with(&[]).flag(
            "cluster_master_reachable",
            "Whether the master responded to this scrape.",
            is_reachable,
        );
    }
}
