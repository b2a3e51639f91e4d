//! Frees the oldest segment by copying its live records to the end of the log.
//!
//! If few live bytes remain, they are queued again as new records. Otherwise the node is asked to purge the groups that
//! hold them (P10). A copy replaces its original only once it is durable. This module does no I/O.

use std::collections::BTreeMap;

use polyfs_collections::{CompactCollect as _, CompactSort as _};
use polyfs_schema::ids::GroupId;

use super::Ticket;
use super::group::{GroupLog, Release};
use super::index::{Found, LogIndex, Pressure, Queued, look};
use super::record::{LogEntry, Record};
use super::segment::SegmentId;
use crate::extent_ref::ExtentRef;

/// Idle groups together hold at most this fraction of a segment: a few hundred entries, each of which may cost a read.
const IDLE_PART: u64 = 512;

/// A segment whose live records are being copied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CarryInProgress {
    segment: SegmentId,
    until: Ticket,
}

/// What has to be copied for the oldest segment to become free.
#[derive(Debug)]
pub struct CarryPlan {
    segment: SegmentId,
    entries: Vec<Planned>,
    /// The entries, where they are now: load the stored ones, in this order.
    pub found: Vec<Found>,
}

#[derive(Clone, Copy, Debug)]
struct Planned {
    group: GroupId,
    append: Ticket,
}

