//! Raises the feature level once every node and every mount is known to support a higher one.
//!
//! An unreachable node holds the level back, even a dead one, since it may return with its old release.

use alloc::string::ToString as _;

use polyfs_collections::{CompactCollect as _, SortedMap};
use polyfs_schema::ids::{NodeId, SessionId};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use super::{Controller, Liveness, Output, abridged};
use crate::entry::Entry;
use crate::state::MasterState;
use crate::status::{LevelStatus, Vitals};

impl Controller {
    /// A node's last vitals, if it is alive and has not restarted since.
    fn current_vitals(&self, now: Instant, state: &MasterState, node: NodeId) -> Option<&Vitals> {
        let vitals = self.vitals.get(&node)?;
        let is_latest = vitals.boot >= state.nodes.get(&node)?.boot;
        (is_latest && self.liveness(now, node) == Liveness::Alive).then_some(vitals)
    }

    /// Proposes the highest level that all nodes and mounts support, if the cluster is below it.
    pub(super) fn raise(&self, now: Instant, state: &MasterState) -> Option<Output> {
        let mut reports = SortedMap::new();
        for node in state.nodes.keys() {
            reports.insert(*node, self.current_vitals(now, state, *node)?);
        }
        let newest = reports.values().map(|vitals| vitals.levels.newest);
        let to = match planted!("level_raised_before_all_know_it") {
            true => newest.max()?,
            false => newest.min()?,
        };
        let to = self
            .mounts
            .ceiling(state)
            .map_or(to, |ceiling| ceiling.min(to));
        let starts = reports.iter().map(|(node, vitals)| (*node, vitals.boot));
        let known_by = starts.compact_collect();
        (to > state.level).then_some(Output::Propose(Entry::Raise { to, known_by }))
    }

    /// Whether every mount supports `level`. Check this again just before proposing a raise: sessions may have been opened
    /// since it was decided, and the entry itself cannot name them.
    #[must_use]
    pub fn mounts_support(&self, state: &MasterState, level: Level) -> bool {
        self.mounts
            .ceiling(state)
            .is_none_or(|ceiling| ceiling >= level)
    }

    /// Whether the level would rise if the `absent` sessions ended.
    #[must_use]
    pub fn level_awaits(&self, now: Instant, state: &MasterState, absent: &[SessionId]) -> bool {
        let is_newer = |node: &NodeId| {
            let vitals = self.current_vitals(now, state, *node);
            vitals.is_some_and(|it| it.levels.newest > state.level)
        };
        state.nodes.keys().all(is_newer) && self.mounts.only_old_among(state, absent)
    }

    /// The reason for status, when only mounts hold the level back.
    pub(crate) fn old_mounts(
        &self,
        state: &MasterState,
        level: &LevelStatus,
    ) -> Option<HealthReason> {
        if level.newest <= level.current || !level.held_back_by.is_empty() {
            return None;
        }
        let mounts = self.mounts.holding_back(state);
        (!mounts.is_empty()).then(|| HealthReason::OldMounts {
            level: level.newest,
            mounts: abridged(mounts).to_string(),
        })
    }

    pub(crate) fn level_status(&self, now: Instant, state: &MasterState) -> LevelStatus {
        let known = |node: &NodeId| Some(self.current_vitals(now, state, *node)?.levels.newest);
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
