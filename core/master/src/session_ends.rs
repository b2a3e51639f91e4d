//! Tracks which regions refuse each ended session, and decides which must log the end (P18).
//!
//! Nothing here is replicated: a new master starts again.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::ids::{BootNumber, Epoch, GroupId, NodeId, SessionId, VolumeId};
use polyfs_schema::request::Space;
use polyfs_schema::security::PublicKey;
use polyfs_schema::session_ends::{FenceReport, FenceRole, SessionSet};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::Phase;

use crate::state::MasterState;

/// A node's followers serve tokens for this long after it has requested the ended sessions from the master.
pub const TOKEN_READ_LEASE: Duration = Duration::from_secs(2);
/// The same on the master's clock, with a margin for drift.
const TOKEN_READ_WAIT: Duration = TOKEN_READ_LEASE.saturating_add(Duration::from_millis(100));
/// A revocation that is polled after this time waits again.
const REVOCATION_KEPT: Duration = Duration::from_secs(60);
/// The most ended sessions in one message to a region.
const ENDS_AT_ONCE: usize = 256;
/// The period to which the next two limits apply.
const WINDOW: Duration = Duration::from_millis(400);
/// The most idle regions that are woken while a client may be waiting.
const URGENT_WAKE_UPS: usize = 64;
/// The same while none is.
const RELAXED_WAKE_UPS: usize = 8;

/// All sessions that have ever ended.
#[must_use]
pub fn ended(state: &MasterState) -> SessionSet {
    let live = state.sessions.iter().filter(|(_, it)| !it.ended);
    let live = SessionSet::of_ranges(live.map(|(id, _)| (*id, *id)).collect());
    SessionSet::of_ranges([(SessionId(1), state.header.last_session)].into()).without(&live)
}

/// For each pool, and the shared data regions under `None`: the ended sessions that it must refuse, in ascending order.
///
/// A session writes only its own volume's chunks. That of a token must also stop reading what its clone borrows, unless
/// the clone is being purged, which ends its right to those chunks.
fn data_users(state: &MasterState) -> SortedMap<Option<VolumeId>, Vec<SessionId>> {
    let pool_of = |volume: VolumeId| volume.pool().map(|_| volume);
    let of_tokens =
        SortedSet::from_iter(state.tokens.values().flat_map(|it| &it.sessions).copied());
    let mut users: SortedMap<_, Vec<SessionId>> = SortedMap::new();
    for (id, session) in state.sessions.iter().filter(|(_, it)| it.ended) {
        let mut pools = Vec::from([pool_of(session.volume)]);
        let record = state.catalog.get(session.volume);
        if of_tokens.contains(id) && record.is_some_and(|it| it.phase != Phase::Purging) {
            pools.extend(state.data_sources(session.volume).into_iter().map(pool_of));
        }
        pools.compact_sort();
        pools.dedup();
        for pool in pools {
            users.entry(pool).or_default().push(*id);
        }
    }
    users
}

/// A region that must log the ends, with its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The region.
    pub group: GroupId,
    /// Its leader's node.
    pub node: NodeId,
    /// Whether it is known to be awake.
    pub is_awake: bool,
}

/// One master's progress in ending sessions. A pass begins with [`Self::follow`], and uses that state throughout.
#[derive(Debug, Default)]
pub struct EndTracker {
    ended: SessionSet,
    /// The ended sessions that the master has not forgotten.
    ending: SortedSet<SessionId>,
    /// For each region, those that it may still accept.
    pending: SortedMap<GroupId, Vec<SessionId>>,
    /// The regions that were woken and have not confirmed an end since.
    woken: SortedSet<GroupId>,
    /// The nodes that have received `ended`, each with its boot at that time.
    informed: SortedMap<NodeId, BootNumber>,
    /// When this master first saw each recent revocation committed.
    revoked: SortedMap<PublicKey, Instant>,
    window_end: Instant,
    wake_ups: usize,
    is_awaited: bool,
}

impl EndTracker {
    /// Takes up newly ended sessions and new regions.
    pub fn follow(&mut self, state: &MasterState) {
        let ended = ended(state);
        if ended != self.ended {
            (self.ended, self.informed) = (ended, SortedMap::new());
        }
        let ending = state.sessions.iter().filter(|(_, it)| it.ended);
        let ending: Vec<SessionId> = ending.map(|(id, _)| *id).collect();
        let mut new = ending.clone();
        new.retain(|id| !self.ending.contains(id));
        self.ending = ending.iter().copied().collect();
        if ending.is_empty() {
            (self.pending, self.is_awaited) = (SortedMap::new(), false);
            return;
        }
        self.pending.retain(|id, _| state.groups.contains_key(id));
        let users = data_users(state);
        for (id, group) in &state.groups {
            let sessions = match group.region {
                None => continue,
                Some((Space::Data, places)) => {
                    users.get(&places.pool()).map_or(&[][..], Vec::as_slice)
                }
                Some(_) => ending.as_slice(),
            };
            match self.pending.get_mut(id) {
                Some(pending) => {
                    pending.retain(|it| sessions.binary_search(it).is_ok());
                    pending.extend(new.iter().filter(|it| sessions.binary_search(it).is_ok()));
                }
                None => drop(self.pending.insert(*id, sessions.to_vec())),
            }
        }
    }

