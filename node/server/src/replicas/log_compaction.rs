//! Decides how much of its log each group keeps.
//!
//! openraft purges entries that are durable in the state, and the log then drops their segments.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use openraft::metrics::RaftMetrics;
use openraft_rt::Instant as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_collections::SortedMap;
use polyfs_net::replica::LogId;
use polyfs_net::runtime::Runtime;
use polyfs_raft::full::FullNodes;
use polyfs_raft::log_space;
use polyfs_raft::replica::Replica;
use polyfs_raft::types::TypeConfig;
use polyfs_raft::wakeups::WakeReason;
use polyfs_replication::forwarding::LOG_RETENTION;
use polyfs_schema::condition::Fitness;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::FOLLOWER_KEEPS_LOG;
use polyfs_schema::time::Instant;
use polyfs_store::wal::Pressure;

use crate::context::Context;
use crate::groups::Groups;
use crate::replicas::marks::ReplicaMarks;

/// A group's log is purged when it has more entries than this.
const LOG_ENTRIES_MAX: u64 = 8192;
/// A purge keeps this many entries for members that lag slightly.
const LOG_ENTRIES_KEPT: u64 = 1000;
/// When file data that only the log refers to exceeds this size, the entries that all members have are purged.
const KEPT_BYTES_MAX: u64 = 16 << 20;
/// Above this size entries are purged even if a member lacks them. That member then needs a snapshot.
const KEPT_BYTES_HARD_MAX: u64 = 4 << 30;
/// A member that has responded this recently catches up from the log. One that is receiving a snapshot needs the
/// entries written meanwhile, or the snapshot would have to be sent again indefinitely.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The entries of a group's log, by index.
struct Span {
    applied: u64,
    purged: u64,
    /// openraft purges no further than this.
    snapshot: u64,
    /// The lowest matched index of the members; `None` unless this replica leads.
    slowest: Option<u64>,
    /// The same for the members that have responded recently.
    slowest_responsive: Option<u64>,
    /// The same for those of them whose disks are neither full nor stalled.
    slowest_with_space: Option<u64>,
}

impl Span {
    fn of<R: Runtime>(
        metrics: &RaftMetrics<TypeConfig<R>>,
        is_full: &dyn Fn(ReplicaId) -> bool,
    ) -> Self {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index());
        let is_responsive = |member: &u64| {
            let acked = metrics.heartbeat.as_ref()?.get(member)?.as_ref()?;
            Some(acked.elapsed() < RESPONSE_TIMEOUT)
        };
        let members = || metrics.replication.iter().flat_map(BTreeMap::iter);
        let alive = || members().filter(|(member, _)| is_responsive(member) == Some(true));
        let with_space = alive().filter(|(member, _)| !is_full(ReplicaId(**member)));
        Self {
            applied: index(metrics.last_applied),
            purged: index(metrics.purged),
            snapshot: index(metrics.snapshot),
            slowest: members().map(|(_, matched)| index(*matched)).min(),
            slowest_responsive: alive().map(|(_, matched)| index(*matched)).min(),
            slowest_with_space: with_space.map(|(_, matched)| index(*matched)).min(),
        }
    }

    /// The index up to which the log may be purged while it has space. `wanted` is the index up to which a purge would
    /// free useful space.
    fn spare(&self, wanted: u64) -> u64 {
        // The leader keeps what a member lacks, because a snapshot would cost far more.
        let all_have = self.slowest.unwrap_or(u64::MAX).min(self.applied);
        let old = self.is_long().then(|| self.applied - LOG_ENTRIES_KEPT);
        old.unwrap_or(0).max(wanted.min(all_have))
    }

    /// The index up to which the log is purged to protect the leader's own free space.
    fn needed_by_no_healthy_member(&self) -> u64 {
        self.slowest_with_space
            .unwrap_or(u64::MAX)
            .min(self.applied)
    }

    /// Whether the log is too long, and no responsive member lags by more than the entries that a purge keeps.
    fn is_long(&self) -> bool {
        let lacks_no_more = |matched| matched + LOG_ENTRIES_KEPT >= self.applied;
        self.applied.saturating_sub(self.purged) > LOG_ENTRIES_MAX
            && self.slowest_responsive.is_none_or(lacks_no_more)
    }
}

