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
use polyfs_connect::metrics::{clock, request};
use polyfs_daemon::handle::NodeHandle;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::admin::Request;
use polyfs_schema::ids::NodeId;
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::metrics::{Load, MountLabels, MountReport, MountReports};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::timeout;

use self::exposition::Exposition;
use crate::cluster::ClusterAccess;
use crate::status::facts::Facts;
use crate::status::observer::Observer;

/// The media type of [`Exporter::text`].
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Bounds the work that HTTP requests can cause.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// After this time, a scrape gets the previous observation.
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(3);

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

    pub(crate) fn labels(&self) -> impl Iterator<Item = &MountLabels> {
        self.mounts.iter().map(|it| &it.labels)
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
    pub(crate) observer: Observer,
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
            observer: Observer::start(nodes[0].access(), waypoints.into()),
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
                    tokio::join!(self.collect(), self.observe(&mut out))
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

    /// Adds the series of the cluster.
    async fn observe(&self, out: &mut Exposition) {
        // The facts take longer without a quorum, so a small request shows its loss at once.
        let probe = self
            .access
            .ask_master(MasterRequest::Operator(Request::Settings));
        let (fresh, probe) = tokio::join!(
            timeout(OBSERVER_TIMEOUT, self.observer.next()),
            timeout(OBSERVER_TIMEOUT, probe)
        );
        let is_reachable = match fresh {
            Ok(Some(observed)) => observed.0.master().is_some(),
            _ => matches!(probe, Ok(Some(_))),
        };
        out.with(&[]).flag(
            "cluster_master_reachable",
            "Whether the master responded to this scrape.",
            is_reachable,
        );
        if let Some((facts, document)) = self.observer.latest().as_deref() {
            series::problems(out, &document.status.problems);
            if is_reachable {
                cluster_series(out, facts);
            }
        }
    }
}

fn cluster_series(out: &mut Exposition, facts: &Facts) {
    let Some(status) = facts.master() else {
        return;
    };
    series::cluster(out, status);
    series::tolerance(out, &facts.tolerance);
    if facts.blocks.0.is_some() || facts.is_complete() {
        series::sealed_blocks(out, &facts.blocks.0.clone().unwrap_or_default());
    }
    series::mirrors(out, facts.mirrors.0.as_deref().unwrap_or_default());
    series::backups(out, facts.backups.0.as_deref().unwrap_or_default());
    if let Some(health) = &facts.mounts.0 {
        mount_health::series(out, health);
    }
    if let Some(nodes) = &facts.placement.1 {
        policies::copy_only_series(out, &status.nodes, nodes);
    }
    if let Some(listing) = &facts.volumes {
        let space = listing.settings.space.as_ref();
        space.inspect(|it| series::space(out, it));
        series::claims(out, &listing.volumes, &listing.settings.claims);
        series::volumes(out, listing.volumes.clone(), space);
        if let Some(placed) = &facts.placement.0 {
            policies::series(out, placed, &listing.settings.policies);
        }
    }
}
