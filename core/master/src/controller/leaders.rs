//! Plans leadership transfers.
//!
//! Leaders leave suspect replicas, draining nodes, and the outliers of the failure detector. For balance, a region's leadership moves to a voter
//! whose node leads at least two regions fewer. Until the first split the regions keep one leader node, which is faster.
//! A region with a steady writer is led on that machine instead.

use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::condition::{Fitness, Resource};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::{CLIENT_RETRY, LEASE_TERM, SESSION_TERM, UNPACED_REPLICAS_MAX};
use polyfs_schema::messages::{Action, Cause};
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;

use super::Directive;
use super::decide::Plan;
use super::survey::{GroupSurvey, Leader, ReplicaSurvey, Survey};
use crate::entry::Entry;
use crate::events::Topic;

/// The least time between two transfers of a region for balance.
pub(super) const COOL_DOWN: Duration = Duration::from_secs(20);
/// Within this time, a new leader has waited out the leases of dead mounts and responded to the delayed requests.
pub(super) const NEW_LEADER_PERIOD: Duration = LEASE_TERM.saturating_add(CLIENT_RETRY);
/// Within this time, every region has recorded the end of a dead mount's session.
const SESSION_END_KNOWN_AFTER: Duration = SESSION_TERM.saturating_add(LEASE_TERM);
/// The longest that overdue mounts can postpone splits and transfers.
const OVERDUE_MAX: Duration = Duration::from_secs(60);
/// A transfer has failed if heartbeats do not show it within this time.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// The most regions that a node transfers in one pass. A higher `moves_per_node` raises the limit.
const TRANSFERS_MAX: usize = 32;
/// The limit for regions that follow their writer. It is steady within 40 s, which leaves 20 passes for a pool's 1,024 regions.
const LOCAL_TRANSFERS_MAX: usize = 64;

/// The start and end of the latest continuous period with an overdue mount.
#[derive(Clone)]
pub(super) struct OverduePeriod(Option<(Instant, Instant)>);

impl OverduePeriod {
    pub(super) const NONE: Self = Self(None);

    pub(super) fn extend(&mut self, now: Instant) {
        self.0 = Some((self.since(now).unwrap_or(now), now));
    }

    /// The start of the period, which lasts until the regions have recorded the session's end.
    fn since(&self, now: Instant) -> Option<Instant> {
        let (since, last) = self.0?;
        (now.since(last) <= LEASE_TERM).then_some(since)
    }

    fn holds_back(&self, now: Instant) -> bool {
        self.since(now)
            .is_some_and(|since| now.since(since) < OVERDUE_MAX)
    }
}

impl Survey<'_> {
    /// Whether this is a metadata region with a new or pending leader, or a mount is overdue. Each new leader waits one lease
    /// term for a dead mount (P8), so optional changes are postponed, or the waits would add up.
    pub(super) fn may_wait_for_mounts(&self, info: &GroupSurvey<'_>) -> bool {
        let is_new = self.controller.newly_led.contains_key(&info.id)
            || self.pending_transfer_target(info).is_some();
        (is_new || self.controller.overdue.holds_back(self.now)) && info.is_metadata()
    }

    /// A region's optional transfer waits for the next pass if either node already has this many.
    fn transfer_pace(&self, info: &GroupSurvey<'_>, leader: Leader<'_>) -> usize {
        let follows_writer = info.goal.pool.is_some()
            && !self.is_home(info, leader.site)
            && info
                .caught_up_followers()
                .any(|it| self.is_home(info, it.site));
        match follows_writer {
            true => self.settings.moves_per_node.max(LOCAL_TRANSFERS_MAX),
            false => self.settings.moves_per_node,
        }
    }

    fn may_lead(&self, replica: &ReplicaSurvey<'_>) -> bool {
        replica.stays
            && !replica.replica.is_witness()
            && replica.fault.is_none()
            && !self.nodes[replica.site].is_stalled()
    }

    /// The target of a transfer that is too recent to show in heartbeats.
    fn pending_transfer_target(&self, info: &GroupSurvey<'_>) -> Option<NodeId> {
        let (at, node) = self.controller.transferred.get(&info.id)?;
        (self.now.since(*at) < TRANSFER_TIMEOUT).then_some(*node)
    }

    /// Whether a metadata region may still have leases of a mount that died together with a leader. A rename involves several
    /// regions: if they were transferred one by one, it would wait for that mount in each.
    fn may_have_dead_leases(&self, info: &GroupSurvey<'_>) -> bool {
        self.now.since(self.controller.last_election) < SESSION_END_KNOWN_AFTER
            && info.is_metadata()
    }
}

