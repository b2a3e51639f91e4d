//! The controller: what the master does so that every group has its replicas (DESIGN section 4, P2).
//!
//! Owns liveness by reports and the decision of the next step for each group. All progress is derived from the
//! replicated state and the reports, so the next leader goes on where this one stopped. Deliberately carries nothing
//! out: proposals go to group 0, directives to nodes, and both may be lost or come twice.
//!
//! One primitive grows, shrinks and repairs: place a replica (proposal), create it and add it as a learner
//! (directives), and when it has caught up change the voters to the wanted set in one joint change (directive); what is
//! no member any more is unplaced (proposal) and destroyed (directive). A move is the same, with a replica marked as
//! leaving.
//!
//! A look is one `survey` of everything, about linear in the number of replicas, and then what `decide` makes of it.

mod absences;
mod admin;
mod decide;
pub mod health;
mod leaders;
mod level;
mod members;
mod mounts;
mod moves;
mod quorums;
#[cfg(test)]
mod sim_tests;
mod splits;
mod survey;
mod transfers;
mod uplinks;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use core::time::Duration;

pub use polyfs_schema::heartbeat::{
    Directive, LeaderReport, MemberReport, NodeReport, ReplicaReport, ReplicaTerms, Weight,
};
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId, SessionId};
use polyfs_schema::limits::DEAD_AFTER;
use polyfs_schema::messages::{HealthReason, List};
use polyfs_schema::planted;
use polyfs_schema::request::Space;
pub use polyfs_schema::split::Measure;
use polyfs_schema::split::Split;
use polyfs_schema::status::Vitals;
use polyfs_schema::time::{Instant, Now};
#[cfg(test)]
use polyfs_schema::{ids::Epoch, master_log::Role, place::Places, split::Birth};

pub use self::mounts::MountInfo;
use super::entry::Entry;
use super::state::MasterState;
pub use polyfs_schema::heartbeat::CATCH_UP_ENTRIES;

/// A node heard within this is alive: it may get replicas and votes.
pub const ALIVE_WITHIN: Duration = Duration::from_secs(5);
/// How often the controller looks at everything, and repeats what seems not to have arrived.
pub const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// A member that its own node, which is heard, does not report for this long is lost: retired (P1). One that it reports
/// as suspect for this long counts as lost where the others can do without it (P10).
pub const LOST_AFTER: Duration = Duration::from_secs(30);
/// Groups, nodes or mounts that one message lists.
const NAMED_MAX: usize = 8;

/// The former name of [`PASS_INTERVAL`].
pub use self::PASS_INTERVAL as LOOK_EVERY;

/// What happens to the controller.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed, or the state changed.
    Tick,
    /// What a node says of itself; before its report.
    Vitals(NodeId, Vitals),
    /// A node's heartbeat.
    Report(NodeReport),
    /// Some mount has missed a renewal; said again and again until its session is over.
    MountOverdue,
    /// The terms of a node's replicas; before its report. Nodes send them from feature level 3 on.
    Terms(NodeId, ReplicaTerms),
    /// A mount has opened or renewed a session.
    Mount(SessionId, MountInfo),
    /// A mount has closed its session and will not open another.
    Unmounted(SessionId),
    /// A node has measured its uplink as slow, in bytes per second. Repeated with each heartbeat.
    SlowUplink(NodeId, u64),
}

/// What the controller wants. Either may be lost; it comes again while it is still needed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Propose to group 0.
    Propose(Entry),
    /// Tell a node.
    Direct(NodeId, Directive),
}

