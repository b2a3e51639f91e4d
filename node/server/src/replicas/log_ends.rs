//! After files have changed, asks the voters of this node's data replicas where their logs end (P20).
//!
//! That proves the replicas' horizons for stale mounts. It wakes no group, and an idle node sends nothing. A group that
//! hibernates on a quorum is asked about only [once](polyfs_replication::sleepers).

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_net::conn::Conn;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_raft::replica::Replica;
use polyfs_replication::log_ends::LogEnds;
use polyfs_replication::sleepers::Sleepers;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::limits::RAFT_HEARTBEAT;
use polyfs_schema::request::Space;
use polyfs_schema::stale::{LogEndsAndWakeups, StaleReply, StaleRequest};

use crate::context::Context;
use crate::groups::Groups;
use crate::scan_interval::scan_interval;

/// A round may visit every data replica on each of its voters, so its interval grows with the groups.
const TICK_PER_GROUP: Duration = Duration::from_millis(10);
/// Leaves time to save the proof before a file has been at rest for 10 s.
const TICK_MAX: Duration = Duration::from_secs(2);
/// For at least this long after a change, there is a round with every tick.
const BUSY_TIME: Duration = Duration::from_secs(2);
/// Afterwards, rounds are up to this many heartbeats and scan intervals apart.
const IDLE_FACTOR: u32 = 8;

/// The least time between the rounds of a node with this many groups.
fn tick_interval(groups: usize) -> Duration {
    (TICK_PER_GROUP * u32::try_from(groups).unwrap_or(u32::MAX)).clamp(RAFT_HEARTBEAT, TICK_MAX)
}

fn is_round_due(groups: usize, ticks: u64, since_change: Duration) -> bool {
    let tick = tick_interval(groups);
    let idle_interval = (RAFT_HEARTBEAT + scan_interval(groups)) * IDLE_FACTOR;
    let idle_ticks = (idle_interval.as_millis() / tick.as_millis()).max(1);
    since_change < BUSY_TIME.max(tick * 3) || u128::from(ticks).is_multiple_of(idle_ticks)
}

/// The hibernated replicas, and how far each node's journal of wake-ups has been applied to them.
#[derive(Default)]
struct Hibernated {
    sleepers: Sleepers,
    own_position: Option<u64>,
    /// A position is valid only on its connection, since the peer may have restarted.
    positions: SortedMap<NodeId, (Weak<Conn>, u64)>,
}

/// Raises the horizons in a node's timeline.
pub(crate) struct LogEndPoller<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    /// The reports for the replicas whose horizons precede a change.
    reports: Mutex<SortedMap<GroupId, LogEnds>>,
    /// The nodes that have yet to respond.
    awaited: Mutex<SortedSet<NodeId>>,
    hibernated: Mutex<Hibernated>,
}

