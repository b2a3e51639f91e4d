//! `--http`: connects the HTTP server to the nodes of this process.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use parking_lot::Mutex;
use polyfs_access::volume::{self, history};
use polyfs_cli_support::format::utc;
use polyfs_cli_support::output;
use polyfs_console::{Fetch, Resource, Source};
use polyfs_daemon::handle::NodeHandle;
use polyfs_daemon::node::RunningNode;
use polyfs_runtime_tokio::Credentials;
use polyfs_schema::volume::Phase;
use serde_json::{Map, Value, json};
use tokio::runtime::Handle;

use crate::cluster::ClusterAccess;
use crate::console;
use crate::metrics::{self, Exporter};

const STARTING: &str = "the node is starting, or waiting to join its cluster";
const STOPPING: &str = "the node is stopping";
/// Of each volume, the console lists only the newest snapshots.
const SNAPSHOTS_LISTED_MAX: usize = 50;
const SNAPSHOTS_TIMEOUT: Duration = Duration::from_secs(15);
/// The labels whose values need a login.
const PRIVATE_LABELS: [&str; 8] = [
    "subject=",
    "volume=",
    "host=",
    "mountpoint=",
    "mount=",
    "target=",
    "path=",
    "snapshot=",
];

/// The HTTP server, if there is one. Dropping it releases the nodes.
pub(crate) struct Http(Option<Arc<Bridge>>);

impl Http {
    /// Listens before the node joins, so that a wrong address changes nothing in the cluster.
    pub(crate) async fn listen(address: Option<&str>) -> anyhow::Result<Self> {
        Self::start(address, false).await
    }

    /// Also prints a link that logs in.
    pub(crate) async fn listen_with_link(address: Option<&str>) -> anyhow::Result<Self> {
        Self::start(address, true).await
    }

    async fn start(address: Option<&str>, prints_link: bool) -> anyhow::Result<Self> {
        let Some(address) = address else {
            return Ok(Self(None));
        };
        let bridge = Arc::new(Bridge {
            executor: Handle::current(),
            documents: Mutex::new(Err(STARTING)),
        });
        let bound = polyfs_console::serve(address, bridge.clone()).await.map_err(|error| {
            anyhow!("cannot listen at --http {address}: {error}; check that the address belongs to this machine and the port is free")
        })?;
        if !bound.ip().is_loopback() && Credentials::installed().is_none() {
            tracing::warn!(%bound, "the web console needs no login, because this node has no secret");
        }
        let address = match address.ends_with(":0") {
            true => bound.to_string(),
            false => address.to_owned(),
        };
        output::notice(&format!("console at {}", console::url(&address)));
        if prints_link && let Err(error) = console::print_link(&address) {
            tracing::warn!(%error, "cannot print a login link privately; run `polyfs console`");
        }
        Ok(Self(Some(bridge)))
    }

    /// Starts to report on `nodes`.
    pub(crate) fn attach(&self, nodes: &[Box<dyn RunningNode>], waypoints: &[String]) {
        if let (Some(bridge), Some(first)) = (&self.0, nodes.first()) {
            *bridge.documents.lock() = Ok(Arc::new(Documents {
                node: first.handle(),
                access: first.handle().access(),
                exporter: Exporter::new(nodes.iter().map(|it| it.handle()).collect(), waypoints),
            }));
        }
    }
}

impl Drop for Http {
    fn drop(&mut self) {
        if let Some(bridge) = &self.0 {
            *bridge.documents.lock() = Err(STOPPING);
        }
    }
}

/// Passes requests from the server's thread to the node's.
struct Bridge {
    executor: Handle,
    documents: Mutex<Result<Arc<Documents>, &'static str>>,
}

impl Source for Bridge {
    fn fetch(&self, resource: Resource) -> Fetch {
        let documents = self.documents.lock().clone();
        let task = self
            .executor
            .spawn(async move { documents?.render(resource).await });
        Box::pin(async { task.await.unwrap_or(Err(STOPPING)) })
    }

    fn admits(&self, token: Option<&str>) -> bool {
        Credentials::installed().is_none_or(|secret| {
            token.is_some_and(|token| console::is_valid(&secret, token, jiff::Timestamp::now()))
        })
    }

    fn metrics_type(&self) -> &'static str {
        metrics::CONTENT_TYPE
    }
}

/// Produces each [`Resource`]. `console/assets/api.ts` describes the JSON.
struct Documents {
    node: Arc<dyn NodeHandle>,
    access: ClusterAccess,
    exporter: Exporter,
}

impl Documents {
    async fn render(&self, resource: Resource) -> Result<String, &'static str> {
        if self.node.has_ended() {
            return Err(STOPPING);
        }
        Ok(match resource {
            Resource::Health if self.node.is_log_stalled() => {
                return Err(match self.node.sample().is_log_stalled {
                    true => "the node's disk is stalled",
                    false => "the node's disk is too full for its log",
                });
            }
            Resource::Health => "ok\n".into(),
            Resource::Metrics {
                node_only,
                with_names,
            } => {
                let text = self.exporter.text(node_only).await;
                if with_names {
                    text
                } else {
                    without_names(&text)
                }
            }
            Resource::Status => {
                let observed = self.exporter.observer.next().await.ok_or(STOPPING)?;
                json!(observed.1).to_string()
            }
            Resource::Load => self.exporter.live().await.to_string(),
            Resource::Snapshots => {
                let mut listed = Map::new();
                // The page shows the snapshots of the remaining volumes as unknown.
                let _ =
                    tokio::time::timeout(SNAPSHOTS_TIMEOUT, self.list_snapshots(&mut listed)).await;
                Value::Object(listed).to_string()
            }
        })
    }

    async fn list_snapshots(&self, listed: &mut Map<String, Value>) -> Option<()> {
        for volume in volume::list(&self.access).await.ok()? {
            if volume.record.phase == Phase::Ready {
                let all = history::own(&self.access, &volume).await.ok()?;
                let newest: Value = all.iter().rev().take(SNAPSHOTS_LISTED_MAX)
                    .map(|it| json!({ "name": it.snapshot.name, "created": utc(it.snapshot.created) }))
                    .collect();
                listed.insert(
                    volume.id.0.to_string(),
                    json!({ "count": all.len(), "newest": newest }),
                );
            }
        }
        Some(())
    }
}

/// Removes the samples that have one of [`PRIVATE_LABELS`].
fn without_names(metrics: &str) -> String {
    let is_private = |label: &str| PRIVATE_LABELS.iter().any(|name| label.starts_with(name));
    metrics
        .split_inclusive('\n')
        .filter(|line| !line.split(['{', ',']).any(is_private))
        .collect()
}
