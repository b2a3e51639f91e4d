//! Which node leads what.
//!
//! Owns that leaders leave suspect replicas and draining, stalled and slow nodes, and that they are spread: a region is handed over when the node of
//! one of its voters leads two fewer. Deliberately leaves the first regions together, which is faster while they are all.

use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::{CLIENT_RETRY, LEASE_TERM, SESSION_TERM};
use polyfs_schema::messages::{Action, Cause};
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;

use super::Directive;
use super::decide::Plan;
use super::survey::{Held, Leader, Seen, Survey};
use crate::entry::Entry;
use crate::events::Topic;

/// A region is handed over for evenness only once in this.
pub(super) const COOL_DOWN: Duration = Duration::from_secs(20);
/// A new leader has waited for dead mounts within this, and answered those who waited with it.
pub(super) const NEW_FOR: Duration = LEASE_TERM.saturating_add(CLIENT_RETRY);
/// All regions have heard within this that the session of a dead mount is over.
const MOURNED_FOR: Duration = SESSION_TERM.saturating_add(LEASE_TERM);
/// Where mounts die all the time, regions are split and handed over all the same after this.
const MOURNING_MAX: Duration = Duration::from_secs(60);
/// A handing over shows in the reports within this, or has failed.
const SHOWS_WITHIN: Duration = Duration::from_secs(3);

/// From when to when some mount was overdue last, without a break.
pub(super) struct Mourning(Option<(Instant, Instant)>);

impl Mourning {
    pub(super) const NONE: Self = Self(None);

    pub(super) fn go_on(&mut self, now: Instant) {
        self.0 = Some((self.since(now).unwrap_or(now), now));
    }

    /// It lasts until the regions have heard of the session's end.
    fn since(&self, now: Instant) -> Option<Instant> {
        let (since, last) = self.0?;
        (now.since(last) <= LEASE_TERM).then_some(since)
    }

    fn holds_back(&self, now: Instant) -> bool {
        self.since(now)
            .is_some_and(|since| now.since(since) < MOURNING_MAX)
    }
}

impl Survey<'_> {
    /// Whether a region of names was split, handed over or has elected just now, or a mount is overdue. Each new leader waits a lease term for a mount
    /// that has died (P8): what can be put off is, or the waits would add up.
    pub(super) fn may_wait_for_mounts(&self, seen: &Seen<'_>) -> bool {
        let is_new =
            self.controller.newly_led.contains_key(&seen.id) || self.heir_awaited(seen).is_some();
        (is_new || self.controller.mourning.holds_back(self.now)) && seen.has_names()
    }

    /// To which node a group was handed so lately that the reports may not show it.
    fn heir_awaited(&self, seen: &Seen<'_>) -> Option<NodeId> {
        let (at, node) = self.controller.handed.get(&seen.id)?;
        (self.now.since(*at) < SHOWS_WITHIN).then_some(*node)
    }

    /// Whether a region of names may still count on a mount that has died with some leader. A rename needs several regions:
    /// were they handed over one by one, it would wait for that mount in each.
    fn may_count_on_the_dead(&self, seen: &Seen<'_>) -> bool {
        self.now.since(self.controller.last_election) < MOURNED_FOR && seen.has_names()
    }
}

impl Seen<'_> {
    const fn has_names(&self) -> bool {
        matches!(self.group.region, Some((Space::Meta, _)))
    }
}

