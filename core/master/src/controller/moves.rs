//! Plans new replicas: those that groups lack, and the destinations of moves.
//!
//! It builds the input of [`placement`](crate::placement) and proposes its choices, cancels moves, and lists those in progress
//! for the status.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;

use super::Liveness;
use super::decide::Plan;
use super::locality::Home;
use super::shortages::REBUILD_MARGIN_PART;
use super::survey::{GroupSurvey, NodeSurvey, ReplicaSurvey, Survey};
use crate::entry::{Entry, Why};
use crate::goals::Members;
use crate::placement::{GroupInfo, Layout, NodeInfo, PlannedMove, Rules, Tier, scatter_width_max};
use crate::status::{MOVES_SHOWN_MAX, MoveLine, Vitals};

/// Nodes that differ by less than this fraction of `region_size` are balanced.
const LEVEL_PART: u64 = 16;
/// Placement waits this long for an unreachable node if all others are worse choices.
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
            domain: self.domain,
            capacity: of(|vitals| vitals.capacity_bytes).max(1),
            headroom,
            spare_bytes: free.saturating_sub(headroom),
            is_full: free <= headroom,
            is_open: self.is_usable && self.is_alive(),
            is_awaited: self.is_usable && !self.is_alive() && silence < AWAITED_FOR,
            is_doubtful: is_suspect || self.is_stalled(),
            is_ssd: self.is_ssd,
            is_witness: self.is_witness,
            is_often_away: self.is_often_away,
            ..NodeInfo::default()
        }
    }
}

impl GroupSurvey<'_> {
    /// Why the group gets or needs a new replica, and the replica that it replaces.
    fn why(&self) -> (Why, Option<&ReplicaSurvey<'_>>) {
        if let Some(moving) = self.moving {
            return (moving.why, self.find(moving.from));
        }
        let gone = (self.replicas.iter()).filter(|held| !held.stays && !held.is_copy);
        match gone.min_by_key(|held| held.liveness != Liveness::Dead) {
            Some(held) if held.liveness == Liveness::Dead => (Why::Repair, Some(held)),
            _ if self.has_unplaced_member() => (Why::Repair, None),
            Some(held) => (Why::Drain, Some(held)),
            None => (Why::Growth, None),
        }
    }
}