impl LogIndex {
    /// How full the log is.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        // Queued records need space too, with some padding at the ends of batches and segments.
        let waiting = 2 * self.queued_bytes() as u64 / self.segment_bytes;
        let waiting = usize::try_from(waiting).unwrap_or(usize::MAX);
        match (self.layout.reusable + self.growable()).saturating_sub(waiting) {
            0 | 1 => Pressure::Full,
            left if left <= self.high() => Pressure::High,
            _ => Pressure::None,
        }
    }

    /// Whether further entries should wait until the queue is shorter. [`Self::pressure`] counts on new segments. If
    /// the disk has no space for them, a long queue blocks the purges behind it for good.
    #[must_use]
    pub fn is_queue_long(&self) -> bool {
        self.growable() > 0 && self.queued_bytes() as u64 >= self.segment_bytes / 2
    }

    /// The number of remaining segments at which pressure is high: a quarter of a small log, or 3 of 16. Never below 1,
    /// at which the log is full.
    fn high(&self) -> usize {
        ((self.segments() + self.growable()) / 4).clamp(1, 3)
    }

    /// The disk has no space for another segment. The log stops counting on growth until [`Self::grow_on`].
    pub fn stop_growing(&mut self) {
        self.disk_is_full = true;
    }

    /// A segment was created, so the log may count on growth again.
    pub fn grow_on(&mut self) {
        self.disk_is_full = false;
    }

    /// Whether the disk had no space for the last segment that the log wanted.
    #[must_use]
    pub const fn lacks_disk_space(&self) -> bool {
        self.disk_is_full
    }

    pub(crate) fn growable(&self) -> usize {
        let more = self.config.segments_max.saturating_sub(self.segments());
        if self.disk_is_full { 0 } else { more }
    }

    /// The index through which each group must be purged so that the log need not grow; empty while it has enough
    /// segments. The groups with the fewest bytes are carried forward instead, so that an absent member needs no
    /// snapshot of them, unless [that has failed](Self::carry_failed).
    #[must_use]
    pub fn in_the_way(&self) -> BTreeMap<GroupId, u64> {
        let is_unreadable = self.cannot_carry();
        if self.layout.reusable > self.config.segments_spare && !is_unreadable {
            return BTreeMap::new();
        }
        let (mut holders, mut carried) = (self.holders(), 0);
        holders.compact_sort_by_key(|(_, bytes, _)| *bytes);
        let heavy = holders.into_iter().skip_while(|(_, bytes, _)| {
            carried += bytes;
            carried <= self.segment_bytes / IDLE_PART && !is_unreadable
        });
        heavy
            .map(|(group, _, upto)| (group, upto))
            .compact_collect()
    }

    /// The bytes of each group's entries, and how many bytes the log can always carry forward.
    #[must_use]
    pub fn entry_bytes(&self) -> (Vec<(u64, GroupId)>, u64) {
        let bytes = |log: &GroupLog| {
            log.slots
                .values()
                .map(|it| u64::from(it.bytes))
                .sum::<u64>()
        };
        let all = self.groups.iter().map(|(id, log)| (bytes(log), *id));
        (all.collect(), self.segment_bytes / 32)
    }

    /// The bytes of a group's entries from an index on.
    #[must_use]
    pub fn bytes_from(&self, group: GroupId, from: u64) -> u64 {
        let log = self.groups.get(&group).into_iter();
        let slots = log.flat_map(|log| log.slots.range(from..));
        slots.map(|(_, slot)| u64::from(slot.bytes)).sum()
    }

    /// How many bytes of entries may stay on a full disk: half of what [`Self::plan_carry`] always copies there.
    #[must_use]
    pub const fn unpurgeable_bytes_max(&self) -> u64 {
        self.segment_bytes / 4
    }

    /// The extents of a group's entries from an index on.
    pub fn extents_of(&self, group: GroupId, from: u64) -> impl Iterator<Item = ExtentRef> {
        let log = self.groups.get(&group).into_iter();
        log.flat_map(move |log| log.extents.range(from..).map(|(_, extent)| *extent))
    }

    /// The most live bytes for which the oldest segment is copied: few while the log can grow instead, and half a segment
    /// when it cannot. A full log that is mostly dead copies whatever fits, to reach the dead segments that follow.
    fn carry_bytes_max(&self) -> u64 {
        if self.growable() > 0 {
            return self.segment_bytes / 16;
        }
        let half = self.segment_bytes / 2;
        let in_use = &self.layout.in_use;
        let live: u64 = in_use.iter().map(|id| self.live.bytes(*id)).sum();
        let is_mostly_dead = live <= (in_use.len() as u64 - 1) * half;
        if self.pressure() < Pressure::Full || !is_mostly_dead {
            return half;
        }
        let free = self.layout.reusable as u64 * self.segment_bytes + self.tail_free_bytes;
        // Half a segment remains for padding, and for votes and purges.
        half.max(free.saturating_sub(self.queued_bytes() as u64 + half))
    }

    /// Plans the copies that free the oldest segment. Load the plan's entries, and pass both to [`Self::carry`]. `None`
    /// if there is enough space, a copy is running, or there is too much to copy: then purge the [`Self::holders`], or
    /// create a segment.
    #[must_use]
    pub fn plan_carry(&self) -> Option<CarryPlan> {
        let [segment, _, ..] = self.layout.in_use[..] else {
            return None;
        };
        let busy = self
            .carrying
            .is_some_and(|carrying| carrying.segment == segment && carrying.until > self.durable);
        let bytes = self.live.bytes(segment);
        // Early enough that no segment is made, and no append refused, meanwhile.
        let wanted = if self.growable() > 0 {
            self.config.segments_spare + 1
        } else {
            self.high() + 1
        };
        let enough_room = self.layout.reusable >= wanted;
        if busy || enough_room || bytes == 0 || bytes > self.carry_bytes_max() {
            return None;
        }
        let mut plan = CarryPlan {
            segment,
            entries: Vec::new(),
            found: Vec::new(),
        };
        for (id, group) in &self.groups {
            for (index, slot) in &group.slots {
                if slot.at.is_some_and(|at| at.segment == segment) {
                    plan.entries.push(Planned {
                        group: *id,
                        append: slot.ticket,
                    });
                    plan.found.push(look(*id, *index, slot));
                }
            }
        }
        Some(plan)
    }

    /// A plan's entries could not be loaded. Only their purge can then free the segment, and until it is free, its damage
    /// could make the next start fail.
    pub const fn carry_failed(&mut self, plan: &CarryPlan) {
        self.unreadable = Some(plan.segment);
    }

    /// Whether [that](Self::carry_failed) has happened to the oldest segment.
    #[must_use]
    pub fn cannot_carry(&self) -> bool {
        self.unreadable.is_some() && self.unreadable.as_ref() == self.layout.in_use.first()
    }

    /// Queues the copies of a plan; `entries` are its entries, loaded, in its order. What has been truncated or purged
    /// since is left out.
    ///
    /// # Panics
    /// When `entries` are not the plan's.
    pub fn carry(&mut self, plan: &CarryPlan, entries: Vec<LogEntry>) {
        assert_eq!(
            plan.entries.len(),
            entries.len(),
            "every planned entry was loaded"
        );
        for (planned, entry) in plan.entries.iter().zip(entries) {
            let group = self.groups.get(&planned.group);
            let slot = group.and_then(|group| group.slots.get(&entry.index));
            let Some(_) = slot.filter(|slot| slot.ticket == planned.append) else {
                continue;
            };
            let record = Record::Entry {
                group: planned.group,
                entry,
            };
            self.enqueue_copy(record, Some(planned.append));
        }
        let holders = self
            .groups
            .iter()
            .filter(|(_, group)| group.state_in(plan.segment));
        let copies: Vec<Record> = holders
            .flat_map(|(id, group)| state_records(*id, group, plan.segment))
            .collect();
        for record in copies {
            self.enqueue_copy(record, None);
        }
        let until = self.last_ticket;
        self.unreadable = None;
        self.carrying = Some(CarryInProgress {
            segment: plan.segment,
            until,
        });
    }

    fn enqueue_copy(&mut self, record: Record, append: Option<Ticket>) {
        let ticket = self.next_ticket();
        let incarnation = self.groups[&record.group()].incarnation;
        let append = append.unwrap_or(ticket);
        assert!(
            incarnation <= append,
            "a copied record belongs to the group's current incarnation"
        );
        let release = Release::default();
        self.enqueue(Queued {
            ticket,
            record,
            incarnation,
            append,
            release,
        });
    }

    /// The groups whose entries hold the oldest segment, with the bytes each holds there and the index up to which
    /// each would have to be purged.
    #[must_use]
    pub fn holders(&self) -> Vec<(GroupId, u64, u64)> {
        let [segment, _, ..] = self.layout.in_use[..] else {
            return Vec::new();
        };
        let mut holders = Vec::new();
        for (id, group) in &self.groups {
            let here = |at: super::Position| at.segment == segment;
            let held = group
                .slots
                .iter()
                .filter(|(_, slot)| slot.at.is_some_and(here));
            let (bytes, last) = held.fold((0, None), |(bytes, _), (index, slot)| {
                (bytes + u64::from(slot.bytes), Some(*index))
            });
            if let Some(last) = last {
                holders.push((*id, bytes, last));
            }
        }
        holders
    }
}

fn state_records(id: GroupId, group: &GroupLog, segment: SegmentId) -> Vec<Record> {
    let here = |latest: &super::group::Latest| {
        let there = latest.at.is_some_and(|at| at.segment == segment);
        latest.bytes.clone().filter(|_| there)
    };
    let mut records = Vec::new();
    records.extend(here(&group.created).map(|bytes| Record::Create { group: id, bytes }));
    records.extend(here(&group.vote).map(|bytes| Record::Vote { group: id, bytes }));
    records.extend(here(&group.committed).map(|bytes| Record::Committed { group: id, bytes }));
    if let Some((upto_index, bytes)) = group.purged_index.zip(here(&group.purged)) {
        records.push(Record::Purge {
            group: id,
            upto_index,
            bytes,
        });
    }
    records
}