/// The groups' applied indexes in recent rounds. A follower does not know what the other members lack, but may
/// become the leader. A lagging member then needs its recent entries, or a snapshot before anything can commit.
#[derive(Default)]
struct AppliedHistory(VecDeque<(Instant, SortedMap<GroupId, u64>)>);

impl AppliedHistory {
    /// How far a group had applied `keep` ago, or before; 0 when that is not known.
    fn settled(&self, now: Instant, keep: Duration, group: GroupId) -> u64 {
        let old = self.0.iter().rfind(|(at, _)| now.since(*at) >= keep);
        old.and_then(|(_, applied)| applied.get(&group).copied())
            .unwrap_or(0)
    }

    fn note(&mut self, now: Instant, keep: Duration, applied: SortedMap<GroupId, u64>) {
        while self.0.get(1).is_some_and(|(at, _)| now.since(*at) >= keep) {
            self.0.pop_front();
        }
        self.0.push_back((now, applied));
    }
}

/// Purges the logs of a node's groups.
pub(crate) struct LogCompactor<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    marks: Arc<ReplicaMarks<R>>,
    full_nodes: Arc<FullNodes>,
    history: AppliedHistory,
}

impl<R: Runtime> LogCompactor<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        marks: &Arc<ReplicaMarks<R>>,
        full_nodes: &Arc<FullNodes>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            marks: Arc::clone(marks),
            full_nodes: Arc::clone(full_nodes),
            history: AppliedHistory::default(),
        }
    }

    /// The index up to which a leader purges because its absent members would receive less by difference than from the log.
    fn not_worth_replaying(&self, replica: &Replica<R>, span: &Span) -> Option<u64> {
        let (slowest, group, links) = (span.slowest?, replica.group(), self.context.links());
        let (answering, mut upto) = (replica.answering(), span.applied);
        let members = replica.metrics().borrow_watched().replication.clone()?;
        for (member, matched) in members {
            let node = links.node_of(group, ReplicaId(member));
            if answering.contains(&member) || node.is_some_and(|node| links.reaches(node)) {
                upto = upto.min(matched.map_or(0, |id| id.index()));
            }
        }
        let is_wasteful = slowest < upto
            && log_space::is_mostly_overwritten(self.context.log(), group, slowest + 1);
        is_wasteful.then_some(upto)
    }

    /// Purges entries that a checkpoint has made unnecessary: those of long logs, those that would make the node's log
    /// grow, and, when space is short, all entries of the groups that pin it.
    pub(super) async fn compact(&mut self) {
        let (log, kept) = (self.context.log(), self.context.state().kept_by_log());
        let (pressure, is_disk_full) = (log.pressure(), self.context.state().reserve_only());
        let lacks_data_space = kept > KEPT_BYTES_HARD_MAX || kept > 0 && is_disk_full;
        if pressure > Pressure::None || lacks_data_space {
            self.marks.drop_lost_logs().await;
        }
        // Purge before the disk is full, since writers would then get ENOSPC.
        let can_keep = kept < self.context.room().free;
        let allowance = if is_disk_full { 0 } else { KEPT_BYTES_MAX / 2 };
        let pinning_data = (lacks_data_space || !can_keep && kept > KEPT_BYTES_MAX)
            .then(|| log_space::pinning_data(log, allowance));
        let pinning_segments =
            (pressure > Pressure::None).then(|| log_space::pinning_segments(log));
        let (now, mut reached) = (self.context.runtime().now().mono, SortedMap::new());
        // On a fast link, the overwrites of the whole retention would reach the hard limit.
        let is_forwarding = self.context.links().uplink().is_forwarding(now);
        let keep = match is_forwarding && kept < KEPT_BYTES_HARD_MAX / 8 {
            true => LOG_RETENTION,
            false => FOLLOWER_KEEPS_LOG,
        };
        // Creating a segment costs as much I/O as writing one, and every start reads it.
        let in_the_way = self.context.log().in_the_way();
        let cannot_carry = log_space::cannot_carry(log);
        let full_nodes = self.full_nodes.all(now);
        let groups = match pressure > Pressure::None || is_disk_full || kept > KEPT_BYTES_MAX {
            true => self.groups.all(),
            false => self.groups.awake_and(in_the_way.keys().copied()),
        };
        for group in groups {
            let (id, replica) = (group.replica().group(), group.replica());
            let is_full = |member| {
                let node = || self.context.links().node_of(id, member);
                // A node with a stalled disk still acknowledges heartbeats, and stores as little as a full one.
                let report = |node| self.context.detector().with(|it, now| it.peer(now, node));
                node().is_some_and(|node| {
                    full_nodes.contains(&node)
                        || report(node).is_some_and(|it| it.fitness == Fitness::Stalled)
                })
            };
            let span = Span::of(&replica.metrics().borrow_watched(), &is_full);
            reached.insert(id, span.applied);
            let is_among = |groups: &BTreeSet<GroupId>| groups.contains(&id);
            // A deletion reaches the groups in turn, and the disk may no longer count as full for the last ones.
            let pins_data = pinning_data.as_ref().is_some_and(is_among)
                || is_disk_full && kept > 0 && log_space::has_extents(log, id);
            let tight = pressure == Pressure::Full
                || pinning_segments.as_ref().is_some_and(is_among)
                || cannot_carry && in_the_way.contains_key(&id)
                || pins_data && lacks_data_space;
            let spare = span.spare(
                match kept > KEPT_BYTES_MAX && log_space::has_extents(log, id) {
                    true => span.applied,
                    false => in_the_way.get(&id).copied().unwrap_or(0),
                },
            );
            let spare = match span.slowest {
                _ if tight => span.applied,
                None if can_keep => spare.min(self.history.settled(now, keep, id)),
                // Otherwise one full or dead member would fill the leader's disk too, and the quorum would lack space.
                Some(_) if pins_data => spare.max(span.needed_by_no_healthy_member()),
                None | Some(_) => spare,
            };
            let is_active = || self.history.settled(now, keep, id) < span.applied;
            let spare = match kept >= log_space::OVERWRITTEN_BYTES_MIN && is_active() {
                true => spare.max(self.not_worth_replaying(replica, &span).unwrap_or(0)),
                false => spare,
            };
            self.purge(replica, &span, spare).await;
        }
        self.history.note(now, keep, reached);
    }

    /// Purges up to `spare`, as far as a checkpoint allows.
    async fn purge(&self, replica: &Replica<R>, span: &Span, spare: u64) {
        let state = self.context.state();
        let (log, group) = (self.context.log(), replica.group());
        let durable = state.durably_applied(group);
        let committed = replica.metrics().borrow_watched().local_committed;
        if let Some((durable, committed)) = durable.zip(committed) {
            // A failed log ends the node by itself.
            let _ = log.purge_if_apply_waits(group, durable, committed);
        }
        let spare = spare.max(log.purged_early(group).unwrap_or(0));
        let durable = durable.map_or(0, |it| it.index());
        if spare > durable.max(span.purged) {
            state.mark_changed();
        }
        // A resumed Raft instance takes the applied state for its snapshot, although that may not be durable.
        let spare = spare.min(durable);
        if replica.is_shelved() {
            if spare > span.purged {
                // It is purged in the next round.
                replica.wake_paced(WakeReason::Purge);
            }
            return;
        }
        // The snapshot follows each checkpoint, because a group that waits for disk space cannot take one.
        let is_snapshot_old = durable > span.snapshot;
        // A replica that is stopping needs neither.
        if is_snapshot_old || spare > span.purged {
            let _ = replica.raft().trigger().snapshot().await;
        }
        if spare > span.purged {
            let _ = replica.raft().trigger().purge_log(spare).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_long(purged: u64, slowest_responsive: Option<u64>) -> bool {
        let span = Span {
            applied: 20_000,
            purged,
            snapshot: purged,
            slowest: Some(0),
            slowest_responsive,
            slowest_with_space: slowest_responsive,
        };
        span.is_long()
    }

    #[test]
    fn a_long_log_waits_only_for_responsive_members() {
        assert!(!is_long(20_000 - LOG_ENTRIES_MAX, None), "not long");
        assert!(
            is_long(1, None),
            "no member responds, or this is a follower"
        );
        assert!(is_long(1, Some(19_900)));
        assert!(!is_long(1, Some(0)), "a snapshot is on its way to it");
        let installed = 15_000;
        assert!(!is_long(1, Some(installed)), "what was written meanwhile");
        assert!(is_long(1, Some(20_000 - LOG_ENTRIES_KEPT)));
    }
}