impl GroupSurvey<'_> {
    const fn is_metadata(&self) -> bool {
        matches!(self.group.region, Some((Space::Meta, _)))
    }
}

fn slowness_cause(resource: Option<Resource>) -> Cause {
    match resource == Some(Resource::Disk) {
        true => Cause::LeaderSlowDisk,
        false => Cause::LeaderSlowResponses,
    }
}

/// Why a leader must move to the site `to`, whatever the pace of transfers.
fn urgent_cause(
    survey: &Survey<'_>,
    info: &GroupSurvey<'_>,
    leader: Leader<'_>,
    to: usize,
    may_escape: bool,
) -> Option<Cause> {
    let from = &survey.nodes[leader.site];
    let is_target_fit = survey.nodes[to].fitness() < Fitness::Slow;
    let own = info.find(leader.replica);
    if !from.is_usable {
        Some(Cause::LeaderDraining)
    } else if own.is_some_and(|it| it.fault.is_some()) {
        Some(Cause::LeaderSuspect)
    } else if from.fitness() == Fitness::Stalled && is_target_fit {
        Some(Cause::LeaderStalled)
    } else if from.is_witness && !survey.nodes[to].is_witness && is_target_fit && may_escape {
        Some(Cause::LeaderWitness)
    } else if from.fitness() == Fitness::Slow && is_target_fit && may_escape {
        Some(slowness_cause(from.condition.map(|it| it.resource)))
    } else {
        None
    }
}