impl<R: Runtime> LogEndPoller<R> {
    pub(crate) fn new(context: &Arc<Context<R>>, groups: &Arc<Groups<R>>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            reports: Mutex::default(),
            awaited: Mutex::default(),
            hibernated: Mutex::default(),
        })
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let (runtime, mut ticks) = (self.context.runtime(), 0_u64);
        while !self.context.is_stopped() {
            let count = self.groups.lock().len();
            runtime.rest(tick_interval(count)).await;
            let now = self.context.state().timeline().time(runtime.now().mono);
            let changed = self.context.state().timeline().last_event();
            if is_round_due(count, ticks, now.saturating_sub(changed)) {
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
    fn begin_round(&self, now: Duration, changed: Duration) -> SortedMap<NodeId, Vec<GroupId>> {
        let (mut requests, mut behind) =
            (SortedMap::<NodeId, Vec<GroupId>>::new(), SortedSet::new());
        let mut hibernated = self.hibernated();
        let sleepers = &mut hibernated.sleepers;
        self.raise_horizons(sleepers, None, now);
        let skipped = self.cover(sleepers, changed, &mut requests);
        for group in self.groups.all_except(skipped.into_iter()) {
            let replica = group.replica();
            let (id, own) = (replica.group(), replica.id());
            let horizon = self.context.state().timeline().horizon((id, own));
            if horizon > Some(changed)
                || id == GroupId::MASTER
                || own.is_witness()
                || replica
                    .state()
                    .descriptor()
                    .is_some_and(|it| it.space == Space::Meta)
            {
                continue;
            }
            behind.insert(id);
            let is_asleep = replica.is_asleep();
            let Some(end) = replica.log_end() else {
                continue;
            };
            self.record(replica, own, now, end);
            let applied = replica.applied_position();
            if is_asleep && end == applied.index {
                sleepers.add((id, own), &applied);
            }
            for voter in applied.voters.concat() {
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

    /// Locks the hibernated replicas, and drops those that have woken here.
    fn hibernated(&self) -> MutexGuard<'_, Hibernated> {
        let mut hibernated = self.hibernated.lock();
        let lull = &self.context.replica_context().lull;
        let (position, woken) = lull.woken_since(hibernated.own_position);
        hibernated.own_position = Some(position);
        hibernated.sleepers.forget(woken.as_deref());
        hibernated
    }

    /// Returns the groups that need no visit, and adds an empty request for each node that proves one of them.
    fn cover(
        &self,
        sleepers: &Sleepers,
        changed: Duration,
        requests: &mut SortedMap<NodeId, Vec<GroupId>>,
    ) -> Vec<GroupId> {
        let (awaited, timeline) = (self.awaited.lock(), self.context.state().timeline());
        let mut covered = Vec::new();
        for (replica, nodes) in sleepers.covered(|node| !awaited.contains(&node)) {
            covered.push(replica.0);
            if timeline.horizon(replica) <= Some(changed) {
                for node in nodes {
                    requests.entry(*node).or_default();
                }
            }
        }
        covered
    }

    /// Leaves out the replicas that have a proof, so that an idle node saves no timeline.
    fn raise_horizons(&self, sleepers: &Sleepers, node: Option<NodeId>, now: Duration) {
        let mut timeline = self.context.state().timeline();
        for (replica, horizon) in sleepers.horizons(node, now) {
            if timeline.horizon(replica) <= Some(timeline.last_event()) {
                timeline.raise_horizon(replica, horizon);
            }
        }
    }

    async fn ask(self: Arc<Self>, node: NodeId, groups: Vec<GroupId>, asked: Duration) {
        // A failure withdraws the node's reports, so that the other voters are asked.
        let (conn, reply) = self.call(node, groups).await.unwrap_or_default();
        let mut hibernated = self.hibernated();
        hibernated.positions.insert(node, (conn, reply.position));
        let sleepers = &mut hibernated.sleepers;
        sleepers.confirm(node, asked, reply.woken.as_deref());
        for (ends, is_lasting) in [(reply.running, false), (reply.hibernated, true)] {
            for (id, voter, end) in ends {
                let Some(group) = self.groups.group(id) else {
                    continue;
                };
                self.record(group.replica(), voter, asked, end);
                if is_lasting {
                    let applied = group.replica().applied_position();
                    sleepers.add_report(node, (id, voter, end), &applied);
                }
            }
        }
        self.raise_horizons(sleepers, Some(node), asked);
        self.awaited.lock().remove(&node);
    }

    async fn call(
        &self,
        node: NodeId,
        groups: Vec<GroupId>,
    ) -> Option<(Weak<Conn>, LogEndsAndWakeups)> {
        let conn = self.context.links().to(node)?;
        let weak = Arc::downgrade(&conn);
        let last = self.hibernated.lock().positions.get(&node).cloned();
        let position = last.filter(|it| it.0.ptr_eq(&weak)).map(|it| it.1);
        let request = StaleRequest::LogEndsAndWakeups(groups, position);
        let (Reply::Stale(reply), _) = conn
            .call(Call::Stale(Box::new(request)), vec![])
            .await
            .ok()?
        else {
            return None;
        };
        let StaleReply::LogEndsAndWakeups(reply) = *reply else {
            return None;
        };
        Some((weak, reply))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_groups_make_rounds_rarer_but_every_change_gets_two_in_time() {
        assert_eq!(tick_interval(20), RAFT_HEARTBEAT);
        assert_eq!(tick_interval(200), RAFT_HEARTBEAT * 10);
        for groups in [0, 20, 100, 200, 450, 4000, 100_000] {
            let tick = tick_interval(groups);
            assert!(tick * 2 < Duration::from_secs(5));
            assert!((0..8).all(|ticks| is_round_due(groups, ticks, tick * 2)));
            let retry = (1..=8_u32).find(|it| is_round_due(groups, u64::from(*it), Duration::MAX));
            assert!(retry.is_some_and(|it| tick * it < Duration::from_secs(10)));
        }
    }
}