    /// A request waits for the current ends.
    pub const fn hurry(&mut self) {
        self.is_awaited = true;
    }

    /// Whether no follower can serve a token that `state` has revoked: every node knows the ended sessions, or every
    /// [`TOKEN_READ_LEASE`] from before the revocation has expired.
    pub fn followers_refuse(
        &mut self,
        now: Instant,
        state: &MasterState,
        token: PublicKey,
    ) -> bool {
        self.revoked
            .retain(|_, at| now.since(*at) < REVOCATION_KEPT);
        let since = self.revoked.get(&token).copied().unwrap_or(now);
        self.revoked.insert(token, since);
        let is_informed = |id: &NodeId| self.informed.contains_key(id);
        self.ended == ended(state) && state.nodes.keys().all(is_informed)
            || now.since(since) > TOKEN_READ_WAIT
    }

    /// The regions that may still accept an ended session.
    #[must_use]
    pub fn open_regions(&self) -> Vec<GroupId> {
        let open = self.pending.iter().filter(|(_, it)| !it.is_empty());
        open.map(|(id, _)| *id).collect()
    }

    /// The nodes to send the ended sessions to, each with the regions to report on. A node that has missed an end gets
    /// them in any case, because its followers would serve the reads of a revoked token.
    #[must_use]
    pub fn survey(&self, state: &MasterState) -> Vec<(NodeId, Vec<GroupId>)> {
        let mut calls: SortedMap<NodeId, Vec<GroupId>> = SortedMap::new();
        for (id, node) in &state.nodes {
            if !self.ended.ranges().is_empty() && self.informed.get(id) != Some(&node.boot) {
                calls.insert(*id, Vec::new());
            }
        }
        for id in self.open_regions() {
            for replica in state.groups[&id].replicas.values() {
                calls.entry(replica.node).or_default().push(id);
            }
        }
        calls.into_iter().collect()
    }

    /// Takes the responses to [`Self::survey`]. Returns the regions that must log the ends and have a leader.
    pub fn on_reports(
        &mut self,
        state: &MasterState,
        responses: &[(NodeId, Vec<FenceReport>)],
    ) -> Vec<Target> {
        let mut regions: SortedMap<GroupId, Vec<(NodeId, &FenceReport)>> = SortedMap::new();
        for (node, reports) in responses {
            if let Some(record) = state.nodes.get(node) {
                self.informed.insert(*node, record.boot);
            }
            for report in reports {
                regions
                    .entry(report.group)
                    .or_default()
                    .push((*node, report));
            }
        }
        let mut targets = Vec::new();
        for group in self.open_regions() {
            let reports = regions.remove(&group).unwrap_or_default();
            let leaders = reports.iter().filter(|it| it.1.role != FenceRole::Follower);
            let Some(&(node, leader)) = leaders.max_by_key(|it| it.1.term) else {
                continue;
            };
            if is_fenced(leader, state.groups[&group].epoch, &reports) {
                self.pending.insert(group, Vec::new());
                self.woken.remove(&group);
            } else {
                let is_awake = leader.role == FenceRole::Busy;
                targets.push(Target {
                    group,
                    node,
                    is_awake,
                });
            }
        }
        targets
    }

    /// The targets to notify now, each with its sessions. Metadata regions go first, since they release locks, and then
    /// those that are furthest behind. `is_urgent` if a client may be waiting.
    pub fn pace(
        &mut self,
        now: Instant,
        state: &MasterState,
        mut targets: Vec<Target>,
        is_urgent: bool,
    ) -> Vec<(Target, Vec<SessionId>)> {
        if now >= self.window_end {
            (self.window_end, self.wake_ups) = (now + WINDOW, 0);
        }
        let limit = match is_urgent || self.is_awaited {
            true => URGENT_WAKE_UPS,
            false => RELAXED_WAKE_UPS,
        };
        targets.compact_sort_by_key(|it| {
            let is_meta = matches!(state.groups[&it.group].region, Some((Space::Meta, _)));
            // The lead is bounded, or frequent ends would starve the data regions.
            let behind = self.pending.get(&it.group).map_or(0, Vec::len);
            (
                usize::MAX - behind * (1 + 3 * usize::from(is_meta)),
                it.group,
            )
        });
        let mut due = Vec::new();
        for target in targets {
            let Some(sessions) = self.pending.get_mut(&target.group) else {
                continue;
            };
            if !target.is_awake && !self.woken.contains(&target.group) {
                if self.wake_ups >= limit {
                    continue;
                }
                self.wake_ups += 1;
                self.woken.insert(target.group);
            }
            let count = sessions.len().min(ENDS_AT_ONCE);
            due.push((target, sessions[..count].to_vec()));
            // Sessions whose open tails lie in a lost pool stay pending.
            sessions.rotate_left(count);
        }
        due
    }

