//! Decides when an idle group stops its Raft timers, and when it must start them again (docs/design/replication.md).
//!
//! A quiescent group sends no heartbeats and holds no elections. Instead, its leader's node sends each peer one *coalesced
//! heartbeat* that lists the last entry of every such group. Reads and writes do not depend on it: a leader that wakes serves
//! nothing until a quorum has acknowledged it again.
//!
//! | replica | becomes quiescent when | wakes when |
//! |---|---|---|
//! | leader | it is idle, and the reachable members are a quorum and have its whole log | a request or a peer's message arrives, an absent member returns, or it is partitioned |
//! | follower | a coalesced heartbeat lists its last entry | those heartbeats stop or omit the entry, or an append arrives |
//!
//! On a node with many replicas, wake-ups that no client waits for are [paced](crate::pacer). A follower is *parked* meanwhile:
//! quiescent without a leader. To Raft that is only a long election timeout.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::{
    RAFT_ELECTION_MAX, RAFT_ELECTION_MIN, RAFT_HEARTBEAT, UNPACED_REPLICAS_MAX,
};
use polyfs_schema::time::Instant;

use crate::ids::LogId;

/// Up to this many replicas cost a node little memory and CPU time. They become quiescent only to save traffic.
const FEW_REPLICAS: usize = 8;
/// From this many replicas on, reporting them to the master is most of an idle node's work.
const MANY_REPLICAS: usize = 100;
/// A replica hibernates after it has been quiescent for this long. Raft then forgets its leader's lease (P2), which has expired
/// long before.
pub const HIBERNATE_AFTER: Duration = RAFT_ELECTION_MAX.saturating_mul(3);
/// The same on a node that paces its wake-ups, where it limits their rate.
pub const PACED_HIBERNATE_AFTER: Duration = RAFT_ELECTION_MIN.saturating_add(RAFT_HEARTBEAT);
/// With more awake replicas than this, their heartbeats take a fifth of a core, and the node counts as overloaded.
const AWAKE_MAX: usize = 256;
/// From this many awake replicas on, work that no client waits for wakes few others, which leaves headroom for requests.
const CROWDED_AWAKE: usize = 96;
/// An idle leader becomes quiescent after this time, which exceeds any pause within an operation of its state machine.
const QUIESCE_AFTER: Duration = Duration::from_secs(5);
/// The same for a data region on a busy node. Its leader does no work of its own.
const OVERLOADED_QUIESCE_AFTER: Duration = Duration::from_secs(1);
/// After a paced wake-up, a leader stays awake for this long, so that its followers learn the commit index.
const PACED_QUIESCE_AFTER: Duration = RAFT_HEARTBEAT.saturating_mul(2);
/// A follower that has found no leader for this long is parked, and waits as long for its next turn.
pub const PARK_AFTER: Duration = Duration::from_secs(5);
/// Up to this many awake replicas cause no overload, so none is suspended.
const FEW_AWAKE: usize = 32;
/// A timer this late shows a saturated executor. A heartbeat passes through its queue about ten times, and would time out.
pub(crate) const SATURATED_DELAY: Duration = Duration::from_millis(40);
/// A replica that cannot become quiescent is suspended after it has been awake for this long.
const SUSPEND_AFTER: Duration = Duration::from_secs(10);
/// The same on a saturated node.
const SATURATED_SUSPEND_AFTER: Duration = Duration::from_secs(2);

/// The recent activity of a leader without pending requests.
#[derive(Clone, Copy, Debug)]
pub struct Activity {
    /// The time since its state machine's last input or output.
    pub idle_for: Duration,
    /// The time since it was elected or woke.
    pub awake_for: Duration,
    /// Whether only an election or a catch-up woke it.
    pub is_background: bool,
    /// Whether it leads a data region on a node that [quiesces early](Quiescence::quiesces_early).
    pub must_shed_load: bool,
}

