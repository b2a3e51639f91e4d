//! After files have changed, asks the voters of this node's data replicas where their logs end (P20).
//!
//! That proves the replicas' horizons for stale mounts. It wakes no group, and an idle node sends nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_raft::replica::Replica;
use polyfs_replication::log_ends::LogEnds;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::RAFT_HEARTBEAT;
use polyfs_schema::request::Space;
use polyfs_schema::stale::{StaleReply, StaleRequest};

use crate::context::Context;
use crate::groups::Groups;

/// For this long after a change, there is a round with every heartbeat.
const BUSY_TIME: Duration = Duration::from_secs(2);
/// The heartbeats per round afterwards.
const IDLE_TICKS: u64 = 8;

/// Raises the horizons in a node's timeline.
pub(crate) struct LogEndPoller<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    /// The reports for the replicas whose horizons precede a change.
    reports: Mutex<BTreeMap<GroupId, LogEnds>>,
    /// The nodes that have yet to respond.
    awaited: Mutex<BTreeSet<NodeId>>,
}

impl<R: Runtime> LogEndPoller<R> {
    pub(crate) fn new(context: &Arc<Context<R>>, groups: &Arc<Groups<R>>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            reports: Mutex::default(),
            awaited: Mutex::default(),
        })
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let (runtime, mut ticks) = (self.context.runtime(), 0_u64);
        while !self.context.is_stopped() {
            runtime
                .rest(RAFT_HEARTBEAT + self.groups.scan_interval())
                .await;
            let now = self.context.state().timeline().time(runtime.now().mono);
            let changed = self.context.state().timeline().last_event();
            if now < changed + BUSY_TIME || ticks.is_multiple_of(IDLE_TICKS) {
                for (node, groups) in self.begin_round(now, changed) {
                    if self.awaited.lock().insert(node) {
                        self.context.spawn(Arc::clone(&self).ask(node, groups, now));
                    }
                }
            }
            ticks += 1;
        }
    }

    /// Returns the groups to ask each node about.
    fn begin_round(&self, now: Duration, changed: Duration) -> BTreeMap<NodeId, Vec<GroupId>> {
        let (mut requests, mut behind) = (BTreeMap::<NodeId, Vec<GroupId>>::new(), BTreeSet::new());
        for group in self.groups.all() {
            let replica = group.replica();
            let (id, own) = (replica.group(), replica.id());
            let horizon = self.context.state().timeline().horizon((id, own));
            if horizon > Some(changed)
                || id == GroupId::MASTER
                || replica
                    .state()
                    .descriptor()
                    .is_some_and(|it| it.space == Space::Meta)
            {
                continue;
            }
            behind.insert(id);
            let Some(end) = replica.log_end() else {
                continue;
            };
            self.record(replica, own, now, end);
            for voter in replica.applied_position().voters.concat() {
                if voter != own
                    && let Some(node) = self.context.links().node_of(id, voter)
                {
                    requests.entry(node).or_default().push(id);
                }
            }
        }
        self.reports.lock().retain(|id, _| behind.contains(id));
        requests
    }

    async fn ask(self: Arc<Self>, node: NodeId, groups: Vec<GroupId>, asked: Duration) {
        let call = Call::Stale(Box::new(StaleRequest::LogEnds(groups)));
        if let Some(conn) = self.context.links().to(node)
            && conn.peer_knows(Level::OPERATIONS)
            && let Ok((Reply::Stale(reply), _)) = conn.call(call, vec![]).await
            && let StaleReply::LogEnds(ends) = *reply
        {
            for (group, voter, end) in ends {
                if let Some(group) = self.groups.group(group) {
                    self.record(group.replica(), voter, asked, end);
                }
            }
        }
        self.awaited.lock().remove(&node);
    }

    fn record(&self, replica: &Replica<R>, voter: ReplicaId, asked: Duration, end: u64) {
        let (group, applied) = (replica.group(), replica.applied_position());
        let mut reports = self.reports.lock();
        let ends = reports.entry(group).or_default();
        ends.record(voter, asked, end);
        if let Some(horizon) = ends.horizon(&applied) {
            self.context
                .state()
                .timeline()
                .raise_horizon((group, replica.id()), horizon);
        }
    }
}