/// The machine of one term of one master.
pub struct Controller {
    since: Instant,
    next_pass: Instant,
    passes: usize,
    /// When each node reported last, and what, sorted by groups.
    heartbeats: BTreeMap<NodeId, (Instant, Vec<ReplicaReport>)>,
    /// The nodes that have not reported yet, and since when they are known to this master.
    unreported: BTreeMap<NodeId, Instant>,
    vitals: BTreeMap<NodeId, Vitals>,
    /// Who said in its last report that it leads what.
    claims: BTreeSet<(GroupId, NodeId)>,
    /// The highest in which each group was said to be led.
    terms: BTreeMap<GroupId, u64>,
    /// From each node's last heartbeat.
    replica_terms: BTreeMap<NodeId, ReplicaTerms>,
    transfers: transfers::TransferAttempts,
    mounts: mounts::Mounts,
    uplinks: uplinks::Uplinks,
    absences: absences::PendingAbsences,
    /// The last that was heard of each region's size: a new leader takes a while to weigh it.
    weights: BTreeMap<GroupId, Weight>,
    /// Reported since the last look, and not in the state.
    splits: BTreeMap<GroupId, Split>,
    /// Placed replicas that their nodes do not report, or report as suspect, and since when.
    faults: BTreeMap<ReplicaId, (ReplicaFault, Instant)>,
    /// Replicas that are being filled: since when that is known, and how many bytes they had then.
    receiving: BTreeMap<ReplicaId, (Instant, u64)>,
    /// Leaders that were told lately to hand over: when, and to which node.
    transferred: BTreeMap<GroupId, (Instant, NodeId)>,
    /// The groups of which it was heard lately that they have a new leader, or are the pieces of a split, and when.
    newly_led: BTreeMap<GroupId, Instant>,
    /// When it was heard last that some group has a leader that nobody has asked for: this master is one.
    last_election: Instant,
    overdue: leaders::OverduePeriod,
    /// The setting, as of the last look.
    dead_after: Duration,
    /// The nodes that the state has as dead or removed, as of the last look.
    dead_or_removed: BTreeSet<NodeId>,
    outputs: VecDeque<Output>,
}

/// What is wrong with a replica whose node is there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReplicaFault {
    /// It is not there: retired.
    Missing,
    /// It serves, from a disk that failed a sync.
    Suspect,
}

/// How alive a node is, by its heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    /// Heard lately.
    Alive,
    /// Not heard lately, or not since this master leads.
    Silent,
    /// Unheard for `dead_after`, or removed: its replicas are replaced as far as other nodes can take them.
    Dead,
}

impl Controller {
    /// A new master's: it has heard nobody and counts every silence from now.
    #[must_use]
    pub const fn new(now: Now) -> Self {
        Self {
            since: now.mono,
            next_pass: now.mono,
            passes: 0,
            heartbeats: BTreeMap::new(),
            unreported: BTreeMap::new(),
            vitals: BTreeMap::new(),
            claims: BTreeSet::new(),
            terms: BTreeMap::new(),
            replica_terms: BTreeMap::new(),
            transfers: transfers::TransferAttempts::NONE,
            mounts: mounts::Mounts::NONE,
            uplinks: uplinks::Uplinks::NONE,
            absences: absences::PendingAbsences::NONE,
            weights: BTreeMap::new(),
            splits: BTreeMap::new(),
            receiving: BTreeMap::new(),
            transferred: BTreeMap::new(),
            newly_led: BTreeMap::new(),
            last_election: now.mono,
            overdue: leaders::OverduePeriod::NONE,
            dead_after: DEAD_AFTER,
            dead_or_removed: BTreeSet::new(),
            faults: BTreeMap::new(),
            outputs: VecDeque::new(),
        }
    }

    /// One input, with the state as applied; then drain [`Self::poll_output`].
    pub fn handle_input(&mut self, now: Now, state: &MasterState, input: Input) {
        match input {
            Input::Tick => {}
            Input::MountOverdue => self.overdue.extend(now.mono),
            Input::Vitals(node, vitals) => self.record_vitals(now, node, vitals),
            Input::SlowUplink(node, rate) => self.uplinks.record(now.mono, node, rate),
            Input::Terms(node, terms) => drop(self.replica_terms.insert(node, terms)),
            Input::Mount(session, info) => self.mounts.record(now.mono, session, info),
            Input::Unmounted(session) => self.mounts.unmounted(session),
            Input::Report(report) => {
                if state.nodes.contains_key(&report.node) {
                    self.record_report(now.mono, state, report);
                }
            }
        }
        if now.mono >= self.next_pass {
            self.next_pass = now.mono + PASS_INTERVAL;
            self.run_pass(now.mono, state);
            let absences = self.absences.entries(now.wall, state);
            self.outputs
                .extend(absences.into_iter().map(Output::Propose));
        }
    }

    /// Runs before the same heartbeat's report ends the node's silence.
    fn record_vitals(&mut self, now: Now, node: NodeId, vitals: Vitals) {
        let silence = self.silence(now.mono, node);
        if absences::is_absence(silence, self.vitals.get(&node), &vitals) {
            self.absences.record(node, now.wall);
        }
        self.vitals.insert(node, vitals);
    }