impl Plan<'_, '_> {
    pub(super) fn plan_transfers(&mut self) {
        let survey = self.survey;
        let mut leads = self.leads();
        // The transfers from or to each node in this pass, for balance, uplinks or locality.
        let mut turns = vec![0; leads.len()];
        let mut given = vec![0; leads.len()];
        let limits = survey.split_limits();
        // Queued elections will change the balance, and need the nodes' time.
        let is_electing = survey.controller.leaderless.len() > UNPACED_REPLICAS_MAX;
        let is_young = survey.has_only_initial_regions();
        let spreads = survey.has_all_heartbeats() && !is_electing;
        for info in &survey.groups {
            let Some(leader) = info.leader.filter(|leader| !leader.report.joint) else {
                continue;
            };
            let pace = survey.transfer_pace(info, leader);
            if survey.pending_transfer_target(info).is_some()
                || given[leader.site] >= TRANSFERS_MAX.max(pace)
            {
                continue;
            }
            let is_fit = |target: &&ReplicaSurvey<'_>| survey.may_lead(target);
            let fitness = |site: usize| survey.nodes[site].fitness();
            let uplinks = &survey.controller.uplinks;
            let voters = || info.replicas.iter().filter(|it| it.votes()).filter(is_fit);
            let rates = voters().map(|it| uplinks.rate(it.node));
            let fastest = rates.fold(uplinks.rate(leader.node), u64::max);
            // Metadata that has a quorum of SSDs is led there, as it would be without its further voters.
            let is_ssd = |site: usize| survey.nodes[site].is_ssd;
            let needs_ssd = info.goal.is_raised
                && voters().filter(|it| is_ssd(it.site)).count() >= survey.settings.replicas;
            // Such a target would pass the leadership on, which could go in a circle.
            let is_avoided = |target: &ReplicaSurvey<'_>| {
                uplinks.should_avoid(target.node, fastest)
                    || fitness(target.site) > Fitness::Healthy
                    || needs_ssd && !is_ssd(target.site)
                    || survey.nodes[target.site].is_witness
            };
            let targets = self.transfer_targets(info).filter(is_fit);
            let rank = |target: &&ReplicaSurvey<'_>| {
                let (to, drawbacks) = (target.site, self.drawbacks(info, target));
                let is_away = !survey.is_beside_writer(info, to);
                (
                    drawbacks,
                    fitness(to),
                    is_avoided(target),
                    is_away,
                    leads[to],
                )
            };
            let Some(target) = targets.min_by_key(rank) else {
                continue;
            };
            let (from, to, is_region) = (leader.site, target.site, info.id != GroupId::MASTER);
            // A full node would give the leadership back at the first write.
            let may_move = !survey.may_wait_for_mounts(info) && !self.layout.is_full(to);
            let last_target = survey.controller.transferred.get(&info.id).map(|it| it.1);
            let is_worth_it = may_move && last_target.is_none();
            // A slow node may have lost the directive, which is then repeated without the cool-down.
            let may_escape = may_move && last_target != Some(leader.node);
            let cause = if let Some(cause) = urgent_cause(survey, info, leader, to, may_escape) {
                cause
            } else if is_region
                && !is_avoided(target)
                && is_worth_it
                && !survey.may_have_dead_leases(info)
                && turns[from].max(turns[to]) < pace
            {
                let beside_writer = [from, to].map(|site| survey.is_beside_writer(info, site));
                let cause = if uplinks.should_leave(leader.node, fastest) {
                    Cause::LeaderSlowUplink
                } else if needs_ssd && !is_ssd(from) {
                    Cause::LeaderSlowDisk
                } else if beside_writer == [true, false] {
                    continue;
                } else if beside_writer == [false, true] {
                    Cause::Locality
                } else if spreads
                    && (!is_young || info.goal.pool.is_some())
                    && leads[from] >= leads[to] + 2
                    && info.is_settled()
                    && limits.wanted_split(info).is_none()
                {
                    Cause::LeaderBalance
                } else {
                    continue;
                };
                turns[from] += 1;
                turns[to] += 1;
                cause
            } else {
                continue;
            };
            given[from] += usize::from(is_region);
            leads[from] -= usize::from(is_region);
            leads[to] += usize::from(is_region);
            self.transfer(info, leader, target, &cause);
        }
    }

    /// The voters that can take over, except those that have repeatedly failed to.
    pub(super) fn transfer_targets<'g, 'r>(
        &self,
        info: &'g GroupSurvey<'r>,
    ) -> impl Iterator<Item = &'g ReplicaSurvey<'r>> {
        let (transfers, now) = (&self.survey.controller.transfers, self.survey.now);
        info.caught_up_followers()
            .filter(move |target| !transfers.is_backing_off(now, info.id, target.node))
    }

    /// The drawbacks of a transfer target, the most serious first. Targets that did not take over are tried in turn.
    pub(super) fn drawbacks(
        &self,
        info: &GroupSurvey<'_>,
        target: &ReplicaSurvey<'_>,
    ) -> (bool, Option<Instant>, bool) {
        let (transfers, node) = (
            &self.survey.controller.transfers,
            &self.survey.nodes[target.site],
        );
        (
            node.is_stalled() || node.fitness() >= Fitness::Slow,
            transfers.recent(self.survey.now, info.id, target.node),
            self.layout.is_full(target.site),
        )
    }

    /// Regions that each node leads, or is about to.
    fn leads(&self) -> Vec<usize> {
        let survey = self.survey;
        let mut leads = vec![0; survey.nodes.len()];
        for info in survey
            .groups
            .iter()
            .filter(|info| info.id != GroupId::MASTER)
        {
            let target = survey
                .pending_transfer_target(info)
                .and_then(|node| survey.site(node));
            if let Some(site) = target.or(info.leader.map(|leader| leader.site)) {
                leads[site] += 1;
            }
        }
        leads
    }

    /// Requests at most one transfer of a group at a time. It is recorded, or the new leader would count as elected.
    pub(super) fn direct_transfer(
        &mut self,
        info: &GroupSurvey<'_>,
        leader: Leader<'_>,
        target: &ReplicaSurvey<'_>,
    ) {
        let (group, to) = (info.id, target.replica);
        if self.survey.pending_transfer_target(info).is_none()
            && !self.transferred.contains_key(&group)
        {
            self.direct(leader.node, Directive::TransferLeader { group, to });
            self.transferred.insert(group, target.node);
        }
    }

    fn transfer(
        &mut self,
        info: &GroupSurvey<'_>,
        leader: Leader<'_>,
        target: &ReplicaSurvey<'_>,
        cause: &Cause,
    ) {
        let (group, from, to) = (info.id, leader.node, target.node);
        self.direct_transfer(info, leader, target);
        let action = Action::LeaderTransfer { group, from, to };
        self.propose(Entry::event(Topic::Leader, &action, cause));
    }
}
