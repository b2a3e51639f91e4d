//! The console's data: the status, with what may fail now, problems and their fixes, and events.

use polyfs_access::status::Known;
use polyfs_master::events::Event;
use polyfs_master::operator::{Answer, Request};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use serde_json::{Value, json};

use crate::cluster::ClusterAccess;
use crate::doctor::facts::Facts;
use crate::doctor::finding::Severity;
use crate::doctor::tolerance::Tolerance;
use crate::doctor::{health, setup};
use crate::operator::event_json;

/// Pings grow with the square of the nodes, so larger clusters leave them to `polyfs doctor`.
const PROBED_NODES_MAX: usize = 9;

/// Remembers what only the master knows, for the time without one.
#[derive(Default)]
pub(crate) struct Overview {
    nodes: Vec<Value>,
    events: Vec<Event>,
}

impl Overview {
    /// Commits one entry in the master group. Without a quorum it takes several seconds.
    pub(crate) async fn refresh(&mut self, access: &ClusterAccess) -> Value {
        let facts = Facts::gather(access, PROBED_NODES_MAX).await;
        if matches!(facts.known, Known::Cluster(_))
            && let Some(MasterReply::Operator(Answer::Events(events))) = access
                .ask_master(MasterRequest::Operator(Request::Events))
                .await
        {
            self.events = events;
        }
        self.present(&facts)
    }

    pub(crate) fn present(&mut self, facts: &Facts) -> Value {
        let (mut json, tolerance) = (facts.status.clone(), Tolerance::of(facts));
        let is_stale = matches!(facts.known, Known::Headless(_));
        match json["nodes"].as_array_mut() {
            Some(nodes) if is_stale => nodes.iter_mut().for_each(|node| self.complete(node)),
            nodes => self.nodes = nodes.cloned().unwrap_or_default(),
        }
        let mut problems = health::check(facts);
        problems.extend(setup::check(facts, &tolerance));
        problems.retain(|it| it.severity >= Severity::Warning);
        problems.sort_by_key(|it| std::cmp::Reverse(it.severity));
        let event = |event: &Event| {
            let mut json = event_json(event);
            json["what"] = json!(event.action().to_string());
            json["why"] = json!(event.cause().to_string());
            json
        };
        json["headline"] = json!(health::headline(facts));
        json["stale"] = json!(is_stale);
        json["tolerance"] = tolerance.to_json();
        json["problems"] = problems
            .iter()
            .map(|it| it.to_json(&facts.hosts.advisor))
            .collect();
        json["events"] = self.events.iter().rev().map(event).collect();
        json
    }

    fn complete(&self, node: &mut Value) {
        if let Some(last) = self.nodes.iter().find(|last| last["id"] == node["id"]) {
            for key in [
                "zone",
                "version",
                "used_bytes",
                "capacity_bytes",
                "replicas",
            ] {
                node[key] = last[key].clone();
            }
            if node["host"].is_null() {
                node["host"] = last["host"].clone();
            }
        }
    }
}