    fn record_report(&mut self, now: Instant, state: &MasterState, report: NodeReport) {
        let NodeReport { node, mut replicas } = report;
        replicas.sort_by_key(|held| held.group);
        let before = self.heartbeats.remove(&node).map(|(_, before)| before);
        let before = before.unwrap_or_default();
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
                // Before the next look: other regions find the new ones through the master's map.
                let (group, split) = (held.group, split.clone());
                self.outputs
                    .push_back(Output::Propose(Entry::Split { group, split }));
            }
        }
        self.heartbeats.insert(node, (now, replicas));
    }

    /// Before the claims of this report are written down.
    fn note_new_leaders(&mut self, now: Instant, node: NodeId, replicas: &[ReplicaReport]) {
        for held in replicas.iter().filter(|_| !planted!("elected_hands_over")) {
            let is_new = |_: &&LeaderReport| !self.claims.contains(&(held.group, node));
            let Some(leader) = held.leader.as_ref().filter(is_new) else {
                continue;
            };
            self.newly_led.insert(held.group, now);
            self.transfers.leader_changed(held.group, node);
            let target = self.transferred.get(&held.group).map(|(_, target)| *target);
            // The first term is that of a birth.
            if target != Some(node) && leader.term > 1 {
                self.last_election = now;
            }
        }
    }

    fn run_pass(&mut self, now: Instant, state: &MasterState) {
        self.passes = self.passes.wrapping_add(1);
        self.dead_after = state.chosen().dead_after;
        let dead_or_removed = state.dead.iter().chain(state.removed.keys());
        self.dead_or_removed = dead_or_removed.copied().collect();
        self.heartbeats
            .retain(|node, _| state.nodes.contains_key(node));
        let unreported = state
            .nodes
            .keys()
            .filter(|node| !self.heartbeats.contains_key(node));
        let unreported = unreported.map(|node| (*node, now - self.silence(now, *node)));
        self.unreported = unreported.collect();
        self.vitals.retain(|node, _| state.nodes.contains_key(node));
        self.replica_terms
            .retain(|node, _| state.nodes.contains_key(node));
        self.transfers.expire(now);
        self.uplinks.expire(now);
        self.mounts.refresh(now, state);
        self.transferred
            .retain(|_, (at, _)| now.since(*at) < leaders::COOL_DOWN);
        self.newly_led
            .retain(|_, at| now.since(*at) < leaders::NEW_LEADER_PERIOD);
        let survey = survey::Survey::new(self, now, state, None);
        let (faults, receiving) = (survey.faults(), survey.receiving());
        let (outputs, transferred) = decide::Plan::new(&survey).decide();
        (self.faults, self.receiving, self.outputs) = (faults, receiving, outputs.into());
        for (group, target) in transferred {
            self.transferred.insert(group, (now, target));
            if let Some((leader, ..)) = self.leader(now, group) {
                self.transfers.record(now, group, leader, target);
            }
        }
        self.splits.clear();
        self.outputs.extend(self.raise(now, state));
    }

    /// The next thing to do. What was not fetched before the next look is decided anew.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to tick at the latest, and why.
    #[must_use]
    pub const fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Some((self.next_pass, "run the next pass"))
    }

    /// How alive a node is.
    #[must_use]
    pub fn liveness(&self, now: Instant, node: NodeId) -> Liveness {
        let silence = self.silence(now, node);
        if silence < ALIVE_WITHIN && self.heartbeats.contains_key(&node) {
            Liveness::Alive
        } else if silence >= self.dead_after || self.dead_or_removed.contains(&node) {
            Liveness::Dead
        } else {
            Liveness::Silent
        }
    }

    /// For how long a node has not been heard, by this master and since it joined.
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
            .nodes
            .keys()
            .copied()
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

    /// What each node said last of itself.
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

    /// The fresh report of a group's leader, of the highest term that was ever heard: one that was deposed knows nothing of
    /// the members that came after it, also when its successor has died.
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
        (!is_deposed || planted!("deposed_leader_believed")).then_some(last)
    }
}

/// The first few of `items` for a message, and the number of the rest.
fn abridged<T>(items: Vec<T>) -> List<T> {
    List::abridged(items, NAMED_MAX)
}

/// The groups that are led by these.
fn led(replicas: &[ReplicaReport]) -> impl Iterator<Item = GroupId> {
    let leaders = replicas.iter().filter(|held| held.leader.is_some());
    leaders.map(|held| held.group)
}

/// Those of one group, out of reports that are sorted by groups.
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