impl Survey<'_> {
    /// The placement of all replicas, counting moves in progress as finished.
    pub(super) fn layout(&self) -> Layout {
        let site = |node: &NodeSurvey<'_>| node.site(self.controller.silence(self.now, node.id));
        let mut sites: Vec<NodeInfo> = self.nodes.iter().map(site).collect();
        let (limits, is_young) = (self.split_limits(), self.has_only_initial_regions());
        let mut loads = Vec::with_capacity(self.groups.len());
        for info in &self.groups {
            let is_region = info.id != GroupId::MASTER;
            for held in info.replicas.iter().filter(|_| is_region) {
                let site = &mut sites[held.site];
                site.leaving += usize::from(!held.stays);
                site.has_bound_data |= info.goal.tier > 0 || info.goal.is_everywhere;
                site.unweighed += usize::from(held.stays && !info.is_size_known());
                if let Some(leader) = info.leader.filter(|_| held.is_catching_up()) {
                    let remaining = info.bytes_left(held);
                    site.spare_bytes = site.spare_bytes.saturating_sub(remaining);
                    // A replica that a full node cannot receive does not count against the limits on moves.
                    let moving = usize::from(!site.is_full);
                    site.receiving += moving;
                    sites[leader.site].sending += moving;
                }
            }
            let sites_of = |stays: bool| {
                let held = info.replicas.iter().filter(|held| held.stays == stays);
                held.map(|held| held.site).collect()
            };
            let voters = info.leader.map_or(0, |it| it.voter_count());
            let is_growing = (3..info.target_replicas).contains(&voters);
            loads.push(GroupInfo {
                is_growing,
                main_zone: is_growing.then(|| self.indispensable_zone(info)).flatten(),
                bytes: info.bytes().max(u64::from(is_region)),
                holders: sites_of(true),
                former: sites_of(false),
                copies: info.target_replicas,
                sender: info.leader.map(|leader| leader.site),
                home: info
                    .replicas
                    .iter()
                    .find(|held| held.stays && self.is_home(info, held.site))
                    .map(|held| held.site),
                pool: (info.goal.pool)
                    .filter(|_| self.goals.gathers_pools && !info.goal.is_everywhere),
                is_size_known: info.is_size_known(),
                tier: self.tier_index(info.goal),
                is_data: info.goal.members != Members::Any,
                stranded: info.stranded_copy(),
                prefers_ssd: info.goal.prefers_ssd,
                is_young: is_young && info.goal.pool.is_none(),
                is_movable: info.is_settled()
                    && !info.goal.is_everywhere
                    && info
                        .replicas
                        .iter()
                        .all(|held| held.is_alive() && held.is_caught_up)
                    && info.is_size_known()
                    && limits.wanted_split(info).is_none(),
            });
        }
        let tiers = Vec::from_iter(
            self.tiers
                .iter()
                .map(|it| Tier::new(it.sites.clone(), it.topology.clone(), &sites)),
        );
        let rules = Rules {
            pace: self.settings.moves_per_node,
            width_max: scatter_width_max(self.settings.replicas),
            difference_min: self.settings.region_size / LEVEL_PART,
            turn: self.controller.passes,
        };
        Layout::new(rules, sites, tiers, loads)
    }

    /// The replicas that are catching up, or are the destination of an unfinished move.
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
            false => info.bytes_left(held),
        };
        let rate = self.receive_rate(held).unwrap_or(self.settings.move_rate);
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
    /// Places a replica for each group that lacks one, those with the fewest live voters first. Returns whether it placed any.
    pub(super) fn place_lacking(&mut self) -> bool {
        let groups = &self.survey.groups;
        let mut lacking = core::mem::take(&mut self.lacking);
        lacking.sort_by_cached_key(|load| {
            let held = groups[*load].replicas.iter();
            held.filter(|held| held.votes() && held.serves()).count()
        });
        let mut has_placed = false;
        for load in lacking {
            let to = match self.layout.pick(load, None) {
                None if !has_placed => self.pick_nearly_full(load),
                to => to,
            };
            if let Some(to) = to {
                self.layout.add(load, to);
                self.propose_replica(load, None, to, groups[load].why().0);
                has_placed = true;
            }
        }
        has_placed
    }

    /// The last resort for replacing a lost replica: a node that it leaves nearly full, and that receives no other.
    fn pick_nearly_full(&self, load: usize) -> Option<usize> {
        let (survey, info) = (&self.survey, &self.survey.groups[load]);
        if !info.has_unplaced_member() || !info.is_size_known() {
            return None;
        }
        let fits = |it: &Vitals| {
            it.free_bytes()
                > info
                    .bytes()
                    .saturating_add(it.headroom_bytes() / REBUILD_MARGIN_PART)
        };
        let mut sites = self.layout.nodes_short_of_space(load).into_iter();
        sites.find(|site| {
            let mut all = survey.groups.iter().flat_map(|other| &other.replicas);
            survey.nodes[*site].vitals.is_some_and(fits)
                && !all.any(|held| held.site == *site && held.is_catching_up())
        })
    }

    /// Starts the moves for zones, tags, full nodes, locality, small pools and balance.
    pub(super) fn begin_moves(&mut self) {
        if !self.survey.has_all_heartbeats() {
            return;
        }
        for load in 0..self.survey.groups.len() {
            let parted = self.layout.part_neighbours(load).map(|s| (s, Why::Zone));
            let found = parted.or_else(|| Some((self.divert(load)?, Why::Full)));
            let found = found.or_else(|| Some((self.layout.match_disks(load)?, Why::Disks)));
            let found = found.or_else(|| Some((self.layout.leave_full_tier(load)?, Why::Full)));
            if let Some((shift, why)) = found {
                self.layout.shift(shift);
                self.propose_move(shift, why);
            }
        }
        for shift in self.layout.relieve() {
            self.propose_move(shift, Why::Full);
        }
        self.follow_writers();
        for shift in self.layout.gather_pools() {
            self.propose_move(shift, Why::Balance);
        }
        for shift in self.layout.balance() {
            self.propose_move(shift, Why::Balance);
        }
    }

    /// Moves a replica of each region of a local volume to its writer's machine.
    fn follow_writers(&mut self) {
        let (survey, mut sizes) = (self.survey, SortedMap::<_, u64>::new());
        let pooled = || {
            let all = survey.groups.iter().enumerate();
            all.filter_map(|(load, info)| Some((load, info, info.goal.pool?)))
        };
        for (_, info, pool) in pooled() {
            let size = sizes.entry(pool).or_default();
            *size = size.saturating_add(info.bytes());
        }
        let (locality, mut machines) = (
            &survey.controller.locality,
            SortedMap::<_, Vec<usize>>::new(),
        );
        for (node, machine) in &survey.controller.boot_ids {
            machines
                .entry(*machine)
                .or_default()
                .extend(survey.site(*node));
        }
        for (load, _, pool) in pooled() {
            if let Home::Machine(machine) = locality.home(pool)
                && let Some(homes) = machines.get(&machine)
                && locality.is_worth_copying(pool, sizes[&pool])
                && let Some(shift) = self.layout.move_home(load, homes)
            {
                self.layout.shift(shift);
                self.propose_move(shift, Why::Locality);
            }
        }
    }

    /// Another node for a replica that cannot catch up because its node is full.
    fn divert(&self, load: usize) -> Option<PlannedMove> {
        let info = &self.survey.groups[load];
        let is_stuck = |held: &&ReplicaSurvey<'_>| {
            self.layout.is_full(held.site) && (held.is_catching_up() || self.lags_alone(info, held))
        };
        let is_complete = info.moving.is_none() && info.staying() == info.target_replicas;
        let stuck = info.replicas.iter().find(is_stuck);
        let from = stuck
            .filter(|_| is_complete && !info.goal.is_everywhere && info.id != GroupId::MASTER)?
            .site;
        let to = self.layout.pick(load, Some(from))?;
        info.leader.map(|_| PlannedMove {
            group: load,
            from,
            to,
        })
    }

    /// Whether this member's log is stalled and all other members are healthy. It may hold much more than the region's current
    /// size, because the deletes and splits that would free space are queued behind the stalled entry.
    fn lags_alone(&self, info: &GroupSurvey<'_>, held: &ReplicaSurvey<'_>) -> bool {
        // A node is stalled if any of its groups is. The log position shows whether this group is affected.
        let waits = |held: &ReplicaSurvey<'_>| {
            let ends = info.leader.zip(held.member);
            held.is_blocked
                || self.survey.nodes[held.site].is_stalled()
                    && ends.is_some_and(|(leader, member)| member.matched < leader.report.last_log)
        };
        let is_healthy =
            |other: &ReplicaSurvey<'_>| other.is_alive() && other.is_caught_up && !waits(other);
        let mut others = info.replicas.iter().filter(|other| other.site != held.site);
        waits(held) && info.replicas.len() > 1 && info.is_settled() && others.all(is_healthy)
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

    pub(super) fn propose_replica(
        &mut self,
        load: usize,
        from: Option<usize>,
        to: usize,
        why: Why,
    ) {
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

    /// Cancels a move whose source still votes, if the destination cannot take over or the group needs both. Returns whether
    /// it did.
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
        let is_over = is_unreachable
            || is_full
            || info.goal.is_everywhere
            || info.staying() < info.target_replicas;
        if is_over {
            let (group, version) = (info.id, info.group.version);
            self.propose(Entry::CallOff { group, version });
        }
        is_over
    }
}
