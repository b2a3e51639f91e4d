//! New replicas: those that groups lack, and those that take over from others.
//!
//! Owns what [`placement`](crate::placement) is told and what becomes of its choices, when a move is called off,
//! and what status shows of replicas on their way.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::GroupId;
use polyfs_schema::planted;

use super::Liveness;
use super::decide::Plan;
use super::survey::{GroupSurvey, NodeSurvey, ReplicaSurvey, Survey};
use crate::entry::{Entry, Why};
use crate::placement::{GroupInfo, Layout, NodeInfo, PlannedMove, Rules, scatter_width_max};
use crate::status::{MOVES_SHOWN_MAX, MoveLine, Vitals};

/// Nodes that differ by less than this part of `region_size` are level.
const LEVEL_PART: u64 = 16;
/// A node that is silent for less than this is waited for, when all others are worse places.
const AWAITED_FOR: Duration = Duration::from_secs(15);

impl NodeSurvey<'_> {
    fn site(&self, silence: Duration) -> NodeInfo {
        let of = |figure: fn(&Vitals) -> u64| self.vitals.map_or(0, figure);
        let (free, headroom) = (of(Vitals::free_bytes), of(Vitals::headroom_bytes));
        let is_suspect = self
            .reports
            .unwrap_or_default()
            .iter()
            .any(|held| held.suspect);
        NodeInfo {
            zone: self.zone,
            capacity: of(|vitals| vitals.capacity_bytes).max(1),
            headroom,
            spare_bytes: free.saturating_sub(headroom),
            is_full: free <= headroom,
            is_open: self.is_usable && self.is_alive(),
            is_awaited: self.is_usable && !self.is_alive() && silence < AWAITED_FOR,
            is_doubtful: is_suspect || self.is_stalled(),
            is_often_away: self.is_often_away && !planted!("absences_ignored"),
            ..NodeInfo::default()
        }
    }
}

impl GroupSurvey<'_> {
    /// Why it has a replica coming, or needs one, and which that replaces.
    fn why(&self) -> (Why, Option<&ReplicaSurvey<'_>>) {
        if let Some(moving) = self.moving {
            return (moving.why, self.find(moving.from));
        }
        let gone = self.replicas.iter().filter(|held| !held.stays);
        match gone.min_by_key(|held| held.liveness != Liveness::Dead) {
            Some(held) if held.liveness == Liveness::Dead => (Why::Repair, Some(held)),
            _ if self.has_unplaced_member() => (Why::Repair, None),
            Some(held) => (Why::Drain, Some(held)),
            None => (Why::Growth, None),
        }
    }
}

impl Survey<'_> {
    /// How much is where, with all that is under way as done.
    pub(super) fn layout(&self) -> Layout {
        let site = |node: &NodeSurvey<'_>| node.site(self.controller.silence(self.now, node.id));
        let mut sites: Vec<NodeInfo> = self.nodes.iter().map(site).collect();
        let limits = self.split_limits();
        let mut loads = Vec::with_capacity(self.groups.len());
        for info in &self.groups {
            let is_region = info.id != GroupId::MASTER;
            for held in info.replicas.iter().filter(|_| is_region) {
                let site = &mut sites[held.site];
                site.leaving += usize::from(!held.stays);
                site.unweighed += usize::from(held.stays && !info.is_size_known());
                if let Some(leader) = info.leader.filter(|_| held.is_catching_up()) {
                    let remaining = info.bytes().saturating_sub(held.received_bytes());
                    site.spare_bytes = site.spare_bytes.saturating_sub(remaining);
                    // One that a full node can't take keeps nobody else waiting.
                    let moving = usize::from(!site.is_full);
                    site.receiving += moving;
                    sites[leader.site].sending += moving;
                }
            }
            let sites_of = |stays: bool| {
                let held = info.replicas.iter().filter(|held| held.stays == stays);
                held.map(|held| held.site).collect()
            };
            loads.push(GroupInfo {
                bytes: info.bytes().max(u64::from(is_region)),
                holders: sites_of(true),
                former: sites_of(false),
                copies: info.target_replicas,
                sender: info.leader.map(|leader| leader.site),
                is_movable: info.is_settled()
                    && info
                        .replicas
                        .iter()
                        .all(|held| held.is_alive() && held.is_caught_up)
                    && info.is_size_known()
                    && limits.wanted_split(info).is_none(),
            });
        }
        let live = sites.iter().filter(|site| site.is_open || site.is_awaited);
        let rules = Rules {
            pace: self.settings.moves_per_node,
            width_max: scatter_width_max(self.settings.replicas),
            difference_min: self.settings.region_size / LEVEL_PART,
            zones: live.map(|site| site.zone).collect::<BTreeSet<_>>().len(),
            is_young: self.has_only_initial_regions(),
            turn: self.controller.passes,
        };
        Layout::new(rules, sites, loads)
    }

    /// The replicas that are on their way: being filled, or of a move that is not over.
    pub(super) fn move_lines(&self) -> Vec<MoveLine> {
        let led = self.groups.iter().filter(|info| info.leader.is_some());
        let all = led.flat_map(|info| info.replicas.iter().map(move |held| (info, held)));
        let coming = all.filter(|(info, held)| {
            held.is_catching_up() || info.moving.is_some_and(|moving| moving.to == held.replica)
        });
        let lines = coming.map(|(info, held)| self.move_line(info, held));
        lines.take(MOVES_SHOWN_MAX).collect()
    }

    fn move_line(&self, info: &GroupSurvey<'_>, held: &ReplicaSurvey<'_>) -> MoveLine {
        let bytes_left = match held.is_caught_up {
            true => 0,
            false => info.bytes().saturating_sub(held.received_bytes()),
        };
        let rate = self
            .controller
            .receiving
            .get(&held.replica)
            .and_then(|(since, had)| {
                let received = held.received_bytes().saturating_sub(*had);
                received.checked_div(self.now.since(*since).as_secs())
            });
        let rate = rate
            .filter(|rate| *rate > 0)
            .unwrap_or(self.settings.move_rate);
        let (why, from) = info.why();
        MoveLine {
            group: info.id,
            from: from.map(|held| held.node),
            to: held.node,
            why,
            bytes_left,
            seconds_left: bytes_left.div_ceil(rate),
        }
    }
}

