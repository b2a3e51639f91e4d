//! When the cluster's feature level is raised: as soon as every node is heard to know a higher one.
//!
//! Owns who holds it back. A node that is not heard does, also a dead one: it may return as whatever it was. Deliberately
//! asks no mount: one that is left behind is refused.

use alloc::collections::BTreeMap;

use super::{Controller, Liveness, Output};
use crate::ids::NodeId;
use crate::level::Levels;
use crate::master::entry::Entry;
use crate::master::state::MasterState;
use crate::master::status::{LevelStatus, Vitals};
use crate::planted;
use crate::time::Instant;

impl Controller {
    /// What a node says of itself, if it is heard and has not started again since.
    fn present(&self, now: Instant, state: &MasterState, node: NodeId) -> Option<&Vitals> {
        let vitals = self.vitals.get(&node)?;
        let is_latest = vitals.boot >= state.nodes.get(&node)?.boot;
        (is_latest && self.liveness(now, node) == Liveness::Alive).then_some(vitals)
    }

    /// The proposal of the highest level that all know, if the cluster is below it.
    pub(super) fn raise(&self, now: Instant, state: &MasterState) -> Option<Output> {
        let mut reports = BTreeMap::new();
        for node in state.nodes.keys() {
            reports.insert(*node, self.present(now, state, *node)?);
        }
        let newest = reports.values().map(|vitals| vitals.levels.newest);
        let to = match planted!("level_raised_before_all_know_it") {
            true => newest.max()?,
            false => newest.min()?,
        };
        let starts = reports.iter().map(|(node, vitals)| (*node, vitals.boot));
        let known_by = starts.collect();
        (to > state.level).then_some(Output::Propose(Entry::Raise { to, known_by }))
    }

    pub(in crate::master) fn level_status(&self, now: Instant, state: &MasterState) -> LevelStatus {
        let known = |node: &NodeId| Some(self.present(now, state, *node)?.levels.newest);
        let newest = state.nodes.keys().filter_map(known);
        let newest = newest.fold(Levels::BUILD.newest, Ord::max);
        let holds_back = |node: &&NodeId| newest > state.level && known(node) <= Some(state.level);
        LevelStatus {
            current: state.level,
            newest,
            held_back_by: state.nodes.keys().filter(holds_back).copied().collect(),
        }
    }
}

#[cfg(test)]
mod tests;
