//! Gathers the facts for a node's console and metrics, and remembers what only the master knows for the time without one.

use std::sync::Arc;
use std::time::Duration;

use polyfs_access::tolerance::Depth;
use polyfs_master::operator::{Answer, Request};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use serde::Serialize;
use tokio::sync::{Notify, watch};

use super::facts::Facts;
use super::report::StatusReport;
use crate::cluster::{Background, ClusterAccess};
use crate::events::EventRow;
use crate::problems::health::headline;

/// Without requests, the facts are gathered this often, so that a console that is opened in an outage has them.
const IDLE_PAUSE: Duration = Duration::from_secs(60);
/// A larger cluster pauses for longer, since each of its nodes may have a console.
const IDLE_PAUSE_PER_NODE: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_secs(10);

/// The console's status resource.
#[derive(Clone, Serialize)]
pub(crate) struct Document {
    #[serde(flatten)]
    pub(crate) status: StatusReport,
    headline: &'static str,
    /// Whether no master responds, so that the nodes' details, the volumes and the events are the last known.
    stale: bool,
    /// When the master last listed the volumes.
    known_at: Option<String>,
    events: Vec<EventRow>,
}

impl Document {
    pub(crate) fn new(facts: &Facts, earlier: Option<&Self>) -> Self {
        let mut status = StatusReport::new(facts);
        let now = (facts.volumes.is_some()).then(|| format!("{:.0}", jiff::Timestamp::now()));
        if let Some(earlier) = earlier {
            status.fill_from(&earlier.status);
        }
        Self {
            status,
            headline: headline(facts),
            stale: facts.master().is_none(),
            known_at: now.or_else(|| earlier?.known_at.clone()),
            events: earlier.map(|it| it.events.clone()).unwrap_or_default(),
        }
    }
}

pub(crate) type Observation = Arc<(Facts, Document)>;

/// All readers share one gathering, which commits an entry in the master group. Without a quorum it takes several seconds.
pub(crate) struct Observer {
    latest: watch::Receiver<Option<Observation>>,
    wanted: Arc<Notify>,
    _task: Background,
}

impl Observer {
    pub(crate) fn start(access: ClusterAccess, waypoints: Vec<String>) -> Self {
        let (sender, latest) = watch::channel(None::<Observation>);
        let wanted = Arc::new(Notify::new());
        let requests = Arc::clone(&wanted);
        let _task = Background::spawn(async move {
            let mut pause = FIRST_PAUSE;
            loop {
                let _ = tokio::time::timeout(pause, requests.notified()).await;
                let facts = Facts::gather(&access, &waypoints, Depth::Normal).await;
                let mut document = Document::new(&facts, sender.borrow().as_ref().map(|it| &it.1));
                let request = MasterRequest::Operator(Request::Events);
                if !document.stale
                    && let Some(MasterReply::Operator(Answer::Events(events))) =
                        access.ask_master(request).await
                {
                    document.events = events.iter().rev().map(EventRow::reworded).collect();
                }
                let nodes = u32::try_from(facts.nodes.len()).unwrap_or(u32::MAX);
                pause = IDLE_PAUSE.max(IDLE_PAUSE_PER_NODE * nodes);
                sender.send_replace(Some(Arc::new((facts, document))));
            }
        });
        Self {
            latest,
            wanted,
            _task,
        }
    }

    /// The next observation.
    pub(crate) async fn next(&self) -> Option<Observation> {
        let mut latest = self.latest.clone();
        latest.mark_unchanged();
        self.wanted.notify_one();
        latest.changed().await.ok()?;
        self.latest()
    }

    pub(crate) fn latest(&self) -> Option<Observation> {
        self.latest.borrow().clone()
    }
}
