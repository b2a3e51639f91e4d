//! Chooses a replica on this machine for a read, and avoids those that have recently failed one.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::request::LogPosition;
use polyfs_schema::time::Instant;

use crate::port::MessageId;

/// A replica is avoided this long after a refusal, and twice as long after each further one in a row.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A node is avoided this long after a read has timed out there.
const UNRESPONSIVE_PAUSE: Duration = Duration::from_secs(30);

/// A read that was sent to a follower: a local one, or any if the leader is slow.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalRead {
    pub(super) message: MessageId,
    pub(super) group: GroupId,
    pub(super) node: NodeId,
    pub(super) position: Option<LogPosition>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Backoff {
    pause: Duration,
    until: Instant,
    /// The lowest refused position. A replica that merely lags still serves those below it.
    from: Option<LogPosition>,
}

/// The nodes on this machine, and their recent failures.
#[derive(Debug, Default)]
pub(crate) struct LocalReplicas {
    nodes: Vec<NodeId>,
    refusing: SortedMap<GroupId, Backoff>,
    unresponsive_until: SortedMap<NodeId, Instant>,
}

impl LocalReplicas {
    pub(crate) fn set_nodes(&mut self, nodes: Vec<NodeId>) {
        self.nodes = nodes;
    }

    /// The follower to read from. A local leader is better, because it never lags.
    pub(crate) fn choose(
        &self,
        now: Instant,
        line: &RegionLine,
        position: Option<LogPosition>,
    ) -> Option<NodeId> {
        if line.leader.is_some_and(|node| self.nodes.contains(&node)) {
            return None;
        }
        self.willing(now, line, position)
            .find(|node| self.nodes.contains(node))
    }

    /// The replicas that may serve a read at `position`, as far as their recent responses show.
    pub(super) fn willing(
        &self,
        now: Instant,
        line: &RegionLine,
        position: Option<LogPosition>,
    ) -> impl Iterator<Item = NodeId> {
        let is_refused = position
            .is_some_and(|at| (at.group, at.epoch) != (line.group, line.epoch))
            || self
                .refusing
                .get(&line.group)
                .is_some_and(|it| now < it.until && position >= it.from);
        let full = line.replicas.iter().filter(|it| !it.replica.is_witness());
        let nodes = full.map(|it| it.node);
        nodes.filter(move |node| !is_refused && self.unresponsive_until.get(node) <= Some(&now))
    }

    pub(super) fn served(&mut self, now: Instant, read: LocalRead) {
        let Some(backoff) = self.refusing.get_mut(&read.group) else {
            return;
        };
        backoff.pause = Duration::ZERO;
        if backoff.until <= now {
            self.refusing.remove(&read.group);
        }
    }

    /// Reads that were in flight together count as one refusal.
    pub(super) fn refused(&mut self, now: Instant, read: LocalRead) {
        let backoff = self.refusing.entry(read.group).or_default();
        if backoff.until <= now {
            backoff.pause = (backoff.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            backoff.until = now + backoff.pause;
            backoff.from = read.position;
        }
        backoff.from = backoff.from.min(read.position);
    }

    pub(super) fn timed_out(&mut self, now: Instant, read: LocalRead) {
        self.unresponsive_until
            .insert(read.node, now + UNRESPONSIVE_PAUSE);
    }
}