impl Activity {
    /// Whether the leader has been idle for long enough to quiesce.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let wait = match self.must_shed_load {
            true => OVERLOADED_QUIESCE_AFTER,
            false => QUIESCE_AFTER,
        };
        let awake_min = if self.is_background {
            PACED_QUIESCE_AFTER
        } else {
            wait
        };
        self.idle_for >= wait && self.awake_for >= awake_min
    }
}

/// Whether a leader may quiesce without its unreachable members, of which `absent_voters` vote.
#[must_use]
pub fn may_quiesce_without(absent_voters: usize, voters: usize) -> bool {
    absent_voters * 2 < voters
}

/// A replica's Raft state.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaStatus {
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Its current term.
    pub term: u64,
    /// Whether it has begun to transfer its leadership of that term.
    pub has_transferred: bool,
    /// Whether a membership change is in progress.
    pub is_joint: bool,
    /// The last entry that it has applied.
    pub applied: Option<LogId>,
    /// The index of the last entry in its log.
    pub last_index: Option<u64>,
}

/// A leader's view of another member.
#[derive(Clone, Copy, Debug)]
pub struct MemberProgress {
    /// The last entry that the member has acknowledged.
    pub matched: Option<LogId>,
    /// The age of the last heartbeat that it has acknowledged.
    pub heartbeat_age: Option<Duration>,
}

impl ReplicaStatus {
    fn has_applied_all(&self) -> bool {
        self.last_index == self.applied.map(|id| id.index)
    }

    /// Whether this replica leads, and has nothing left to send to the `others`.
    pub fn leader_may_quiesce(&self, mut others: impl Iterator<Item = MemberProgress>) -> bool {
        let is_recent = |age| age < 2 * RAFT_HEARTBEAT;
        self.is_leader
            && !self.has_transferred
            && !self.is_joint
            && self.applied.is_some()
            && self.has_applied_all()
            && others
                .all(|it| it.matched == self.applied && it.heartbeat_age.is_some_and(is_recent))
    }

    /// Whether this replica follows, and its log ends with `last` and is applied. A replica that is held back stays awake: it
    /// campaigns, which wakes its leader.
    #[must_use]
    pub fn follower_may_quiesce(&self, last: LogId, is_held_back: bool) -> bool {
        !self.is_leader
            && !is_held_back
            && self.term == last.term
            && self.applied == Some(last)
            && self.has_applied_all()
    }

    /// Whether a quiescent replica may hibernate, once its log is durable. A leadership transfer must end first.
    #[must_use]
    pub fn may_hibernate(&self, quiescent_since: Instant, now: Instant) -> bool {
        now.since(quiescent_since) >= HIBERNATE_AFTER && self.is_at_rest()
    }

    /// Whether its Raft instance holds nothing that hibernation would lose, except for a lease.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        !self.has_transferred && self.has_applied_all()
    }

    /// Whether this replica may stop campaigning until it is needed.
    #[must_use]
    pub fn may_park(&self) -> bool {
        !self.is_leader && !self.is_joint && self.applied.is_some() && self.has_applied_all()
    }
}

/// The last entry of each quiescent group that one node leads and another follows. `L` is the log ID of the wire format.
pub type Heartbeat<L> = BTreeMap<GroupId, L>;

/// The quiescent groups whose leaders are on one peer.
#[derive(Debug)]
struct Followed<L> {
    last_heartbeat: Instant,
    groups: Heartbeat<L>,
}

impl<L> Followed<L> {
    fn is_live(&self, now: Instant) -> bool {
        now.since(self.last_heartbeat) < RAFT_ELECTION_MIN
    }
}

/// The quiescent replicas of one node.
#[derive(Debug)]
pub struct Quiescence<L> {
    replicas: usize,
    quiescent: usize,
    /// The latest eight probes of the executor, with a bit set for each late one.
    late_probes: u8,
    /// The groups whose replicas are not quiescent, or are closed.
    awake: BTreeSet<GroupId>,
    /// Whether those include the master group, which a `const fn` cannot look up.
    is_master_awake: bool,
    /// The groups that this node leads, by the nodes of their followers.
    led: BTreeMap<NodeId, Heartbeat<L>>,
    /// The groups that this node follows, by the nodes of their leaders.
    followed: BTreeMap<NodeId, Followed<L>>,
    /// The groups that this node leads, by the nodes that were unreachable when they became quiescent.
    absent: SortedMap<NodeId, BTreeSet<GroupId>>,
}

