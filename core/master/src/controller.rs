//! The controller decides how each group reaches its target replicas (P2).
//!
//! It tracks liveness by heartbeats and chooses each group's next step. All progress follows from the replicated state and the
//! heartbeats, so a new master continues where the last one stopped. It performs no I/O: it outputs proposals for the master
//! group and directives for nodes, and both may be lost or duplicated.
//!
//! Growing, shrinking and repairing use the same steps. A replica is placed (a proposal), then created and added as a learner
//! (directives). Once it has caught up, one joint change makes the wanted set the voters. A former member is unplaced (a
//! proposal) and destroyed (a directive). A move also marks one replica as leaving.
//!
//! Each pass builds a `survey` of the cluster, in time about linear in the number of replicas, and `decide` turns it into
//! outputs. In a large cluster, that runs on a copy of the controller: see [`Pass`].

mod absences;
mod admin;
mod commit_sources;
mod conditions;
mod copies;
mod decide;
mod encryption_checks;
mod formation;
mod free_space;
pub mod health;
mod heartbeats;
mod idleness;
mod lag;
mod leaders;
mod level;
mod locality;
mod margins;
mod members;
mod mount_problems;
mod mounts;
mod moves;
mod pass;
mod policy_checks;
mod quorums;
mod shared_pools;
mod shortages;
#[cfg(test)]
mod sim_tests;
mod splits;
mod stalls;
mod survey;
mod transfers;
mod uplinks;
mod volume_health;
mod witnesses;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::condition::Condition;
pub use polyfs_schema::heartbeat::{
    Directive, LeaderReport, MemberReport, NodeReport, ReplicaReport, ReplicaTerms, SpaceShortage,
    Weight,
};
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId, SessionId, VolumeId};
use polyfs_schema::limits::{DEAD_AFTER, UNPACED_REPLICAS_MAX};
use polyfs_schema::messages::{HealthReason, List};
use polyfs_schema::request::Space;
pub use polyfs_schema::split::Measure;
use polyfs_schema::split::Split;
use polyfs_schema::status::{Vitals, is_low_on_space};
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::writer::{CommitCount, WriteCount};
#[cfg(test)]
use polyfs_schema::{ids::Epoch, master_log::Role, place::Places, split::Birth};

pub use self::free_space::FreeSpace;
pub use self::pass::{Decisions, Pass};
use super::domains::Domains;
use super::entry::Entry;
use super::state::MasterState;
pub use polyfs_schema::handshake::MountInfo;
pub use polyfs_schema::heartbeat::CATCH_UP_ENTRIES;

/// A node with a heartbeat this recent is alive: it may get replicas and votes.
pub const ALIVE_WITHIN: Duration = Duration::from_secs(5);
/// The time between two passes. Each pass repeats the outputs that have had no effect yet.
pub const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// The same after a pass without outputs, from [`MANY_GROUPS`] on. Passes are then most of an idle master's work, and
/// would slow a long queue of elections.
const IDLE_PASS_INTERVAL: Duration = Duration::from_secs(3);
/// From this many groups on, a survey takes several milliseconds.
pub const MANY_GROUPS: usize = 1000;
/// A member is lost once its live node has not reported it for this long (P1). So is one that has been suspect for this long,
/// if its group has a quorum without it (P10).
pub const LOST_AFTER: Duration = Duration::from_secs(30);
/// The most groups, nodes or mounts that one message lists.
const NAMED_MAX: usize = 8;

/// An input of the controller.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed, or the state changed.
    Tick,
    /// The node-level figures of a heartbeat. They precede its report.
    Vitals(NodeId, Vitals),
    /// A node's heartbeat.
    Report(NodeReport),
    /// A mount has missed a renewal. Repeated until its session ends.
    MountOverdue,
    /// The terms of a node's replicas; before its report.
    Terms(NodeId, ReplicaTerms),
    /// A mount has opened or renewed a session.
    Mount(SessionId, MountInfo),
    /// A mount has closed its session and will not open another.
    Unmounted(SessionId),
    /// A node has measured its uplink as slow, in bytes per second. Repeated with each heartbeat.
    SlowUplink(NodeId, u64),
    /// A node's replicas wait for disk space. Repeated with each heartbeat, after its vitals.
    Shortage(NodeId, SpaceShortage),
}

/// An output of the controller. It may be lost, and is repeated while it is needed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Propose an entry to the master group.
    Propose(Entry),
    /// Send a directive to a node.
    Direct(NodeId, Directive),
}

