//! The console's data: the status, with what may fail now, problems and their fixes, and events.

use polyfs_access::status::ClusterView;
use polyfs_access::tolerance::Depth;
use polyfs_master::events::Event;
use polyfs_master::operator::{Answer, Request};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::ClusterAccess;
use crate::doctor::facts::Facts;
use crate::doctor::finding::Severity;
use crate::doctor::{health, setup};
use crate::events::EventRow;
use crate::status::report::{NodeRow, StatusReport};

/// The console's status resource.
#[derive(Serialize)]
struct Document {
    #[serde(flatten)]
    status: StatusReport,
    headline: &'static str,
    /// Whether the nodes' details and the events are from before the master became unreachable.
    stale: bool,
    problems: Vec<Value>,
    events: Vec<EventRow>,
}

/// Remembers what only the master knows, for the time without one.
#[derive(Default)]
pub(crate) struct Overview {
    nodes: Vec<NodeRow>,
    events: Vec<Event>,
}

impl Overview {
    /// Commits one entry in the master group. Without a quorum it takes several seconds.
    pub(crate) async fn refresh(&mut self, access: &ClusterAccess, waypoints: &[String]) -> Value {
        let facts = Facts::gather(access, waypoints, Depth::Normal).await;
        if matches!(facts.known, ClusterView::Cluster(_))
            && let Some(MasterReply::Operator(Answer::Events(events))) = access
                .ask_master(MasterRequest::Operator(Request::Events))
                .await
        {
            self.events = events;
        }
        self.present(&facts)
    }

    pub(crate) fn present(&mut self, facts: &Facts) -> Value {
        let mut status = facts.status.clone();
        let is_stale = matches!(facts.known, ClusterView::Headless(_));
        if is_stale {
            for node in &mut status.nodes {
                if let Some(earlier) = self.nodes.iter().find(|it| it.id == node.id) {
                    node.fill_from(earlier);
                }
            }
        } else {
            self.nodes.clone_from(&status.nodes);
        }
        let mut problems = health::check(facts);
        problems.extend(setup::check(facts));
        problems.retain(|it| it.severity >= Severity::Warning);
        problems.sort_by_key(|it| std::cmp::Reverse(it.severity));
        let advisor = &facts.hosts.advisor;
        let document = Document {
            status,
            headline: health::headline(facts),
            stale: is_stale,
            problems: problems.iter().map(|it| it.to_json(advisor)).collect(),
            events: self.events.iter().rev().map(EventRow::reworded).collect(),
        };
        json!(document)
    }
}