impl<L> Default for Quiescence<L> {
    fn default() -> Self {
        Self {
            replicas: 0,
            quiescent: 0,
            late_probes: 0,
            awake: BTreeSet::new(),
            is_master_awake: false,
            led: BTreeMap::new(),
            followed: BTreeMap::new(),
            absent: SortedMap::new(),
        }
    }
}

impl<L: Copy + Eq> Quiescence<L> {
    /// Sets the number of replicas on the node.
    pub const fn set_replica_count(&mut self, replicas: usize) {
        self.replicas = replicas;
    }

    /// Whether the node has enough replicas for them to hibernate, and to quiesce even without followers.
    #[must_use]
    pub const fn is_worthwhile(&self) -> bool {
        self.replicas > FEW_REPLICAS
    }

    /// Whether all regions of the node are quiescent, or nine in ten of many. The master group never is.
    #[must_use]
    pub const fn is_mostly_quiescent(&self) -> bool {
        let awake = self.is_master_awake as usize;
        self.quiescent > 0 && self.quiescent + awake >= self.replicas
            || self.replicas >= MANY_REPLICAS && self.quiescent * 10 >= self.replicas * 9
    }

    /// Whether the node has too many replicas to wake them at once.
    #[must_use]
    pub fn is_paced(&self) -> bool {
        self.replicas > UNPACED_REPLICAS_MAX
    }

    /// Whether too many replicas are awake.
    #[must_use]
    pub const fn is_overloaded(&self) -> bool {
        self.replicas > self.quiescent + AWAKE_MAX || self.is_saturated()
    }

