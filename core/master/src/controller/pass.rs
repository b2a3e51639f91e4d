//! Separates a pass into deciding, which only reads, and adopting its decisions.
//!
//! Deciding visits every replica, and would delay consensus in a large cluster. The caller then runs it on another thread,
//! with a copy of the controller, while heartbeats go on. Its outputs are late by that time, as if the network had delayed them.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::time::{Instant, Now};

use super::decide::Plan;
use super::lag::Lag;
use super::margins::Drops;
use super::shortages::{Rebuilds, SILENCE_MAX};
use super::stalls::Stalls;
use super::survey::Survey;
use super::{
    Controller, IDLE_PASS_INTERVAL, Liveness, MANY_GROUPS, Output, PASS_INTERVAL, ReplicaFault,
};
use crate::state::MasterState;

/// The decisions of a pass that took longer are discarded, because they rely on the liveness of nodes.
pub(super) const PASS_TIME_MAX: Duration = Duration::from_secs(10);

/// A pass with its own copy of the inputs.
pub struct Pass {
    controller: Controller,
    state: Arc<MasterState>,
    now: Instant,
}

/// The result of a [`Pass`].
pub struct Decisions {
    /// When the controller was created, and the number of the pass.
    origin: (Instant, usize),
    began: Instant,
    outputs: Vec<Output>,
    /// Whether some node could take a group's missing replica. The next pass samples other nodes.
    lacks_replicas: bool,
    /// The requested transfers: each group's leader, if it is known, and the target.
    transfers: Vec<(GroupId, Option<NodeId>, NodeId)>,
    faults: SortedMap<ReplicaId, (ReplicaFault, Instant)>,
    receiving: SortedMap<ReplicaId, (Instant, u64)>,
    leaderless: SortedMap<GroupId, Instant>,
    lag: Lag,
    stalls: Stalls,
    rebuilds: Rebuilds,
    drops: Drops,
}

impl Pass {
    /// Decides, in time about linear in the number of replicas. Give the result to [`Controller::finish_pass`].
    #[must_use]
    pub fn run(self) -> Decisions {
        self.controller.decide(self.now, &self.state)
    }
}

impl Controller {
    /// From [`MANY_GROUPS`] on, no input runs a pass. The caller must poll [`Self::begin_pass`] instead.
    #[must_use]
    pub const fn with_detached_passes(mut self) -> Self {
        self.detaches_passes = true;
        self
    }

    pub(super) fn is_detached(&self, state: &MasterState) -> bool {
        self.detaches_passes && state.groups.len() >= MANY_GROUPS
    }

    /// The next detached pass, if one is due. It supersedes any that is still running, and may be lost.
    pub fn begin_pass(&mut self, now: Now, state: &Arc<MasterState>) -> Option<Pass> {
        if now.mono < self.next_pass || !self.is_detached(state) {
            return None;
        }
        // A cluster with many pools may still be forming, but its passes are too slow for that pace.
        self.formation.next_pass(now.mono, state);
        self.next_pass = now.mono + IDLE_PASS_INTERVAL;
        self.refresh(now.mono, state);
        self.propose_absences(now, state);
        let count = |wanted| {
            let nodes = state.nodes.keys();
            nodes
                .filter(|it| self.liveness(now.mono, **it) == wanted)
                .count()
        };
        let census = (count(Liveness::Alive), count(Liveness::Dead));
        if !self.idleness.admits_pass(now.mono, census) {
            return None;
        }
        self.passes = self.passes.wrapping_add(1);
        let controller = self.clone();
        self.splits.clear();
        Some(Pass {
            controller,
            state: Arc::clone(state),
            now: now.mono,
        })
    }

    /// Adopts the decisions of this controller's latest pass, unless they are outdated, and returns whether it did. Drain
    /// [`Self::poll_output`] afterwards.
    pub fn finish_pass(&mut self, now: Instant, decisions: Decisions) -> bool {
        let began = decisions.began;
        if decisions.origin != (self.since, self.passes) || self.is_outdated(began, now) {
            return false;
        }
        let is_idle = decisions.outputs.is_empty();
        if !is_idle || decisions.lacks_replicas {
            self.idleness.note_change(now);
        }
        self.adopt(now, decisions);
        // An input may have asked for an earlier pass. Otherwise the outputs get time to take effect.
        if self.next_pass == began + IDLE_PASS_INTERVAL && !(is_idle && self.may_rest()) {
            self.next_pass = now + PASS_INTERVAL;
        }
        true
    }

    /// A pass may give up a replica because the nodes of its group have just reported. If it is slow, they must still do so.
    fn is_outdated(&self, began: Instant, now: Instant) -> bool {
        let fell_silent =
            |at: Instant| began.since(at) <= SILENCE_MAX && now.since(at) > SILENCE_MAX;
        let took = now.since(began);
        took > PASS_TIME_MAX
            || took > SILENCE_MAX && self.heartbeats.values().any(|(at, _)| fell_silent(*at))
    }

    pub(super) fn decide(&self, now: Instant, state: &MasterState) -> Decisions {
        let survey = Survey::new(self, now, state, None);
        let (planned, transferred) = Plan::new(&survey).decide();
        // These come first, because the plan's last entries raise the versions of groups.
        let (mut outputs, rebuilds) = self.shortages.plan(&survey);
        outputs.extend(planned);
        // These come last, so that they invalidate no repair.
        let (dropped, drops) = self.drops.plan(&survey);
        outputs.extend(dropped);
        outputs.extend(self.raise(now, state));
        let transfers = transferred.into_iter().map(|(group, target)| {
            let leader = self.leader(now, group).map(|(node, ..)| node);
            (group, leader, target)
        });
        Decisions {
            origin: (self.since, self.passes),
            began: now,
            outputs,
            lacks_replicas: (survey.groups.iter())
                .any(|it| it.staying() < survey.placeable(it.goal)),
            transfers: transfers.collect(),
            faults: survey.faults(),
            receiving: survey.receiving(),
            leaderless: survey.leaderless(),
            lag: self.lag.next(&survey),
            stalls: self.stalls.next(&survey),
            rebuilds,
            drops,
        }
    }

    pub(super) fn adopt(&mut self, now: Instant, decisions: Decisions) {
        self.outputs.extend(decisions.outputs);
        for (group, leader, target) in decisions.transfers {
            self.transferred.insert(group, (now, target));
            if let Some(leader) = leader {
                self.transfers.record(now, group, leader, target);
            }
        }
        (self.faults, self.receiving) = (decisions.faults, decisions.receiving);
        (self.lag, self.stalls) = (decisions.lag, decisions.stalls);
        (self.leaderless, self.drops) = (decisions.leaderless, decisions.drops);
        self.shortages.commit(decisions.rebuilds);
    }
}
