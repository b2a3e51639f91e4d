//! Decides which regions are split, and into how many parts (P5).
//!
//! It also recreates a child replica that a node missed during a split. The region's leader chooses the split points.

use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::Epoch;
use polyfs_schema::request::Space;

use super::decide::Plan;
use super::survey::{GroupSurvey, Survey};
use super::{Directive, Measure, ReplicaFault};
use crate::entry::{Entry, Role};
use crate::settings::REGION_SIZE_DEFAULT;
use crate::state::SPLIT_CHILDREN_MAX;

/// A metadata region is split at this fraction of `region_size`, because it consists of many small records.
const META_PART: u64 = 32;
/// If there are more nodes than replicas, a node's share is split into this many regions, none below this fraction of
/// `region_size`.
const PIECES_PER_NODE: u64 = 16;
/// At this average number of replicas per node, splits by load stop, because regions never merge.
const BUSY_REPLICAS_MAX: usize = 256;
/// At this average all splits stop, because a heartbeat lists every replica.
const REPLICAS_MAX: usize = 8192;
/// With the default `region_size`, a data region is not split below this fraction of a node's data. A node thus has at most
/// about twice as many.
const DATA_REGIONS_PER_NODE: u64 = 192;
/// The same for metadata.
const META_REGIONS_PER_NODE: u64 = 64;
/// Splits stop at this many regions, whose map fits a frame's payload even with seven replicas each.
const REGIONS_MAX: usize = 100_000;
/// Data regions are not split into the last of this many parts of the limit. Data grows faster, and would otherwise leave
/// the metadata no way to spread.
const META_RESERVE_PART: usize = 10;
/// The most children of a split by load, which may be temporary.
const LOAD_CHILDREN_MAX: usize = 3;
/// A node takes part in no split while this many of its groups have a new leader: each costs an election, which delays
/// requests. A higher `moves_per_node` raises the limit.
const UNSETTLED_MAX: usize = 16;
/// How long a node may take to create a split's child replica by itself.
const MISSING_CHILD_AFTER: Duration = Duration::from_secs(2);

/// The thresholds for splitting a region.
pub(super) struct Limits {
    data_bytes: u64,
    /// For a region with fewer replicas than there are nodes, which balancing can move.
    movable_bytes: u64,
    meta_bytes: u64,
    load: u64,
    /// Replicas of all groups together.
    replicas: usize,
    nodes: usize,
    /// How many more regions the region map can take.
    regions_left: usize,
    /// How many of those only metadata may use.
    meta_reserve: usize,
}

/// The bytes of all regions, of which those with an unknown size count as average. Otherwise the splits of a new master would
/// go too far, and they are permanent.
fn estimate_total(sizes: impl Iterator<Item = Option<u64>>) -> u64 {
    let (mut bytes, mut known, mut all) = (0_u64, 0_u64, 0);
    for size in sizes {
        bytes = bytes.saturating_add(size.unwrap_or(0));
        known += u64::from(size.is_some());
        all += 1;
    }
    (bytes / known.max(1)).saturating_mul(all)
}

