//! One group's part of the log, in memory.
//!
//! It has the position of each entry, and the latest vote, committed, purge and create records. A change shows here as
//! soon as it is queued, but the records that it makes obsolete are released only when it is durable.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Ticket;
use super::index::slot_bytes;
use super::live::Live;
use super::record::{LogEntry, PayloadRef};
use super::segment::{Position, SegmentId};
use crate::extent_ref::ExtentRef;

/// A small value of which only the latest counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Latest {
    /// As last queued.
    pub(crate) bytes: Option<Bytes>,
    /// Where the last durable one is.
    pub(crate) at: Option<Position>,
}

impl Latest {
    /// A newer record is durable, and replaces the older one.
    pub(crate) fn settle(&mut self, at: Position, live: &mut Live) {
        if let Some(old) = self.at.replace(at) {
            live.remove(old);
        }
        live.add(at);
    }
}

/// One entry.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    /// The ticket of its append, which distinguishes it from an earlier entry with the same index.
    pub(crate) ticket: Ticket,
    pub(crate) term: u64,
    /// Its size in the log.
    pub(crate) bytes: u32,
    /// Where its last durable copy is; None until the first is.
    pub(crate) at: Option<Position>,
    /// Its content while it is cached.
    pub(crate) cached: Option<Box<Content>>,
}

/// The bytes of a cached entry.
#[derive(Clone, Debug)]
pub(crate) struct Content {
    pub(crate) head: Bytes,
    pub(crate) payload: PayloadRef,
}

/// What a truncation, purge or destruction releases once it is durable.
#[derive(Clone, Debug, Default)]
pub(crate) struct Release {
    pub(crate) live: Live,
    pub(crate) extents: Vec<ExtentRef>,
    pub(crate) cached_bytes: usize,
}

impl Release {
    fn take(&mut self, at: Option<Position>) {
        if let Some(at) = at {
            self.live.add(at);
        }
    }

    fn take_slot(&mut self, slot: &Slot) {
        self.take(slot.at);
        if slot.cached.is_some() {
            self.cached_bytes += slot_bytes(slot);
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GroupLog {
    /// The ticket of its first record, which distinguishes it from an earlier group with the same ID.
    pub(crate) incarnation: Ticket,
    pub(crate) created: Latest,
    pub(crate) vote: Latest,
    pub(crate) committed: Latest,
    pub(crate) purged: Latest,
    pub(crate) purged_index: Option<u64>,
    pub(crate) slots: BTreeMap<u64, Slot>,
    /// Extents of the entries that have one.
    pub(crate) extents: BTreeMap<u64, ExtentRef>,
}

impl GroupLog {
    pub(crate) fn new(incarnation: Ticket) -> Self {
        Self {
            incarnation,
            created: Latest::default(),
            vote: Latest::default(),
            committed: Latest::default(),
            purged: Latest::default(),
            purged_index: None,
            slots: BTreeMap::new(),
            extents: BTreeMap::new(),
        }
    }

    /// The index that the next entry must have; None when any will do.
    pub(crate) fn next_index(&self) -> Option<u64> {
        self.slots
            .keys()
            .next_back()
            .copied()
            .or(self.purged_index)
            .map(|last| last.saturating_add(1))
    }

    /// Whether the entries follow each other, from the purged one on.
    pub(crate) fn is_contiguous(&self) -> bool {
        let Some((first, _)) = self.slots.first_key_value() else {
            return true;
        };
        let (last, _) = self.slots.last_key_value().expect("there is a first");
        last - first == self.slots.len() as u64 - 1
            && self
                .purged_index
                .is_none_or(|purged| purged.checked_add(1) == Some(*first))
    }

    /// Inserts an entry. Returns the one that it replaces: during recovery, an older copy of the same entry.
    pub(crate) fn insert(&mut self, entry: &LogEntry, slot: Slot) -> Option<Slot> {
        if let PayloadRef::Extent(synced) = &entry.payload {
            self.extents.insert(entry.index, synced.get());
        } else {
            self.extents.remove(&entry.index);
        }
        self.slots.insert(entry.index, slot)
    }

    pub(crate) fn truncate(&mut self, from_index: u64) -> Release {
        let slots = self.slots.split_off(&from_index);
        release(&slots, self.extents.split_off(&from_index))
    }

    pub(crate) fn purge(&mut self, upto_index: u64) -> Release {
        let Some(first_kept) = upto_index.checked_add(1) else {
            return self.truncate(0);
        };
        let kept = self.slots.split_off(&first_kept);
        let gone = std::mem::replace(&mut self.slots, kept);
        let kept = self.extents.split_off(&first_kept);
        release(&gone, std::mem::replace(&mut self.extents, kept))
    }

    /// Releases all its records.
    pub(crate) fn destroy(mut self) -> Release {
        let mut all = self.truncate(0);
        for latest in [&self.created, &self.vote, &self.committed, &self.purged] {
            all.take(latest.at);
        }
        all
    }

    /// The positions of its durable records.
    pub(crate) fn positions(&self) -> impl Iterator<Item = Position> {
        let latest = [&self.created, &self.vote, &self.committed, &self.purged];
        let entries = self.slots.values().filter_map(|slot| slot.at);
        latest.into_iter().filter_map(|it| it.at).chain(entries)
    }

    /// Whether one of the latest values lies in `segment`.
    pub(crate) fn state_in(&self, segment: SegmentId) -> bool {
        [&self.created, &self.vote, &self.committed, &self.purged]
            .iter()
            .any(|latest| latest.at.is_some_and(|at| at.segment == segment))
    }
}

fn release(slots: &BTreeMap<u64, Slot>, extents: BTreeMap<u64, ExtentRef>) -> Release {
    let mut all = Release {
        extents: extents.into_values().collect(),
        ..Release::default()
    };
    for slot in slots.values() {
        all.take_slot(slot);
    }
    all
}