    /// A region has logged the ends of these sessions.
    pub fn on_recorded(&mut self, group: GroupId, sessions: &[SessionId]) {
        if let Some(pending) = self
            .pending
            .get_mut(&group)
            .filter(|_| !sessions.is_empty())
        {
            pending.retain(|it| !sessions.contains(it));
            self.woken.remove(&group);
        }
    }

    /// The sessions that are refused by every region that they could use.
    #[must_use]
    pub fn forgettable(&self) -> Vec<SessionId> {
        let mut done = self.ending.clone();
        for session in self.pending.values().flatten() {
            done.remove(session);
        }
        done.iter().copied().collect()
    }
}

/// Whether a region can apply no further request of an ended session. As with a read index, a quorum shows that the idle
/// leader had no successor; a later one asks the master first. A later epoch has children that the master does not know.
fn is_fenced(leader: &FenceReport, known: Epoch, reports: &[(NodeId, &FenceReport)]) -> bool {
    let FenceRole::Unaffected { epoch, voters } = &leader.role else {
        return false;
    };
    // A replica reports term 0 until it has loaded its vote.
    let confirming = reports
        .iter()
        .filter(|(_, it)| voters.contains(&it.replica) && (1..=leader.term).contains(&it.term));
    *epoch == known && confirming.count() * 2 > voters.len()
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::ReplicaId;

    use super::*;

    #[test]
    fn a_revocation_waits_for_every_node_or_its_lease() {
        let mut state = crate::state::tests::bootstrapped();
        state.header.last_session = SessionId(1);
        let refuse = |ends: &mut EndTracker, state: &MasterState, token, millis| {
            let now = Instant::default() + Duration::from_millis(millis);
            ends.followers_refuse(now, state, PublicKey([token; 32]))
        };
        let ends = &mut EndTracker::default();
        ends.follow(&state);
        for millis in [0, 2040] {
            assert!(
                !refuse(ends, &state, 1, millis),
                "a lease outlives the revocation"
            );
        }
        assert!(refuse(ends, &state, 1, 2200) && !refuse(ends, &state, 2, 2200));
        let responses = Vec::from_iter(state.nodes.keys().map(|id| (*id, Vec::new())));
        ends.on_reports(&state, &responses);
        assert!(refuse(ends, &state, 2, 2200));
        state.header.last_session = SessionId(2);
        assert!(!refuse(ends, &state, 3, 2200), "no node knows this end");
    }

    #[test]
    fn a_session_waits_only_for_the_data_regions_of_its_volume() {
        let mut state = crate::state::tests::bootstrapped();
        let first = VolumeId::DEFAULT.next(true).unwrap();
        let second = first.next(true).unwrap();
        for (id, volume) in [(100, first), (101, second)] {
            let mut group = state.groups[&GroupId::MASTER].clone();
            group.region = volume.pool().map(|it| (Space::Data, it));
            state.groups.insert(GroupId(id), group);
        }
        for (volume, pool) in [(VolumeId::DEFAULT, None), (first, Some(first))] {
            let session = crate::state::Session {
                volume,
                root: volume.root(),
                read_only: false,
                nonce: 0,
                ended: true,
            };
            state.sessions.insert(SessionId(1), session);
            state.header.last_session = SessionId(1);
            let mut ends = EndTracker::default();
            ends.follow(&state);
            let regions = ends.open_regions().into_iter();
            let regions = regions.filter_map(|it| state.groups[&it].region);
            let mut awaited = Vec::from_iter(regions.map(|(space, it)| (space, it.pool())));
            awaited.dedup();
            let expected = [(Space::Meta, None), (Space::Data, pool)];
            assert_eq!(awaited, expected, "the wrong regions are awaited");
        }
    }

    #[test]
    fn only_an_idle_leader_with_a_quorum_in_the_known_epoch_fences() {
        let report = |replica, term, role| FenceReport {
            group: GroupId(1),
            replica: ReplicaId(replica),
            term,
            role,
        };
        let fences = |role, replica, term| {
            let (leader, other) = (
                report(1, 5, role),
                report(replica, term, FenceRole::Follower),
            );
            is_fenced(
                &leader,
                Epoch(2),
                &[(NodeId(1), &leader), (NodeId(2), &other)],
            )
        };
        let idle = |epoch| FenceRole::Unaffected {
            epoch: Epoch(epoch),
            voters: [1, 2, 3].map(ReplicaId).into(),
        };
        assert!(fences(idle(2), 2, 5) && fences(idle(2), 2, 4));
        assert!(!fences(idle(2), 2, 6), "it may have a successor");
        assert!(!fences(idle(2), 2, 0), "the follower is starting");
        assert!(!fences(idle(2), 4, 5), "a learner does not count");
        assert!(!fences(idle(3), 2, 5), "it has split");
        assert!(!fences(FenceRole::Busy, 2, 5) && !fences(FenceRole::Affected, 2, 5));
    }
}