    /// Whether background work must yield. Late timers would show that only after it has woken too many replicas.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.can_shed_load() && self.replicas >= self.quiescent + CROWDED_AWAKE
    }

    /// Whether idle data regions quiesce early. That begins before the node is crowded, so background work keeps its pace.
    #[must_use]
    pub const fn quiesces_early(&self) -> bool {
        self.replicas > self.quiescent + UNPACED_REPLICAS_MAX || self.is_saturated()
    }

    /// Whether enough replicas are awake for their timers to matter.
    #[must_use]
    pub fn can_shed_load(&self) -> bool {
        self.is_paced() && self.replicas > self.quiescent + FEW_AWAKE
    }

    /// Records how late a timer has fired.
    pub fn record_delay(&mut self, delay: Duration) {
        self.late_probes = (self.late_probes << 1) | u8::from(delay >= SATURATED_DELAY);
    }

    /// Whether two of the last three timers were late.
    #[must_use]
    pub const fn is_saturated(&self) -> bool {
        (self.late_probes & 0b111).count_ones() >= 2
    }

    /// Whether a region may campaign only in its turn or for a request. Elections that time out would otherwise repeat, wake
    /// the other voters, and sustain the overload. This outlasts the overload by a few probes.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.is_paced() && self.is_overloaded() || self.is_starved()
    }

    /// Whether a pacing node is short of CPU time: two of the last eight timers were late.
    #[must_use]
    pub fn is_starved(&self) -> bool {
        self.is_paced() && self.late_probes.count_ones() >= 2
    }

    /// Whether a replica that has neither requests nor a way to become quiescent must stop its timers until its turn.
    /// Otherwise late heartbeats cause elections, whose work makes more heartbeats late.
    #[must_use]
    pub fn must_suspend(&self, awake_for: Duration) -> bool {
        let limit = if self.is_saturated() {
            SATURATED_SUSPEND_AFTER
        } else {
            SUSPEND_AFTER
        };
        self.can_shed_load() && awake_for >= limit
    }

    /// How much later than usual a member may have acknowledged a leader that quiesces. Overload delays acknowledgements, and
    /// would otherwise keep awake the groups that cause it.
    #[must_use]
    pub const fn tolerated_delay(&self) -> Duration {
        if self.is_overloaded() {
            QUIESCE_AFTER
        } else {
            Duration::ZERO
        }
    }

    /// Records that a group has become quiescent without its members on these nodes.
    pub fn leave_behind(&mut self, group: GroupId, absent: &[NodeId]) {
        for node in absent {
            self.absent.entry(*node).or_default().insert(group);
        }
    }

    /// A node is reachable. Returns the groups that must wake, because they became quiescent without it.
    pub fn returned(&mut self, node: NodeId) -> BTreeSet<GroupId> {
        self.absent.remove(&node).unwrap_or_default()
    }

    /// Ends a group's dependence on its leader's heartbeats.
    pub fn unfollow(&mut self, group: GroupId) {
        for followed in self.followed.values_mut() {
            followed.groups.remove(&group);
        }
    }

    /// Lists a group that this node leads in the heartbeats to the nodes of its `followers`.
    pub fn lead(&mut self, group: GroupId, last: L, followers: &[NodeId]) {
        for node in followers {
            self.led.entry(*node).or_default().insert(group, last);
        }
    }

    /// Makes a group depend on the heartbeats from the node of its `leader`.
    pub fn follow(&mut self, group: GroupId, last: L, leader: NodeId) {
        self.followed_on(leader).groups.insert(group, last);
    }

    /// Records whether the timers of a group's replica run.
    pub fn set_awake(&mut self, group: GroupId, is_awake: bool) {
        if is_awake {
            self.awake.insert(group);
        } else {
            self.awake.remove(&group);
        }
        self.is_master_awake = self.awake.contains(&GroupId::MASTER);
    }

    /// The groups whose replicas are not quiescent, or are closed.
    #[must_use]
    pub const fn awake(&self) -> &BTreeSet<GroupId> {
        &self.awake
    }

    /// Counts a replica whose timers have stopped.
    pub const fn quiesced(&mut self) {
        self.quiescent += 1;
    }

    /// Forgets a quiescent replica whose timers run again.
    ///
    /// # Panics
    /// Without a matching [`Self::quiesced`].
    pub fn woke(&mut self, group: GroupId) {
        assert!(self.quiescent > 0, "only a quiescent replica wakes");
        self.quiescent -= 1;
        self.set_awake(group, true);
        for groups in self.led.values_mut() {
            groups.remove(&group);
        }
        for groups in self.absent.values_mut() {
            groups.remove(&group);
        }
        self.unfollow(group);
    }

    /// The heartbeat for each peer.
    pub fn heartbeats(&mut self) -> BTreeMap<NodeId, Heartbeat<L>> {
        self.led.retain(|_, groups| !groups.is_empty());
        self.led.clone()
    }

    /// Records a peer's heartbeat if it lists exactly the groups that follow it, and returns whether it does. That is the usual
    /// case, and needs no lookups.
    pub fn receive_unchanged(
        &mut self,
        from: NodeId,
        heartbeat: &Heartbeat<L>,
        now: Instant,
    ) -> bool {
        let followed = self.followed_on(from);
        let is_unchanged = followed.groups == *heartbeat;
        if is_unchanged {
            followed.last_heartbeat = now;
        }
        is_unchanged
    }

    /// Records a peer's heartbeat. Returns the groups that must wake, because it no longer lists their last entry.
    pub fn receive(
        &mut self,
        from: NodeId,
        heartbeat: &Heartbeat<L>,
        now: Instant,
    ) -> Vec<GroupId> {
        let followed = self.followed_on(from);
        followed.last_heartbeat = now;
        let is_stale = |(group, last): &(&GroupId, &L)| heartbeat.get(group) != Some(last);
        followed
            .groups
            .iter()
            .filter(is_stale)
            .map(|(group, _)| *group)
            .collect()
    }

    /// The groups of a peer's heartbeat that are not quiescent here.
    #[must_use]
    pub fn still_awake(&self, from: NodeId, mut heartbeat: Heartbeat<L>) -> Heartbeat<L> {
        if let Some(followed) = self.followed.get(&from) {
            heartbeat.retain(|group, _| !followed.groups.contains_key(group));
        }
        heartbeat
    }

    /// The groups that must wake, because their leader's node has sent no heartbeat for a whole leader lease.
    #[must_use]
    pub fn expired(&self, now: Instant) -> Vec<GroupId> {
        let expired = self.followed.values().filter(|it| !it.is_live(now));
        expired.flat_map(|it| it.groups.keys().copied()).collect()
    }

    /// Whether a quiescent follower's leader still holds its lease. The follower must not vote meanwhile.
    #[must_use]
    pub fn has_live_leader(&self, group: GroupId, now: Instant) -> bool {
        let mut followed = self.followed.values();
        followed.any(|it| it.groups.contains_key(&group) && it.is_live(now))
    }

    fn followed_on(&mut self, node: NodeId) -> &mut Followed<L> {
        self.followed.entry(node).or_insert_with(|| Followed {
            last_heartbeat: Instant::default(),
            groups: Heartbeat::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    const LAST: LogId = LogId::new(3, 20);
    const IDLE_LEADER: ReplicaStatus = ReplicaStatus {
        is_leader: true,
        term: 3,
        has_transferred: false,
        is_joint: false,
        applied: Some(LAST),
        last_index: Some(20),
    };
    const CAUGHT_UP: MemberProgress = MemberProgress {
        matched: Some(LAST),
        heartbeat_age: Some(RAFT_HEARTBEAT),
    };

    #[test]
    fn a_leader_quiesces_only_with_nothing_left_to_send() {
        let may = |change: fn(&mut ReplicaStatus, &mut MemberProgress)| {
            let (mut status, mut member) = (IDLE_LEADER, CAUGHT_UP);
            change(&mut status, &mut member);
            status.leader_may_quiesce([CAUGHT_UP, member].into_iter())
        };
        assert!(may(|_, _| {}));
        assert!(!may(|status, _| status.is_leader = false));
        assert!(!may(|status, _| status.has_transferred = true));
        assert!(!may(|status, _| status.is_joint = true));
        assert!(!may(|status, _| status.last_index = Some(21)));
        assert!(!may(|_, member| member.matched = Some(LogId::new(3, 19))));
        assert!(!may(
            |_, member| member.heartbeat_age = Some(RAFT_HEARTBEAT * 2)
        ));
        assert!(!may(|_, member| member.heartbeat_age = None));
    }

    #[test]
    fn an_absent_minority_is_caught_up_once_after_its_return() {
        assert!(may_quiesce_without(1, 3) && may_quiesce_without(2, 5));
        assert!(!may_quiesce_without(2, 3) && !may_quiesce_without(1, 2));
        let mut node = Quiescence::<u64>::default();
        for group in [1, 2].map(GroupId) {
            node.leave_behind(group, &[NodeId(3)]);
            node.quiesced();
        }
        node.woke(GroupId(1));
        assert!(node.returned(NodeId(2)).is_empty());
        assert_eq!(node.returned(NodeId(3)), BTreeSet::from([GroupId(2)]));
        assert!(node.returned(NodeId(3)).is_empty());
    }

    #[test]
    fn background_work_and_overload_shorten_the_time_awake() {
        let is_idle = |idle_ms, awake_ms, is_background, must_shed_load| {
            let [idle_for, awake_for] = [idle_ms, awake_ms].map(Duration::from_millis);
            Activity {
                idle_for,
                awake_for,
                is_background,
                must_shed_load,
            }
            .is_idle()
        };
        assert!(is_idle(5000, 5000, false, false) && !is_idle(5000, 4999, false, false));
        assert!(is_idle(5000, 400, true, false) && !is_idle(4999, 400, true, false));
        assert!(is_idle(1000, 1000, false, true) && !is_idle(999, 1000, false, true));
    }

    #[test]
    fn repeated_delays_suspend_replicas_until_few_are_awake() {
        let mut node = Quiescence::<u64>::default();
        node.set_replica_count(100);
        let suspends = [900, 0, 0, 50, 50, 0, 0].map(|delay| {
            node.record_delay(Duration::from_millis(delay));
            node.must_suspend(SATURATED_SUSPEND_AFTER)
        });
        assert_eq!(suspends, [false, false, false, false, true, true, false]);
        assert!(node.is_throttled());
        (0..5).for_each(|_| node.record_delay(Duration::ZERO));
        assert!(!node.is_throttled());
        while node.must_suspend(SUSPEND_AFTER) {
            node.quiesced();
        }
        assert_eq!(node.quiescent, 100 - FEW_AWAKE);
    }

    #[test]
    fn a_follower_quiesces_only_at_its_leaders_last_entry() {
        let follower = ReplicaStatus {
            is_leader: false,
            ..IDLE_LEADER
        };
        assert!(follower.follower_may_quiesce(LAST, false));
        assert!(!follower.follower_may_quiesce(LAST, true));
        assert!(!follower.follower_may_quiesce(LogId::new(3, 21), false));
        assert!(
            !ReplicaStatus {
                term: 4,
                ..follower
            }
            .follower_may_quiesce(LAST, false)
        );
        assert!(!IDLE_LEADER.follower_may_quiesce(LAST, false));
    }

    #[test]
    fn hibernation_waits_out_the_lease_and_never_follows_a_transfer() {
        let (since, due) = (Instant(0), Instant(0) + HIBERNATE_AFTER);
        let transferred = ReplicaStatus {
            has_transferred: true,
            ..IDLE_LEADER
        };
        assert!(IDLE_LEADER.may_hibernate(since, due));
        assert!(!IDLE_LEADER.may_hibernate(Instant(1), due));
        assert!(!transferred.may_hibernate(since, due));
    }

    /// One node leads six groups, another follows them, and heartbeats get lost.
    #[test]
    fn a_follower_has_a_live_leader_exactly_while_a_recent_heartbeat_lists_it() {
        let (leader_node, follower_node) = (NodeId(1), NodeId(2));
        for seed in polyfs_seeds::wanted(0..100) {
            let (mut rng, mut now) = (Rng::new(seed), Instant(0));
            let (mut leader, mut follower) = (Quiescence::default(), Quiescence::default());
            let (mut led, mut delivered) = (Heartbeat::new(), (now, Heartbeat::new()));
            for step in 0..200_u64 {
                now = now + RAFT_ELECTION_MIN / 4;
                let group = GroupId(rng.below(6));
                if led.remove(&group).is_some() {
                    leader.woke(group);
                }
                if rng.one_in(2) {
                    leader.lead(group, step, &[follower_node]);
                    leader.quiesced();
                    led.insert(group, step);
                }
                let heartbeat = leader.heartbeats().remove(&follower_node);
                assert_eq!(heartbeat.clone().unwrap_or_default(), led, "seed {seed}");
                if let Some(heartbeat) = heartbeat.filter(|_| rng.one_in(3)) {
                    delivered = (now, heartbeat.clone());
                    for stale in follower.receive(leader_node, &heartbeat, now) {
                        follower.woke(stale);
                    }
                    for (group, last) in follower.still_awake(leader_node, heartbeat) {
                        follower.follow(group, last, leader_node);
                        follower.quiesced();
                    }
                }
                let is_recent = now.since(delivered.0) < RAFT_ELECTION_MIN;
                for group in (0..6).map(GroupId) {
                    let is_listed = is_recent && delivered.1.contains_key(&group);
                    assert_eq!(
                        follower.has_live_leader(group, now),
                        is_listed,
                        "seed {seed}"
                    );
                }
                for expired in follower.expired(now) {
                    follower.woke(expired);
                }
                let quiescent = if is_recent { delivered.1.len() } else { 0 };
                assert_eq!(follower.quiescent, quiescent, "seed {seed}");
            }
        }
    }
}
