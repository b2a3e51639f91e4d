//! The task on each node that posts problems: on the master, or without a quorum on the first node that responds.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use polyfs_access::tolerance::Depth;
use polyfs_access::webhook::request;
use polyfs_daemon::node::RunningNode;
use polyfs_schema::ids::NodeId;
use polyfs_schema::webhook::{Notice, PostResult, Webhook, WebhookChange, WebhookRequest};

use super::post::{self, Message};
use super::tracker::{Batch, Entry, Tracker};
use crate::cluster::{Background, ClusterAccess};
use crate::problems::code::{Check, Code};
use crate::problems::{self, Problem, Severity};
use crate::status::facts::Facts;

const PAUSE: Duration = Duration::from_secs(5);
/// The facts of a large cluster cost more, so they are gathered less often.
const PAUSE_PER_NODE_OR_VOLUME: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The most results that wait for a quorum.
const UNSTORED_MAX: usize = 64;

pub(crate) fn start(node: &dyn RunningNode, waypoints: &[String]) -> Background {
    let mut notifier = Notifier {
        id: node.handle().id(),
        access: node.handle().access(),
        waypoints: waypoints.into(),
        record: Webhook::default(),
        unstored: VecDeque::new(),
        tracker: Tracker::default(),
        pause: PAUSE,
    };
    Background::spawn(async move {
        loop {
            tokio::time::sleep(std::mem::replace(&mut notifier.pause, PAUSE)).await;
            notifier.round().await;
        }
    })
}

struct Notifier {
    id: NodeId,
    access: ClusterAccess,
    waypoints: Vec<String>,
    /// The latest known record, with `unstored` applied.
    record: Webhook,
    /// This node's results that the master has not stored yet.
    unstored: VecDeque<WebhookChange>,
    tracker: Tracker,
    pause: Duration,
}

impl Notifier {
    async fn round(&mut self) {
        let generation = self.record.generation;
        let master = self.synchronise().await;
        if self.record.generation != generation {
            self.tracker = Tracker::default();
        }
        let Some(url) = self.record.url.clone() else {
            return;
        };
        let is_master = master == Some(self.id);
        match is_master || master.is_none() && self.is_first().await {
            true => self.observe().await,
            false => self.tracker.suspend(),
        }
        // A node that no longer observes still delivers what it saw, such as an outage in which the webhook was unreachable.
        let (now, record) = (Instant::now(), &self.record);
        let is_test = is_master && record.test_requested > record.test_attempted;
        let batch = self.tracker.due(now, &record.open);
        let is_needed = !batch.is_empty() || is_master && record.error.is_some();
        if !(is_test || is_needed && self.tracker.may_post(now)) {
            return;
        }
        let test = if is_test { record.test_requested } else { 0 };
        let message = Message::new(self.access.cluster(), &batch, is_test);
        let error = post::send(url, message).await.err();
        self.tracker
            .attempted(Instant::now(), &batch, error.is_none());
        if let Some(error) = &error {
            tracing::warn!(%error, "cannot post to the webhook; retrying");
        }
        if error.is_none() || is_test || is_master && error != self.record.error {
            self.store(batch, test, error).await;
        }
    }

    /// Updates the record, and returns the master. Without a URL, a member of the master group asks only itself.
    async fn synchronise(&mut self) -> Option<NodeId> {
        if self.record.url.is_none() {
            self.peek().await;
            self.record.url.as_ref()?;
        }
        self.flush().await;
        let Some((master, record)) = request(&self.access, WebhookRequest::Read).await else {
            self.peek().await;
            return None;
        };
        self.record = record;
        (self.unstored.iter()).for_each(|it| self.record.apply(it.clone()));
        Some(master)
    }

    /// A replica may be behind, so only a newer URL is taken from it.
    async fn peek(&mut self) {
        if let Some((_, record)) = request(&self.access, WebhookRequest::Peek).await
            && record.generation > self.record.generation
        {
            self.record = record;
        }
    }

    /// Whether no node with a lower ID responds.
    async fn is_first(&self) -> bool {
        for node in self.access.links().addresses().into_keys() {
            if node < self.id && self.access.members_of(node).await.is_some() {
                return false;
            }
        }
        true
    }

    async fn observe(&mut self) {
        let facts = Facts::gather(&self.access, &self.waypoints, Depth::Normal).await;
        if facts.master().is_some_and(|it| it.master != self.id) {
            return self.tracker.suspend();
        }
        let size = facts.nodes.len() + facts.volumes.as_ref().map_or(0, |it| it.volumes.len());
        let extra = PAUSE_PER_NODE_OR_VOLUME.saturating_mul(size.try_into().unwrap_or(u32::MAX));
        self.pause = PAUSE_MAX.min(PAUSE + extra);
        let problems = problems::list(&facts).into_iter();
        let problems = problems.filter(|it| !it.is_past && it.code != Code::WebhookFailing.name());
        let is_decided = |it: &Notice| facts.is_complete() && facts.has_reports_of(&it.witnesses);
        let current = problems.map(|it| entry(it, &facts)).collect();
        self.tracker
            .observe(Instant::now(), current, &self.record.open, is_decided);
    }

    async fn store(&mut self, batch: Batch, test: u64, error: Option<String>) {
        let delivered = if error.is_none() {
            batch
        } else {
            Batch::default()
        };
        let change = WebhookChange::Posted(PostResult {
            generation: self.record.generation,
            test,
            began: delivered.began.into_iter().map(|it| it.notice).collect(),
            ended: delivered.ended,
            error,
        });
        self.record.apply(change.clone());
        if self.unstored.len() == UNSTORED_MAX {
            self.unstored.pop_front();
        }
        self.unstored.push_back(change);
        self.flush().await;
    }

    async fn flush(&mut self) {
        while let Some(change) = self.unstored.front().cloned()
            && request(&self.access, WebhookRequest::Change(change))
                .await
                .is_some()
        {
            self.unstored.pop_front();
        }
    }
}

fn entry(problem: Problem, facts: &Facts) -> Entry {
    let is_silence = [
        Code::NodeUnreachable,
        Code::NodeNotDialable,
        Code::WaypointUnreachable,
    ];
    let witnesses = match problem.check {
        _ if is_silence.map(Code::name).contains(&problem.code) => Vec::new(),
        Check::Zones
        | Check::Versions
        | Check::Plaintext
        | Check::Reachability
        | Check::RoundTrip => {
            let running = facts.nodes.iter().filter(|it| it.response.is_some());
            running.map(|it| it.id).collect()
        }
        _ => Vec::from_iter(problem.subject.node),
    };
    Entry {
        notice: Notice {
            code: problem.code.into(),
            subject: post::clip(&problem.subject.to_string()),
            is_error: problem.severity == Severity::Error,
            message: post::clip(&problem.message),
            witnesses,
        },
        fix: problem.fix,
        command: problem.command,
    }
}