/// The controller of one master, for one term. A clone shares the replicas' reports.
#[derive(Clone)]
pub struct Controller {
    since: Instant,
    next_pass: Instant,
    passes: usize,
    /// Whether the caller runs the passes of a large cluster.
    detaches_passes: bool,
    idleness: idleness::Idleness,
    /// The time of each node's last heartbeat, and its replicas sorted by group.
    heartbeats: SortedMap<NodeId, (Instant, Arc<[ReplicaReport]>)>,
    delta_bases: SortedMap<NodeId, heartbeats::DeltaBase>,
    /// The nodes without a heartbeat so far, and when this master first knew of them.
    unreported: SortedMap<NodeId, Instant>,
    vitals: BTreeMap<NodeId, Vitals>,
    conditions: conditions::Conditions,
    boot_ids: SortedMap<NodeId, u128>,
    locality: locality::Locality,
    commit_sources: commit_sources::CommitSources,
    /// The regions of pools that have sealed blocks, in order.
    sealed: Vec<GroupId>,
    lag: lag::Lag,
    stalls: stalls::Stalls,
    /// The groups that each node led in its last heartbeat.
    claims: SortedSet<(GroupId, NodeId)>,
    /// The highest term in which each group has reported a leader.
    terms: SortedMap<GroupId, u64>,
    /// From each node's last heartbeat.
    replica_terms: SortedMap<NodeId, Arc<ReplicaTerms>>,
    transfers: transfers::TransferAttempts,
    mounts: mounts::Mounts,
    uplinks: uplinks::Uplinks,
    absences: absences::PendingAbsences,
    formation: formation::Formation,
    shortages: shortages::Shortages,
    drops: margins::Drops,
    /// Each region's last reported size. A new leader takes a while to measure it.
    weights: SortedMap<GroupId, Weight>,
    /// Splits that were reported since the last pass and are not in the state.
    splits: SortedMap<GroupId, Split>,
    /// Placed replicas that are missing or suspect, and since when.
    faults: SortedMap<ReplicaId, (ReplicaFault, Instant)>,
    /// Replicas that are receiving a snapshot: when that was first reported, and the bytes received by then.
    receiving: SortedMap<ReplicaId, (Instant, u64)>,
    /// Recent requests to transfer leadership: their time and target.
    transferred: SortedMap<GroupId, (Instant, NodeId)>,
    /// The groups that have recently got a new leader or been split, and when.
    newly_led: SortedMap<GroupId, Instant>,
    /// When a group last got a leader other than by a requested transfer. This master's own election counts.
    last_election: Instant,
    /// The groups that had no leader in the last pass, and since when.
    leaderless: SortedMap<GroupId, Instant>,
    overdue: leaders::OverduePeriod,
    /// The setting, as of the last pass.
    dead_after: Duration,
    /// The nodes that are marked dead or removed, as of the last pass.
    dead_or_removed: SortedSet<NodeId>,
    /// The unreachable nodes whose address a newer, live node has, with that node. As of the last pass.
    replaced: SortedMap<NodeId, NodeId>,
    outputs: VecDeque<Output>,
}

/// A fault of a replica on a live node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReplicaFault {
    /// Its node does not report it, because it was retired.
    Missing,
    /// It serves requests from a disk that failed a sync.
    Suspect,
}

/// A node's liveness, according to its heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    /// It has sent a heartbeat recently.
    Alive,
    /// It has sent no heartbeat recently, or none to this master.
    Silent,
    /// It has been unreachable for `dead_after`, or was removed or wiped. Its replicas are replaced if other nodes can take them.
    Dead,
}

