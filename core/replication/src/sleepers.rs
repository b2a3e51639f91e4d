//! Proves the [horizons](crate::log_ends) of hibernated replicas without asking about each (P20).
//!
//! The log of a hibernated replica cannot grow. So a voter's report of its log's end stays true until its node's
//! [`WakeJournal`] lists the group, and one response of that node confirms all such reports.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::stale::AppliedPosition;

/// A reader that has missed more entries must examine every replica.
const JOURNAL_ENTRIES_MAX: usize = 1024;

/// The groups whose hibernation on one node has ended, in order.
#[derive(Debug, Default)]
pub struct WakeJournal {
    /// The position of the oldest entry.
    first: u64,
    groups: VecDeque<GroupId>,
}

impl WakeJournal {
    /// Call it before the replica's log or Raft state can change.
    pub fn record(&mut self, group: GroupId) {
        if self.groups.len() == JOURNAL_ENTRIES_MAX {
            self.groups.pop_front();
            self.first += 1;
        }
        self.groups.push_back(group);
    }

    /// The current position, and the groups since an earlier one unless they are no longer known.
    #[must_use]
    pub fn since(&self, position: Option<u64>) -> (u64, Option<Vec<GroupId>>) {
        let read = position.and_then(|it| usize::try_from(it.checked_sub(self.first)?).ok());
        let read = read.filter(|read| *read <= self.groups.len());
        let woken = read.map(|read| self.groups.range(read..).copied().collect());
        (self.first + self.groups.len() as u64, woken)
    }
}

#[derive(Debug)]
struct Sleeper {
    replica: ReplicaId,
    /// How many other voters complete a quorum.
    needed: usize,
    /// The nodes whose voters hibernate without an entry that this replica lacks.
    nodes: Vec<NodeId>,
}

/// A node's hibernated replicas, and the reports on their voters that still hold.
#[derive(Debug, Default)]
pub struct Sleepers {
    replicas: SortedMap<GroupId, Sleeper>,
    /// When the request was sent to which each node last responded.
    confirmed: SortedMap<NodeId, Duration>,
}

impl Sleepers {
    /// Applies this node's own journal. `None` stands for all groups.
    pub fn forget(&mut self, woken: Option<&[GroupId]>) {
        match woken {
            Some(groups) => groups.iter().for_each(|it| drop(self.replicas.remove(it))),
            None => self.replicas.clear(),
        }
    }

    /// Applies the journal with which a peer has responded to a request sent at `asked`. `None` stands for all groups.
    pub fn confirm(&mut self, node: NodeId, asked: Duration, woken: Option<&[GroupId]>) {
        self.confirmed.insert(node, asked);
        let withdraw = |sleeper: &mut Sleeper| sleeper.nodes.retain(|it| *it != node);
        let Some(woken) = woken else {
            return (&mut self.replicas)
                .into_iter()
                .for_each(|it| withdraw(it.1));
        };
        for group in woken {
            self.replicas.get_mut(group).map(withdraw);
        }
    }

    /// Adds a local replica that hibernates, and whose log ends with its applied entry.
    pub fn add(&mut self, (group, replica): (GroupId, ReplicaId), applied: &AppliedPosition) {
        if let [voters] = &applied.voters[..] {
            self.replicas.entry(group).or_insert_with(|| Sleeper {
                replica,
                needed: voters.len() / 2 + usize::from(!voters.contains(&replica)),
                nodes: Vec::new(),
            });
        }
    }

    /// Adds the report on a hibernated replica from the response that [`Self::confirm`] has just applied. `applied` is the
    /// position of the local replica.
    pub fn add_report(
        &mut self,
        node: NodeId,
        (group, voter, end): (GroupId, ReplicaId, u64),
        applied: &AppliedPosition,
    ) {
        if let Some(sleeper) = self.replicas.get_mut(&group)
            && end <= applied.index
            && voter != sleeper.replica
            && applied.voters.iter().all(|it| it.contains(&voter))
            && !sleeper.nodes.contains(&node)
        {
            sleeper.nodes.push(node);
        }
    }