impl Plan<'_, '_> {
    pub(super) fn hand_over(&mut self) {
        let survey = self.survey;
        let mut leads = self.leads();
        // How many each node has given or taken for evenness or its uplink in this look.
        let mut turns = vec![0; leads.len()];
        let (limits, pace) = (survey.split_limits(), survey.settings.moves_per_node);
        let spreads = !survey.is_young() && survey.has_heard_all();
        for seen in &survey.groups {
            let Some(leader) = seen.leader.filter(|leader| !leader.report.joint) else {
                continue;
            };
            if survey.heir_awaited(seen).is_some() {
                continue;
            }
            let is_fit = |heir: &&Held<'_>| {
                heir.stays && heir.ailment.is_none() && !survey.nodes[heir.site].is_stalled()
            };
            let is_slower =
                |one: usize, other: usize| survey.nodes[one].is_slow_beside(&survey.nodes[other]);
            let uplinks = &survey.controller.uplinks;
            let voters = || seen.held.iter().filter(|it| it.votes()).filter(is_fit);
            let rates = voters().map(|it| uplinks.rate(it.node));
            let fastest = rates.fold(uplinks.rate(leader.node), u64::max);
            // Such a target would pass the leadership on, which could go in a circle.
            let is_avoided = |target: &Held<'_>| {
                uplinks.should_avoid(target.node, fastest)
                    || voters().any(|other| is_slower(target.site, other.site))
            };
            let heirs = self.transfer_targets(seen).filter(is_fit);
            let rank = |heir: &&Held<'_>| {
                let (from, to) = (leader.site, heir.site);
                let doubts = self.doubts(seen, heir);
                let disk = (is_slower(to, from), !is_slower(from, to));
                (doubts, disk, is_avoided(heir), leads[to])
            };
            let Some(heir) = heirs.min_by_key(rank) else {
                continue;
            };
            let (from, to, is_region) = (leader.site, heir.site, seen.id != GroupId::MASTER);
            // A node without room gives back what it is handed, at the first write.
            let is_worth_it = !survey.controller.handed.contains_key(&seen.id)
                && !survey.may_wait_for_mounts(seen)
                && !self.layout.is_full(to);
            let cause = if !survey.nodes[from].is_usable {
                Cause::LeaderDraining
            } else if seen
                .find(leader.replica)
                .is_some_and(|own| own.ailment.is_some())
            {
                Cause::LeaderSuspect
            } else if survey.nodes[from].is_stalled() {
                Cause::LeaderStalled
            } else if is_slower(from, to) && is_worth_it {
                Cause::LeaderSlowDisk
            } else if is_region
                && uplinks.should_leave(leader.node, fastest)
                && !is_avoided(heir)
                && is_worth_it
                && !survey.may_count_on_the_dead(seen)
                && turns[from].max(turns[to]) < pace
            {
                turns[from] += 1;
                turns[to] += 1;
                Cause::LeaderSlowUplink
            } else if spreads
                && !is_avoided(heir)
                && is_region
                && !is_slower(to, from)
                && leads[from] >= leads[to] + 2
                && is_worth_it
                && !survey.may_count_on_the_dead(seen)
                && turns[from].max(turns[to]) < pace
                && seen.is_settled()
                && limits.wish(seen).is_none()
            {
                turns[from] += 1;
                turns[to] += 1;
                Cause::LeaderBalance
            } else {
                continue;
            };
            leads[from] -= usize::from(is_region);
            leads[to] += usize::from(is_region);
            self.transfer(seen, leader, heir, &cause);
        }
    }

    /// The voters that can take over, except those that have repeatedly failed to.
    pub(super) fn transfer_targets<'g, 'r>(
        &self,
        seen: &'g Seen<'r>,
    ) -> impl Iterator<Item = &'g Held<'r>> {
        let (transfers, now) = (&self.survey.controller.transfers, self.survey.now);
        seen.heirs()
            .filter(move |target| !transfers.is_backing_off(now, seen.id, target.node))
    }

    /// What speaks against a transfer target, the gravest first. Targets that did not take over are tried in turn.
    pub(super) fn doubts(&self, seen: &Seen<'_>, heir: &Held<'_>) -> (bool, Option<Instant>, bool) {
        let transfers = &self.survey.controller.transfers;
        (
            self.survey.nodes[heir.site].is_stalled(),
            transfers.recent(self.survey.now, seen.id, heir.node),
            self.layout.is_full(heir.site),
        )
    }

    /// Regions that each node leads, or is about to.
    fn leads(&self) -> Vec<usize> {
        let survey = self.survey;
        let mut leads = vec![0; survey.nodes.len()];
        for seen in survey
            .groups
            .iter()
            .filter(|seen| seen.id != GroupId::MASTER)
        {
            let heir = survey.heir_awaited(seen).and_then(|node| survey.site(node));
            if let Some(site) = heir.or(seen.leader.map(|leader| leader.site)) {
                leads[site] += 1;
            }
        }
        leads
    }

    /// One handing over at a time, and each is noted: else its heir would count as elected.
    pub(super) fn direct_transfer(&mut self, seen: &Seen<'_>, leader: Leader<'_>, heir: &Held<'_>) {
        let (group, to) = (seen.id, heir.replica);
        if self.survey.heir_awaited(seen).is_none() && !self.handed.contains_key(&group) {
            self.direct(leader.node, Directive::TransferLeader { group, to });
            self.handed.insert(group, heir.node);
        }
    }

    fn transfer(&mut self, seen: &Seen<'_>, leader: Leader<'_>, heir: &Held<'_>, cause: &Cause) {
        let (group, from, to) = (seen.id, leader.node, heir.node);
        self.direct_transfer(seen, leader, heir);
        let action = Action::LeaderTransfer { group, from, to };
        self.propose(Entry::event(Topic::Leader, &action, cause));
    }
}
