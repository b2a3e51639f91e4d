//! One region's scans and turns. A turn probes the holders that are due, scans, and runs the tasks that it found.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_region::erasure;
use polyfs_region::erasure::{Outcome, Pacer, Priority, Roster, Schedule, Surveyor, Task};
use polyfs_schema::time::{Instant, Now};

use super::leadership::Leadership;
use super::tasks;

/// Keeps a holder with a stalled disk from holding up repairs.
const PROBE_DEADLINE: Duration = Duration::from_secs(20);

/// A data region that this node leads.
pub(super) struct LedRegion<R: Runtime> {
    leader: Leadership<R>,
    schedule: Schedule,
    pacer: Arc<Mutex<Pacer>>,
    scrub_requests: u64,
}

impl<R: Runtime> LedRegion<R> {
    pub(super) fn new(leader: Leadership<R>, pacer: Arc<Mutex<Pacer>>) -> Self {
        Self {
            leader,
            schedule: Schedule::default(),
            pacer,
            scrub_requests: 0,
        }
    }

    fn now(&self) -> Now {
        self.leader.node.context.runtime().now()
    }

    pub(super) fn is_led(&self) -> bool {
        self.leader.applied_index().is_some()
    }

    pub(super) fn shards(&self) -> u64 {
        self.schedule.shards()
    }

    /// See [`Schedule::rank`].
    pub(super) fn rank(&self, now: Instant) -> Option<(Priority, Instant)> {
        self.schedule
            .rank(now)
            .filter(|_| !self.leader.has_proposal_in_flight())
    }

    /// Updates the report and the rank if they may be outdated.
    pub(super) async fn refresh(&mut self, roster: &Roster) {
        let (now, requests) = (self.now(), self.leader.node.seal_exchange.scrub_requests());
        if std::mem::replace(&mut self.scrub_requests, requests) != requests {
            self.schedule.probe_all_at(now.mono);
        }
        if self
            .leader
            .applied_index()
            .is_some_and(|it| self.schedule.is_scan_due(now, roster, it))
        {
            self.scan(roster).await;
        }
    }

    /// Publishes a new report, and returns the next tasks.
    async fn scan(&mut self, roster: &Roster) -> Option<Vec<Task>> {
        // That entry could assign shards to a draining node after the report has said that there are none.
        if self.leader.has_proposal_in_flight() {
            return None;
        }
        let (group, index) = (self.leader.id, self.leader.applied_index()?);
        let batch = self.pacer.lock().batch();
        let surveyor = Surveyor {
            group,
            term: self.leader.term,
            roster: roster.clone(),
            missing: self.schedule.missing().clone(),
            now: self.now().wall,
            batch,
            seed: self.leader.node.context.runtime().random(),
        };
        let survey = self
            .leader
            .read(move |state| surveyor.survey(state))
            .await?;
        self.schedule
            .scanned(self.now().mono, roster, index, &survey);
        let (tasks, missing) = (survey.tasks.len(), self.schedule.missing().len());
        polyfs_log::debug!(%group, tasks, missing, shards = ?survey.report.shards, "scanned sealed blocks");
        self.leader.node.seal_exchange.publish(group, survey.report);
        Some(survey.tasks)
    }

    async fn probe(&mut self, led_shards: u64) {
        let nodes = self.schedule.take_probes(self.now().mono);
        if nodes.is_empty() {
            return;
        }
        let expected = self
            .leader
            .read(move |state| erasure::shards_on(state, &nodes))
            .await;
        let mut probes = Vec::new();
        for (node, ids) in expected.unwrap_or_default() {
            let router = &self.leader.node.router;
            probes.push(async move {
                let probe = router.shards().probe(node, ids.clone(), false);
                let states = R::Async::timeout(PROBE_DEADLINE, probe).await.ok()?.ok()?;
                Some((node, ids, states))
            });
        }
        let responses = join_all(probes).await;
        let now = self.now().mono;
        for (node, ids, states) in responses.into_iter().flatten() {
            self.schedule
                .probed(now, node, ids.into_iter().zip(states), led_shards);
        }
    }

    /// `led_shards` counts the shards of all regions that this node leads.
    pub(super) async fn take_turn(&mut self, roster: &Roster, led_shards: u64) {
        self.probe(led_shards).await;
        let outcome = match self.scan(roster).await {
            Some(tasks) => self.run(roster, tasks).await,
            None => Outcome::Failed,
        };
        self.schedule.finished(self.now().mono, outcome);
    }

    async fn run(&self, roster: &Roster, tasks: Vec<Task>) -> Outcome {
        let (node, mut result) = (&self.leader.node, Outcome::Done);
        for task in tasks {
            let began = self.now().mono;
            // A drain relies on this: no shard is assigned by an expired or outdated plan.
            let is_current = node
                .seal_exchange
                .plan(began)
                .is_some_and(|it| roster.agrees_with(&it));
            if !is_current || !self.is_led() || self.leader.has_proposal_in_flight() {
                break;
            }
            let (outcome, blocks) = tasks::run(&self.leader, task).await;
            result = result.max(outcome);
            if blocks > 0 {
                let elapsed = self.now().mono.since(began);
                let pause = self.pacer.lock().finished(blocks, outcome, elapsed);
                node.context.runtime().sleep(pause).await;
                if self.pacer.lock().batch() < blocks {
                    break;
                }
            }
        }
        result
    }
}