    /// The replicas whose horizons rise once the listed nodes respond, in the order of their groups. It relies only on the
    /// nodes for which `is_responsive` holds.
    pub fn covered(
        &self,
        is_responsive: impl Fn(NodeId) -> bool,
    ) -> impl Iterator<Item = ((GroupId, ReplicaId), &[NodeId])> {
        self.replicas.iter().filter_map(move |(group, it)| {
            let responsive = it.nodes.iter().filter(|node| is_responsive(**node));
            (responsive.count() >= it.needed).then_some(((*group, it.replica), &it.nodes[..]))
        })
    }

    /// The proven horizon of each replica that relies on `node`, or on no peer. Apply the own journal first, after `now`.
    pub fn horizons(
        &self,
        node: Option<NodeId>,
        now: Duration,
    ) -> impl Iterator<Item = ((GroupId, ReplicaId), Duration)> {
        self.replicas.iter().filter_map(move |(group, it)| {
            let times = || it.nodes.iter().filter_map(|it| self.confirmed.get(it));
            let has_quorum = |time: &&Duration| times().filter(|t| t >= time).count() >= it.needed;
            let horizon = match node {
                None => (it.needed == 0).then_some(now),
                Some(node) if it.nodes.contains(&node) => times().filter(has_quorum).max().copied(),
                Some(_) => None,
            };
            Some(((*group, it.replica), horizon?))
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::rng::Rng;

    const GROUP: GroupId = GroupId(7);

    #[test]
    fn the_journal_never_omits_a_group() {
        let mut journal = WakeJournal::default();
        assert_eq!(journal.since(None), (0, None));
        assert_eq!(journal.since(Some(1)), (0, None));
        let count = JOURNAL_ENTRIES_MAX as u64 + 2;
        (0..count).for_each(|group| journal.record(GroupId(group)));
        assert_eq!(journal.since(Some(1)), (count, None));
        assert_eq!(journal.since(Some(count)), (count, Some(vec![])));
        let woken = journal.since(Some(2)).1.unwrap();
        assert!(woken.into_iter().eq((2..count).map(GroupId)));
    }

    /// Replica 0 hibernates at entry 1. The others respond at random, and wake to commit entry 2 in the course of the run.
    #[test]
    fn a_sleepers_horizon_advances_but_never_passes_a_missed_commit() {
        let mut advanced = 0;
        for seed in polyfs_seeds::wanted(0..200) {
            let mut rng = Rng::new(seed);
            let (first, peers) = (rng.below(2), 2 + rng.below(4));
            let voters = Vec::from_iter((first..=peers).map(ReplicaId));
            let quorum = voters.len() / 2 + 1;
            let (index, voters) = (1, vec![voters]);
            let applied = AppliedPosition { index, voters };
            let mut sleepers = Sleepers::default();
            sleepers.add((GROUP, ReplicaId(0)), &applied);
            let mut nodes = Vec::from_iter((0..peers).map(|_| (WakeJournal::default(), None, 1)));
            let (mut committed, mut horizon) = (None, None);
            for now in (1..100).map(Duration::from_secs) {
                let peer = 1 + rng.below(peers);
                let (journal, position, end) = &mut nodes[usize::try_from(peer).unwrap() - 1];
                let is_asked_again = position.is_none() || rng.below(10) == 0;
                if now.as_secs() > 50 && rng.below(4) == 0 {
                    journal.record(GROUP);
                    *end = 2;
                } else {
                    let (next, woken) = journal.since(position.filter(|_| !is_asked_again));
                    *position = Some(next);
                    sleepers.confirm(NodeId(peer), now, woken.as_deref());
                    if is_asked_again {
                        sleepers.add_report(NodeId(peer), (GROUP, ReplicaId(peer), *end), &applied);
                    }
                    let proven = sleepers.horizons(Some(NodeId(peer)), now).next();
                    horizon = horizon.max(proven.map(|it| it.1));
                }
                if nodes.iter().filter(|it| it.2 == 2).count() >= quorum {
                    committed.get_or_insert(now);
                }
                assert!(
                    committed.is_none() || horizon < committed,
                    "seed {seed}: a horizon covers a missed commit"
                );
            }
            advanced += usize::from(horizon >= Some(Duration::from_secs(35)));
        }
        assert!(advanced > 0);
    }
}
