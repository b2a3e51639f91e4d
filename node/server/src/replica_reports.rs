//! The reports on a node's replicas for its heartbeats. Those of hibernated replicas are reused.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_master::controller::{LeaderReport, ReplicaReport, Weight};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::time::Instant;

use crate::context::Context;
use crate::group::Group;
use crate::groups::{Groups, leader_report};
use crate::replicas::marks::ReplicaMarks;

/// What a heartbeat tells of one replica.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reported {
    pub(crate) report: ReplicaReport,
    pub(crate) term: u64,
    /// Its inodes, if it leads and they are counted.
    pub(crate) inodes: Option<u64>,
}

/// The reports that cannot change until their replicas wake.
#[derive(Default)]
struct Cache {
    reports: SortedMap<GroupId, Reported>,
    /// How far the node's journal of wake-ups has been applied.
    position: Option<u64>,
    /// The nodes without which one of those leaders might be partitioned.
    followers: SortedSet<NodeId>,
}

pub(crate) struct ReplicaReports<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    marks: Arc<ReplicaMarks<R>>,
    cache: Mutex<Cache>,
}

impl<R: Runtime> ReplicaReports<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        marks: &Arc<ReplicaMarks<R>>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            marks: Arc::clone(marks),
            cache: Mutex::default(),
        }
    }

    /// The reports on all replicas, in the order of their groups.
    pub(crate) fn all(&self) -> Vec<Reported> {
        let (now, cache) = (self.context.runtime().now().mono, &mut *self.cache.lock());
        self.invalidate(cache);
        let ids = Vec::from_iter(self.groups.lock().keys().copied());
        let report = |id| {
            let cached = cache.reports.get(&id).cloned();
            debug_assert!(
                cached.as_ref().is_none_or(|it| self.is_current(it, now)),
                "a hibernated replica has changed: {cached:?}"
            );
            let mut reported = cached.or_else(|| self.examine(cache, id, now))?;
            reported.report.suspect = self.marks.is_suspect(id, reported.report.replica);
            Some(reported)
        };
        ids.into_iter().filter_map(report).collect()
    }

    /// The load is left out, since it may still count the requests from before the hibernation.
    fn is_current(&self, cached: &Reported, now: Instant) -> bool {
        self.groups.group(cached.report.group).is_none_or(|group| {
            let mut fresh = self.report_of(&group, now);
            let leader = fresh.report.leader.as_mut();
            if let Some(weight) = leader.and_then(|it| it.weight.as_mut()) {
                weight.load = 0;
            }
            fresh == *cached
        })
    }

    fn invalidate(&self, cache: &mut Cache) {
        let lull = &self.context.replica_context().lull;
        let (position, woken) = lull.woken_since(cache.position);
        let is_reached = |node: &NodeId| self.context.links().reaches(*node);
        match woken.filter(|_| cache.followers.iter().all(is_reached)) {
            Some(woken) => woken.iter().for_each(|it| drop(cache.reports.remove(it))),
            None => *cache = Cache::default(),
        }
        cache.position = Some(position);
    }

    fn examine(&self, cache: &mut Cache, id: GroupId, now: Instant) -> Option<Reported> {
        let group = self.groups.group(id)?;
        let replica = group.replica();
        let is_asleep = replica.is_asleep();
        let is_measured = replica.state().is_measured();
        let reported = self.report_of(&group, now);
        if !is_asleep || reported.report.received_bytes > 0 {
            return Some(reported);
        }
        if replica.is_leader() {
            let weight = reported.report.leader.as_ref().and_then(|it| it.weight);
            let is_settled =
                is_measured && reported.inodes.is_some() && weight.is_some_and(|it| it.load == 0);
            match self.groups.reached_quorum(replica).filter(|_| is_settled) {
                Some(followers) => cache.followers.extend(followers),
                None => return Some(reported),
            }
        }
        cache.reports.insert(id, reported.clone());
        Some(reported)
    }

    fn report_of(&self, group: &Group<R>, now: Instant) -> Reported {
        let (replica, state) = (group.replica(), group.replica().state());
        let load = group.load().rate(now);
        let weight = || {
            let (epoch, weighed) = (state.descriptor()?.epoch, state.weighed()?);
            Some(Weight {
                epoch,
                bytes: weighed.bytes,
                is_divisible: weighed.is_divisible,
                load,
            })
        };
        let leader = leader_report(replica).filter(|_| !self.groups.is_partitioned(replica));
        let leader = leader.map(|report| LeaderReport {
            weight: weight(),
            ..report
        });
        Reported {
            report: ReplicaReport {
                group: replica.group(),
                replica: replica.id(),
                suspect: false,
                leader,
                split: state.last_split(),
                received_bytes: replica.received_bytes(),
            },
            term: replica.term(),
            inodes: replica.is_leader().then(|| state.inodes()).flatten(),
        }
    }
}
