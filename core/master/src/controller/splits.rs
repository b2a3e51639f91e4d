//! Which regions are split, and in how many pieces (P5).
//!
//! Owns the limits, and the help for a replica that a split has passed over. Deliberately knows no place to cut at: the
//! region's leader does.

use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::Epoch;
use polyfs_schema::level::Level;
use polyfs_schema::request::Space;

use super::decide::Plan;
use super::survey::{GroupSurvey, Survey};
use super::{Directive, Measure, ReplicaFault};
use crate::entry::{Entry, Role};
use crate::state::SPLIT_CHILDREN_MAX;

/// A meta region is split at this part of `region_size`: its bytes are many small records.
const META_PART: u64 = 32;
/// Where there is something to balance a node's share is cut in so many pieces, none below this part of `region_size`.
const PIECES_PER_NODE: u64 = 16;
/// With so many replicas a node, on average, nothing is split by load any more: nothing ever merges.
const BUSY_REPLICAS_MAX: usize = 256;
/// ... and with so many nothing at all: a heartbeat names them all.
const REPLICAS_MAX: usize = 8192;
/// New regions that a split by load makes at most: what is hot now may be cold soon.
const LOAD_CHILDREN_MAX: usize = 3;
/// A node with so many replicas of groups that have only just got a leader takes part in no split: each costs it an election,
/// and those who call wait behind all of them. Nodes that are set to bear more moves at a time bear as many of these.
const UNSETTLED_MAX: usize = 16;
/// A replica that a split should have made is waited for so long.
const MISSING_CHILD_AFTER: Duration = Duration::from_secs(2);

/// Above what a region is split.
pub(super) struct Limits {
    data_bytes: u64,
    meta_bytes: u64,
    load: u64,
    /// Replicas of all groups together.
    replicas: usize,
    nodes: usize,
}

impl Limits {
    /// By what a region should be split, and how many new ones that should give.
    pub(super) fn wanted_split(&self, info: &GroupSurvey<'_>) -> Option<(Measure, usize)> {
        let (space, _) = info.group.region?;
        let weight = info.leader?.report.weight;
        let weight = weight.filter(|weight| weight.epoch == info.group.epoch)?;
        let limit = match space {
            Space::Meta => self.meta_bytes,
            Space::Data => self.data_bytes,
        };
        let births = |has: u64, limit: u64, most: usize| {
            usize::try_from(has.div_ceil(limit) - 1).map_or(most, |births| births.min(most))
        };
        let (load, each) = (u64::from(weight.load), self.replicas / self.nodes);
        if weight.is_divisible && weight.bytes > limit && each < REPLICAS_MAX {
            Some((
                Measure::Size,
                births(weight.bytes, limit, SPLIT_CHILDREN_MAX),
            ))
        } else if load > self.load && each < BUSY_REPLICAS_MAX {
            Some((Measure::Load, births(load, self.load, LOAD_CHILDREN_MAX)))
        } else {
            None
        }
    }
}

impl Survey<'_> {
    pub(super) fn split_limits(&self) -> Limits {
        let size = self.settings.region_size;
        let mut data_bytes = size;
        if self.usable > self.settings.replicas {
            let stored = self
                .groups
                .iter()
                .map(GroupSurvey::bytes)
                .fold(0, u64::saturating_add);
            let share = stored / self.usable as u64 * self.settings.replicas as u64;
            data_bytes = (share / PIECES_PER_NODE).clamp(size / PIECES_PER_NODE, size);
        }
        Limits {
            data_bytes,
            meta_bytes: size / META_PART,
            load: self.settings.split_load,
            replicas: self.nodes.iter().map(|node| node.placed).sum(),
            nodes: self.usable.max(1),
        }
    }

    /// For each node, its replicas of groups that were born or have got a new leader just now.
    fn unsettled(&self) -> Vec<usize> {
        let mut counts = vec![0; self.nodes.len()];
        for info in &self.groups {
            let pieces = match self.controller.splits.get(&info.id) {
                // The state does not have the new ones yet.
                Some(split) => 1 + split.cuts.len(),
                None => usize::from(self.controller.newly_led.contains_key(&info.id)),
            };
            for held in &info.replicas {
                counts[held.site] += pieces;
            }
        }
        counts
    }
}

impl Plan<'_, '_> {
    /// First the ids are drawn; in a later look the leader is told.
    pub(super) fn request_splits(&mut self) {
        let survey = self.survey;
        if survey.state.level < Level::SPLITS {
            return;
        }
        // A new master has weighed too little to know a node's share.
        if !survey.has_all_heartbeats() && survey.groups.iter().any(|info| !info.is_size_known()) {
            return;
        }
        let (mut limits, mut unsettled) = (survey.split_limits(), survey.unsettled());
        let pace = UNSETTLED_MAX.max(survey.settings.moves_per_node);
        for info in &survey.groups {
            let (group, epoch) = (info.id, info.group.epoch);
            let Some(((by, count), leader)) = limits.wanted_split(info).zip(info.leader) else {
                continue;
            };
            let is_busy = survey.controller.splits.contains_key(&group)
                || self.transferred.contains_key(&group);
            let is_early = info.group.is_split_drawn() && survey.may_wait_for_mounts(info);
            let sites = || info.replicas.iter().map(|held| held.site);
            let is_crowded = sites().any(|site| unsettled[site] >= pace);
            if is_busy || is_early || is_crowded || !info.is_settled() {
                continue;
            }
            sites().for_each(|site| unsettled[site] += 1 + count);
            limits.replicas += count * info.replicas.len();
            if info.group.is_split_drawn() {
                let births = info.group.split.iter().take(count).cloned().collect();
                self.direct(
                    leader.node,
                    Directive::Split {
                        group,
                        epoch,
                        by,
                        births,
                    },
                );
            } else {
                let births = u8::try_from(count).expect("the count has a small bound");
                self.propose(Entry::DrawSplit {
                    group,
                    epoch,
                    births,
                    by,
                });
            }
        }
    }

    /// Also without a leader: the group may need this very replica to elect one.
    pub(super) fn create_missing_children(&mut self, info: &GroupSurvey<'_>) {
        let Some(region) = info.group.region.filter(|_| info.group.epoch > Epoch(1)) else {
            return;
        };
        for held in &info.replicas {
            let is_member = match info.leader {
                Some(_) => held.member.is_some(),
                None => held.role == Role::Voter,
            };
            let is_missing = held.fault == Some(ReplicaFault::Missing);
            if is_member && is_missing && self.survey.fault_age(held) >= MISSING_CHILD_AFTER {
                let (group, replica) = (info.id, held.replica);
                self.direct(
                    held.node,
                    Directive::CreateUnborn {
                        group,
                        replica,
                        region,
                    },
                );
            }
        }
    }
}