impl Limits {
    /// Whether a region should be split by size or by load, and its number of children.
    pub(super) fn wanted_split(&self, info: &GroupSurvey<'_>) -> Option<(Measure, usize)> {
        let (space, _) = info.group.region?;
        let regions_left = match space {
            Space::Meta => self.regions_left,
            Space::Data => self.regions_left.saturating_sub(self.meta_reserve),
        };
        let weight = info.leader?.report.weight;
        let weight =
            weight.filter(|weight| weight.epoch == info.group.epoch && regions_left > 0)?;
        let limit = match space {
            Space::Meta => self.meta_bytes,
            Space::Data if self.nodes > info.goal.voters => self.movable_bytes,
            Space::Data => self.data_bytes,
        };
        let births = |has: u64, limit: u64, most: usize| {
            let most = most.min(regions_left);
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

        let stored = self
            .groups
            .iter()
            .map(GroupSurvey::bytes)
            .fold(0, u64::saturating_add);
        let share = stored / self.usable.max(1) as u64;
        let share = share.saturating_mul(self.settings.replicas as u64);
        let movable_bytes = (share / PIECES_PER_NODE).clamp(size / PIECES_PER_NODE, size);
        let grown = |limit: u64, space, regions: u64| {
            let piece = self.bytes_per_node(space) / regions;
            if size == REGION_SIZE_DEFAULT {
                limit.max(piece)
            } else {
                limit
            }
        };
        let unrecorded: usize = self
            .controller
            .splits
            .values()
            .map(|split| split.cuts.len())
            .sum();
        let regions = self.groups.iter().filter(|it| it.group.region.is_some());
        Limits {
            data_bytes: grown(size, Space::Data, DATA_REGIONS_PER_NODE),
            movable_bytes: grown(movable_bytes, Space::Data, DATA_REGIONS_PER_NODE),
            meta_bytes: grown(size / META_PART, Space::Meta, META_REGIONS_PER_NODE),
            regions_left: REGIONS_MAX.saturating_sub(regions.count() + unrecorded),
            meta_reserve: REGIONS_MAX / META_RESERVE_PART,
            load: self.settings.split_load,
            replicas: self.nodes.iter().map(|node| node.placed).sum(),
            nodes: self.usable.max(1),
        }
    }

    /// The bytes of one key space on an average node.
    fn bytes_per_node(&self, space: Space) -> u64 {
        let regions = self
            .groups
            .iter()
            .filter(|info| info.group.region.is_some_and(|(of, _)| of == space));
        let total = estimate_total(regions.map(|info| info.is_size_known().then(|| info.bytes())));
        let nodes = self.usable.max(1);
        total / nodes as u64 * self.settings.replicas.min(nodes) as u64
    }

    /// For each node, the number of its replicas whose groups are new or have a new leader.
    fn unsettled(&self) -> Vec<usize> {
        let mut counts = vec![0; self.nodes.len()];
        for info in &self.groups {
            let pieces = match self.controller.splits.get(&info.id) {
                // The state does not have the children yet.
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
    /// Reserves the children's IDs in one pass, and directs the leader to split in a later one.
    pub(super) fn request_splits(&mut self) {
        let survey = self.survey;
        // A new master knows too few region sizes to compute a node's share.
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
            limits.regions_left -= count;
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

    /// Creates the replicas that a split or a new pool left out, even without a leader: the group may need them to elect one.
    pub(super) fn create_missing_children(&mut self, info: &GroupSurvey<'_>) {
        let Some(region) = info
            .group
            .region
            .filter(|(_, places)| info.group.epoch > Epoch(1) || places.pool().is_some())
        else {
            return;
        };
        for held in &info.replicas {
            let is_member = match info.leader {
                Some(_) => held.member.is_some(),
                None => held.role == Role::Voter,
            };
            let is_missing = held.fault == Some(ReplicaFault::Missing);
            // A witness replica gets a split as a blank entry, so this is how its children begin.
            let is_due =
                held.replica.is_witness() || self.survey.fault_age(held) >= MISSING_CHILD_AFTER;
            if is_member && is_missing && is_due {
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

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
    use polyfs_schema::large_map;
    use polyfs_schema::limits::FRAME_PAYLOAD_BYTES_MAX;
    use polyfs_schema::master_rpc::{RegionLine, ReplicaPlace};
    use polyfs_schema::place::Places;

    use super::*;

    #[test]
    fn the_largest_region_map_fits_a_frame() {
        let node = NodeId(60_000);
        let place = |_| ReplicaPlace {
            replica: ReplicaId(1 << 31),
            node,
        };
        let line = RegionLine {
            group: GroupId(1 << 31),
            space: Space::Data,
            places: Places {
                start: Places::ALL.end - 2,
                end: Places::ALL.end - 1,
            },
            epoch: Epoch(60_000),
            replicas: (0..7).map(place).collect(),
            leader: Some(node),
        };
        let thousand = large_map::encode(&vec![line; 1000]).len();
        assert!(
            thousand * (REGIONS_MAX / 1000) < FRAME_PAYLOAD_BYTES_MAX,
            "{thousand}"
        );
    }

    #[test]
    fn regions_of_unknown_size_count_as_average() {
        assert_eq!(estimate_total([Some(10), None, Some(30)].into_iter()), 60);
        assert_eq!(estimate_total([None].into_iter()), 0);
    }
}