impl Controller {
    /// Creates the controller of a new master. It measures the time without a heartbeat from `now`.
    #[must_use]
    pub const fn new(now: Now) -> Self {
        Self {
            since: now.mono,
            next_pass: now.mono,
            passes: 0,
            detaches_passes: false,
            idleness: idleness::Idleness::new(now.mono),
            heartbeats: SortedMap::new(),
            delta_bases: SortedMap::new(),
            unreported: SortedMap::new(),
            vitals: BTreeMap::new(),
            conditions: conditions::Conditions::NONE,
            boot_ids: SortedMap::new(),
            locality: locality::Locality::NONE,
            commit_sources: commit_sources::CommitSources::NONE,
            sealed: Vec::new(),
            lag: lag::Lag::NONE,
            stalls: stalls::Stalls::NONE,
            replaced: SortedMap::new(),
            claims: SortedSet::new(),
            terms: SortedMap::new(),
            replica_terms: SortedMap::new(),
            transfers: transfers::TransferAttempts::NONE,
            mounts: mounts::Mounts::NONE,
            uplinks: uplinks::Uplinks::NONE,
            absences: absences::PendingAbsences::NONE,
            formation: formation::Formation::NONE,
            shortages: shortages::Shortages::NONE,
            drops: margins::Drops::NONE,
            weights: SortedMap::new(),
            splits: SortedMap::new(),
            receiving: SortedMap::new(),
            transferred: SortedMap::new(),
            newly_led: SortedMap::new(),
            last_election: now.mono,
            leaderless: SortedMap::new(),
            overdue: leaders::OverduePeriod::NONE,
            dead_after: DEAD_AFTER,
            dead_or_removed: SortedSet::new(),
            faults: SortedMap::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Handles one input against the applied state. Drain [`Self::poll_output`] afterwards.
    pub fn handle_input(&mut self, now: Now, state: &MasterState, input: Input) {
        if self.is_change(now.mono, &input) {
            self.idleness.note_change(now.mono);
        }
        match input {
            Input::Tick => {}
            Input::MountOverdue => self.overdue.extend(now.mono),
            Input::Vitals(node, vitals) => self.record_vitals(now, node, vitals),
            Input::SlowUplink(node, rate) => self.uplinks.record(now.mono, node, rate),
            Input::Shortage(node, shortage) => self.shortages.record(node, shortage),
            Input::Terms(node, terms) => drop(self.replica_terms.insert(node, terms.into())),
            Input::Mount(session, info) => self.mounts.record(now.mono, session, info),
            Input::Unmounted(session) => self.mounts.unmounted(session),
            Input::Report(report) => {
                if state.nodes.contains_key(&report.node) {
                    self.record_report(now.mono, state, report);
                }
            }
        }
        if now.mono >= self.next_pass && !self.is_detached(state) {
            self.next_pass = self.formation.next_pass(now.mono, state);
            self.run_pass(now.mono, state);
            self.propose_absences(now, state);
            if state.groups.len() >= MANY_GROUPS && self.outputs.is_empty() && self.may_rest() {
                self.next_pass = now.mono + IDLE_PASS_INTERVAL;
            }
        }
    }

    /// Whether an input may alter the next pass at once. [`Self::record_report`] compares reports.
    fn is_change(&self, now: Instant, input: &Input) -> bool {
        match input {
            Input::MountOverdue | Input::Shortage(..) => true,
            Input::Vitals(node, vitals) => {
                let before = self.vitals.get(node);
                self.silence(now, *node) >= ALIVE_WITHIN
                    || before.is_some_and(|it| idleness::is_significant(it, vitals))
            }
            Input::Terms(node, terms) => {
                let before = self.replica_terms.get(node);
                before.is_some_and(|it| **it != *terms)
            }
            Input::Tick
            | Input::Report(_)
            | Input::Mount(..)
            | Input::Unmounted(_)
            | Input::SlowUplink(..) => false,
        }
    }

    fn propose_absences(&mut self, now: Now, state: &MasterState) {
        let absences = self.absences.entries(now.wall, state);
        self.outputs
            .extend(absences.into_iter().map(Output::Propose));
    }

    /// Whether a pass without outputs may be followed by [`IDLE_PASS_INTERVAL`].
    fn may_rest(&self) -> bool {
        self.newly_led.is_empty() || self.leaderless.len() > UNPACED_REPLICAS_MAX
    }

    /// Records the boot ID of a node's kernel. Repeated with each heartbeat.
    pub fn record_boot_id(&mut self, node: NodeId, id: u128) {
        self.boot_ids.insert(node, id);
    }

    /// Records the verdict of a node's failure detector. Repeated with each heartbeat.
    pub fn record_condition(&mut self, now: Instant, node: NodeId, condition: Condition) {
        if self.conditions.of(node).map(|it| it.fitness) != Some(condition.fitness) {
            self.idleness.note_change(now);
        }
        if self.conditions.record(now, node, condition) {
            // Its leaders must leave at once.
            self.next_pass = self.next_pass.min(now);
        }
    }

    /// The reason that names a node as an outlier, and whether that degrades the cluster.
    pub(crate) fn outlier_reason(
        &self,
        now: Instant,
        node: NodeId,
        address: &str,
    ) -> Option<(HealthReason, bool)> {
        self.conditions.reason(now, node, address)
    }

    /// Sets the regions of pools that have sealed blocks, in ascending order. No copy of those is complete.
    pub fn set_sealed(&mut self, regions: Vec<GroupId>) {
        self.sealed = regions;
    }

    /// Records a node's counts of writes, by which local volumes follow their writers.
    pub fn count_writes(&mut self, counts: &[WriteCount]) {
        counts.iter().for_each(|count| self.locality.count(count));
    }

    /// Records a node's counts of commits, by which leaders follow their writers.
    pub fn count_commits(&mut self, now: Instant, counts: &[CommitCount]) {
        if self.commit_sources.record(now, counts) {
            self.next_pass = self.next_pass.min(now);
        }
    }

    /// Runs before the same heartbeat's report ends the node's silence.
    fn record_vitals(&mut self, now: Now, node: NodeId, vitals: Vitals) {
        let silence = self.silence(now.mono, node);
        if absences::is_absence(silence, self.vitals.get(&node), &vitals) {
            self.absences.record(node, now.wall);
        }
        self.vitals.insert(node, vitals);
        self.shortages.clear(node);
    }

    fn record_report(&mut self, now: Instant, state: &MasterState, report: NodeReport) {
        let NodeReport { node, mut replicas } = report;
        replicas.compact_sort_by_key(|held| held.group);
        self.delta_bases.remove(&node);
        let before = self.heartbeats.remove(&node).map(|(_, before)| before);
        if before.is_none()
            && let Some(pass) = self.formation.node_arrived(now, state)
        {
            self.next_pass = self.next_pass.min(pass);
        }
        let before = before.unwrap_or_default();
        if *before != *replicas {
            self.idleness.note_change(now);
        }
        if !led(&before).eq(led(&replicas)) {
            self.note_new_leaders(now, node, &replicas);
            for group in led(&before) {
                self.claims.remove(&(group, node));
            }
            self.claims
                .extend(led(&replicas).map(|group| (group, node)));
        }
        for held in &replicas {
            if let Some(leader) = &held.leader {
                let term = self.terms.entry(held.group).or_default();
                *term = leader.term.max(*term);
            }
            if let Some(weight) = held.leader.as_ref().and_then(|leader| leader.weight) {
                let known = self.weights.entry(held.group).or_insert(weight);
                if weight.epoch >= known.epoch {
                    *known = weight;
                }
            }
            if let Some(split) = &held.split
                && state.groups.get(&held.group).map(|group| group.epoch) == Some(split.epoch)
                && self.splits.insert(held.group, split.clone()).is_none()
            {
                let children = split.cuts.iter().map(|(_, birth)| birth.group);
                self.newly_led
                    .extend(children.chain([held.group]).map(|group| (group, now)));
                // This cannot wait for the next pass: other regions find the children through the master's map.
                let (group, split) = (held.group, split.clone());
                self.outputs
                    .push_back(Output::Propose(Entry::Split { group, split }));
            }
        }
        self.heartbeats.insert(node, (now, replicas.into()));
    }

    /// Must run before this report's claims are recorded.
    fn note_new_leaders(&mut self, now: Instant, node: NodeId, replicas: &[ReplicaReport]) {
        for held in replicas {
            let is_new = |_: &&LeaderReport| !self.claims.contains(&(held.group, node));
            let Some(leader) = held.leader.as_ref().filter(is_new) else {
                continue;
            };
            self.newly_led.insert(held.group, now);
            self.transfers.leader_changed(held.group, node);
            let target = self.transferred.get(&held.group).map(|(_, target)| *target);
            // A split's child has its first leader without an election.
            if target != Some(node) && leader.term > 1 {
                self.last_election = now;
            }
        }
    }

    fn run_pass(&mut self, now: Instant, state: &MasterState) {
        self.refresh(now, state);
        self.passes = self.passes.wrapping_add(1);
        let decisions = self.decide(now, state);
        self.splits.clear();
        self.outputs.clear();
        self.adopt(now, decisions);
    }

    /// Follows the state's nodes and settings, and expires old records. It visits each node, but not each group.
    fn refresh(&mut self, now: Instant, state: &MasterState) {
        self.dead_after = state.chosen().dead_after;
        let dead_or_removed = state.dead.iter().chain(state.removed.keys());
        self.dead_or_removed = dead_or_removed.copied().collect();
        self.heartbeats
            .retain(|node, _| state.nodes.contains_key(node));
        self.delta_bases
            .retain(|node, _| self.heartbeats.contains_key(node));
        let unreported = state
            .nodes
            .keys()
            .filter(|node| !self.heartbeats.contains_key(node));
        let unreported = unreported.map(|node| (*node, now - self.silence(now, *node)));
        self.unreported = unreported.collect();
        self.vitals.retain(|node, _| state.nodes.contains_key(node));
        self.conditions
            .retain(|node| state.nodes.contains_key(node));
        self.replica_terms
            .retain(|node, _| state.nodes.contains_key(node));
        self.boot_ids
            .retain(|node, _| state.nodes.contains_key(node));
        if state.header.last_volume.follows_a_pool() && self.terms.len() > state.groups.len() {
            // The child of an unrecorded split must keep its term, and is still reported.
            let is_reported = |group| {
                self.heartbeats
                    .values()
                    .any(|(_, all)| !of_group(all, group).is_empty())
            };
            self.terms
                .retain(|group, _| state.groups.contains_key(group) || is_reported(*group));
            self.weights
                .retain(|group, _| self.terms.contains_key(group));
        }
        self.replaced = self.find_replaced(now, state);
        self.transfers.expire(now);
        self.uplinks.expire(now);
        self.mounts.refresh(now, state);
        self.locality.refresh(now, state);
        self.commit_sources.expire(now);
        self.transferred
            .retain(|_, (at, _)| now.since(*at) < leaders::COOL_DOWN);
        self.newly_led
            .retain(|_, at| now.since(*at) < leaders::NEW_LEADER_PERIOD);
    }

    /// The next output. The next pass may discard those that were not fetched.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The deadline for the next tick, and its purpose.
    #[must_use]
    pub const fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Some((self.next_pass, "run the next pass"))
    }

    /// Whether a new cluster is getting its first replicas. Passes are then far less than [`PASS_INTERVAL`] apart.
    #[must_use]
    pub const fn is_forming(&self) -> bool {
        self.formation.is_active()
    }

    /// A node's liveness.
    #[must_use]
    pub fn liveness(&self, now: Instant, node: NodeId) -> Liveness {
        let silence = self.silence(now, node);
        if silence < ALIVE_WITHIN && self.heartbeats.contains_key(&node) {
            Liveness::Alive
        } else if self.has_timed_out(now, node) || self.replaced.contains_key(&node) {
            Liveness::Dead
        } else {
            Liveness::Silent
        }
    }

    fn has_timed_out(&self, now: Instant, node: NodeId) -> bool {
        self.silence(now, node) >= self.dead_after || self.dead_or_removed.contains(&node)
    }

    /// A wiped host rejoins as a new node at its old address. A node that has restarted may just have moved there.
    fn find_replaced(&self, now: Instant, state: &MasterState) -> SortedMap<NodeId, NodeId> {
        let (mut newer, mut replaced) = (SortedMap::new(), SortedMap::new());
        for (id, node) in state.nodes.iter().rev() {
            if self.liveness(now, *id) == Liveness::Alive {
                newer.insert(&node.address, (*id, node.boot));
            } else if let Some((successor, boot)) = newer.get(&node.address)
                && (boot.0 <= 1 || self.replaced.get(id) == Some(successor))
            {
                replaced.insert(*id, *successor);
            }
        }
        replaced
    }

    pub(crate) fn domains(&self, state: &MasterState) -> Domains {
        Domains::of_members(state, &self.boot_ids)
    }

    /// Whether a volume's buffered writes may not fit, even if those of the shared regions do.
    #[must_use]
    pub fn is_pool_low_on_space(
        &self,
        now: Instant,
        state: &MasterState,
        volume: VolumeId,
    ) -> bool {
        state.pool_policy(volume).is_some_and(|policy| {
            let vitals = self
                .tier_vitals(now, state, policy.disks.as_deref())
                .map(|(_, it)| it);
            (policy.disks.is_some() || policy.replicas < state.chosen().replicas)
                && is_low_on_space(vitals, policy.replicas)
        })
    }

    /// The vitals of the live storage nodes that have the tag if one is given.
    pub fn tier_vitals(
        &self,
        now: Instant,
        state: &MasterState,
        tag: Option<&str>,
    ) -> impl Iterator<Item = (NodeId, &Vitals)> {
        let all = self.vitals.iter().map(|(node, vitals)| (*node, vitals));
        all.filter(move |(node, _)| {
            self.liveness(now, *node) == Liveness::Alive
                && state.has_tag(*node, tag)
                && !state.is_copy_only(*node)
                && !state.is_witness(*node)
        })
    }

    /// The time since a node's last heartbeat, or since this master first knew of it.
    fn silence(&self, now: Instant, node: NodeId) -> Duration {
        let heartbeats = self.heartbeats.get(&node).map(|(at, _)| at);
        let since = heartbeats.or_else(|| self.unreported.get(&node));
        since.map_or(Duration::ZERO, |since| now.since(*since))
    }

    /// Status notes about the nodes that leaders or new replicas avoid. They do not degrade the cluster.
    pub(super) fn avoided_nodes(&self, state: &MasterState) -> Vec<HealthReason> {
        let slow = self
            .uplinks
            .confirmed()
            .filter(|(node, _)| state.nodes.contains_key(node));
        let slow: Vec<String> = slow
            .map(|(node, rate)| format!("{node} ({:.1} Mbit/s)", rate as f64 / 125_000.0))
            .collect();
        let away: Vec<NodeId> = state
            .voting_nodes()
            .map(|(node, _)| node)
            .filter(|node| state.is_often_away(*node))
            .collect();
        let mut notes = Vec::new();
        if !slow.is_empty() {
            let nodes = abridged(slow).to_string();
            notes.push(HealthReason::SlowUplinks { nodes });
        }
        if !away.is_empty() {
            let nodes = abridged(away);
            notes.push(HealthReason::OftenAway { nodes });
        }
        notes
    }

    /// The figures in each node's last heartbeat.
    #[must_use]
    pub const fn vitals(&self) -> &BTreeMap<NodeId, Vitals> {
        &self.vitals
    }

    /// The bytes in one replica of all metadata regions, as last reported. They include the content of small files.
    #[must_use]
    pub fn metadata_bytes(&self, state: &MasterState) -> u64 {
        let regions = state
            .groups
            .iter()
            .filter(|(_, group)| matches!(group.region, Some((Space::Meta, _))));
        regions
            .filter_map(|(id, _)| Some(self.weights.get(id)?.bytes))
            .fold(0, u64::saturating_add)
    }

    /// The recent report of a group's leader, if it has the highest term ever reported. A deposed leader does not know the
    /// members that were added after it, so it is ignored even if its successor has died.
    #[must_use]
    pub fn leader(
        &self,
        now: Instant,
        group: GroupId,
    ) -> Option<(NodeId, ReplicaId, &LeaderReport)> {
        let claims = self.claims.range((group, NodeId(0))..);
        let claims = claims.take_while(|(of, _)| *of == group);
        let fresh = claims.filter_map(|(_, node)| {
            let (at, replicas) = self.heartbeats.get(node)?;
            let mut held = of_group(replicas, group).iter();
            let leader = held.find_map(|held| Some((*node, held.replica, held.leader.as_ref()?)));
            leader.filter(|_| now.since(*at) < ALIVE_WITHIN)
        });
        let last = fresh.max_by_key(|(_, _, leader)| leader.term)?;
        let is_deposed = self.terms.get(&group) > Some(&last.2.term);
        (!is_deposed).then_some(last)
    }
}

/// The first few of `items` for a message, and the number of the rest.
pub(crate) fn abridged<T>(items: Vec<T>) -> List<T> {
    List::abridged(items, NAMED_MAX)
}

/// The groups that these replicas lead.
fn led(replicas: &[ReplicaReport]) -> impl Iterator<Item = GroupId> {
    let leaders = replicas.iter().filter(|held| held.leader.is_some());
    leaders.map(|held| held.group)
}

/// The reports of one group. `replicas` must be sorted by group.
fn of_group(replicas: &[ReplicaReport], group: GroupId) -> &[ReplicaReport] {
    let rest = &replicas[replicas.partition_point(|held| held.group < group)..];
    &rest[..rest.iter().take_while(|held| held.group == group).count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blank_learner_gets_no_vote_however_short_the_log() {
        let member = |id, role, matched| MemberReport {
            replica: ReplicaId(id),
            role,
            matched,
        };
        let report = |matched| LeaderReport {
            term: 1,
            last_log: 3,
            joint: false,
            members: alloc::vec![member(1, Role::Voter, 3), member(2, Role::Learner, matched)],
            weight: None,
        };
        let (from, to) = ([ReplicaId(1)].into(), [ReplicaId(2)].into());
        assert!(report(2).may_change(&from, &to));
        assert!(
            !report(0).may_change(&from, &to),
            "the learner has an empty log"
        );
    }
}