impl Plan<'_, '_> {
    /// Gives each group that lacks a replica one, those with the fewest living copies first; whether any got one.
    pub(super) fn place_lacking(&mut self) -> bool {
        let groups = &self.survey.groups;
        let mut lacking = core::mem::take(&mut self.lacking);
        lacking.sort_by_cached_key(|load| {
            let held = groups[*load].replicas.iter();
            held.filter(|held| held.votes() && held.serves()).count()
        });
        let mut has_placed = false;
        for load in lacking {
            if let Some(to) = self.layout.pick(load, None) {
                self.layout.add(load, to);
                self.propose_replica(load, None, to, groups[load].why().0);
                has_placed = true;
            }
        }
        has_placed
    }

    /// The moves that no group needs for its copies.
    pub(super) fn begin_moves(&mut self) {
        if !self.survey.has_all_heartbeats() {
            return;
        }
        for load in 0..self.survey.groups.len() {
            let parted = self.layout.part_neighbours(load).map(|s| (s, Why::Zone));
            let found = parted.or_else(|| Some((self.divert(load)?, Why::Full)));
            if let Some((shift, why)) = found {
                self.layout.shift(shift);
                self.propose_move(shift, why);
            }
        }
        for shift in self.layout.relieve() {
            self.propose_move(shift, Why::Full);
        }
        for shift in self.layout.balance() {
            self.propose_move(shift, Why::Balance);
        }
    }

    /// Another place for a replica that can't catch up, because its node is full.
    fn divert(&self, load: usize) -> Option<PlannedMove> {
        let info = &self.survey.groups[load];
        let is_stuck = |held: &&ReplicaSurvey<'_>| {
            self.layout.is_full(held.site) && (held.is_catching_up() || self.lags_alone(info, held))
        };
        let is_complete = info.moving.is_none() && info.staying() == info.target_replicas;
        let stuck = info.replicas.iter().find(is_stuck);
        let from = stuck
            .filter(|_| is_complete && info.id != GroupId::MASTER)?
            .site;
        let to = self.layout.pick(load, Some(from))?;
        info.leader.map(|_| PlannedMove {
            group: load,
            from,
            to,
        })
    }

    /// Whether the log of a member waits, and the others can do without it. It may hold much more than the region weighs by
    /// now: the deletes and splits that would make room are behind what waits for room.
    fn lags_alone(&self, info: &GroupSurvey<'_>, held: &ReplicaSurvey<'_>) -> bool {
        // A node is stalled when any of its groups waits: the log tells whether this one does.
        let waits = |held: &ReplicaSurvey<'_>| {
            let ends = info.leader.zip(held.member);
            self.survey.nodes[held.site].is_stalled()
                && ends.is_some_and(|(leader, member)| member.matched < leader.report.last_log)
        };
        let is_healthy =
            |other: &ReplicaSurvey<'_>| other.is_alive() && other.is_caught_up && !waits(other);
        let mut others = info.replicas.iter().filter(|other| other.site != held.site);
        waits(held)
            && info.replicas.len() > 1
            && info.is_settled()
            && others.all(is_healthy)
            && !planted!("stuck_voter_stays")
    }

    fn propose_move(
        &mut self,
        PlannedMove {
            group: load,
            from,
            to,
        }: PlannedMove,
        why: Why,
    ) {
        self.propose_replica(load, Some(from), to, why);
    }

    fn propose_replica(&mut self, load: usize, from: Option<usize>, to: usize, why: Why) {
        let info = &self.survey.groups[load];
        let leaving = info.replicas.iter().find(|held| Some(held.site) == from);
        self.propose(Entry::Add {
            group: info.id,
            version: info.group.version,
            node: self.survey.nodes[to].id,
            instead_of: leaving.map(|held| held.replica),
            why,
        });
    }

    /// Ends a move whose old replica still votes, when the new one can't take over or the group needs both; whether it does.
    pub(super) fn cancel_move(&mut self, info: &GroupSurvey<'_>) -> bool {
        let ends = info
            .moving
            .and_then(|m| info.find(m.from).zip(info.find(m.to)));
        let Some((_, to)) = ends.filter(|(from, _)| from.votes()) else {
            return false;
        };
        let is_unreachable = !to.is_alive() && self.survey.has_all_heartbeats();
        let is_full =
            to.is_catching_up() && self.layout.is_full(to.site) && info.id != GroupId::MASTER;
        let is_over = is_unreachable || is_full || info.staying() < info.target_replicas;
        if is_over {
            let (group, version) = (info.id, info.group.version);
            self.propose(Entry::CallOff { group, version });
        }
        is_over
    }
}
