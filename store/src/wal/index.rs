//! The log's in-memory state: the index of all groups' entries, the write queue and the cache.
//!
//! Nothing here blocks or does I/O, so asynchronous code uses it under a mutex. The writer is involved only through
//! [`LogIndex::take_batch`] and [`LogIndex::written`]. An entry is readable as soon as it is queued, before it is
//! durable.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;

use super::batch::BATCH_HEADER_BYTES;
use super::carry::CarryInProgress;
use super::error::{LogError, Poison};
use super::group::{Content, GroupLog, Release, Slot};
use super::live::Live;
use super::record::{INLINE_PAYLOAD_BYTES_MAX, LogEntry, PayloadRef, Record};
use super::segment::{Position, SegmentId};
use super::{LogConfig, Ticket};
use crate::extent_ref::ExtentRef;

/// The eviction order is swept of removed entries when its length has doubled, and is at least this.
const CACHE_SWEEP_MIN: usize = 1024;

/// A record that waits to be written, and what it releases once it is durable.
#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) ticket: Ticket,
    pub(crate) record: Record,
    /// The incarnation of its group.
    pub(crate) incarnation: Ticket,
    /// For entries: the ticket of the append (a copy that is carried forward has a later ticket of its own).
    pub(crate) append: Ticket,
    pub(crate) release: Release,
}

/// What goes to disk in one write and one sync. Empty: the mark alone.
#[derive(Debug)]
pub struct Batch {
    pub(crate) items: Vec<Queued>,
    /// Segments that hold something needed; the others are free once this batch is durable.
    pub(crate) live: Vec<SegmentId>,
}

impl Batch {
    /// How many records it has.
    #[must_use]
    pub fn records(&self) -> usize {
        self.items.len()
    }
}

/// The segments as the writer knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    /// In use, oldest first; the last is being written.
    pub in_use: Vec<SegmentId>,
    /// The number of free segments.
    pub reusable: usize,
}

/// What the writer did with a batch.
#[derive(Debug)]
pub struct Written {
    pub(crate) positions: Vec<Position>,
    pub(crate) layout: Layout,
    pub(crate) tail_free_bytes: u64,
}

/// What has become durable, and what the log therefore no longer refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settled {
    /// Every push up to this ticket is durable.
    pub durable: Ticket,
    /// Extents of truncated entries: nothing else ever referred to them.
    pub abandoned: Vec<ExtentRef>,
    /// Extents of purged entries and destroyed groups: the state may refer to them.
    pub released: Vec<ExtentRef>,
}

/// An entry as the index knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// It was cached.
    Cached(LogEntry),
    /// It must be loaded from its segment: see [`super::LogReader::load`].
    Stored(Located),
}

/// Where a stored entry is, and what must be found there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Located {
    /// Its group.
    pub group: GroupId,
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// Its position.
    pub at: Position,
}

/// What the log knows of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// The latest `Create`; `None` if this log has not recorded the group's creation (P5).
    pub created: Option<Bytes>,
    /// The latest vote.
    pub vote: Option<Bytes>,
    /// The latest committed log id.
    pub committed: Option<Bytes>,
    /// The last purged index and log id.
    pub purged: Option<(u64, Bytes)>,
    /// First and last index, and the last term.
    pub entries: Option<Entries>,
}

/// Whether an entry is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It and all before it are durable, or were purged.
    Durable,
    /// They will be when everything up to this ticket is.
    Queued(Ticket),
    /// The log has no such entry.
    Unknown,
}

/// Which entries a group has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entries {
    /// The first index.
    pub first: u64,
    /// The last index.
    pub last: u64,
    /// The last entry's term.
    pub last_term: u64,
}

/// How full the log is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// It has enough space.
    None,
    /// Time to snapshot and purge the groups of [`LogIndex::holders`], and to refuse new work of clients.
    High,
    /// Appends are refused; truncations, purges, votes and the like are still taken (P10, Full disk).
    Full,
}

/// An entry's place in the cache's eviction order.
#[derive(Clone, Copy, Debug)]
struct CacheKey {
    group: GroupId,
    index: u64,
    ticket: Ticket,
}

/// The log's shared memory.
#[derive(Debug)]
pub struct LogIndex {
    pub(crate) config: LogConfig,
    pub(crate) segment_bytes: u64,
    pub(crate) groups: SortedMap<GroupId, GroupLog>,
    queue: VecDeque<Queued>,
    queue_bytes: usize,
    pub(crate) last_ticket: Ticket,
    pub(crate) durable: Ticket,
    in_flight: bool,
    pub(crate) mark_due: bool,
    cache: VecDeque<CacheKey>,
    cache_sweep_at: usize,
    cached_bytes: usize,
    pub(crate) live: Live,
    pub(crate) layout: Layout,
    /// The unused bytes of the segment that is being written; 0 until the first batch.
    pub(crate) tail_free_bytes: u64,
    /// The last attempt to create a segment found the disk full.
    pub(crate) disk_is_full: bool,
    pub(crate) carrying: Option<CarryInProgress>,
    /// A segment whose live entries could not be read for their copy.
    pub(crate) unreadable: Option<SegmentId>,
    poison: Poison,
}

impl LogIndex {
    /// How many segments the log had when the last batch was written.
    #[must_use]
    pub fn segments(&self) -> usize {
        self.layout.in_use.len() + self.layout.reusable
    }

    /// The largest inline payload that level 9 allows, and that leaves space in a batch for its entry's head.
    #[must_use]
    pub fn inline_bytes_max(&self) -> usize {
        self.scattered_bytes_max().min(256 << 10)
    }

    /// The same from level 10, for a payload that finds no space for an extent.
    #[must_use]
    pub fn scattered_bytes_max(&self) -> usize {
        INLINE_PAYLOAD_BYTES_MAX.min(self.config.batch_bytes_max / 2)
    }

    pub(crate) fn new(config: LogConfig, segment_bytes: u64, poison: Poison) -> Self {
        Self {
            config,
            segment_bytes,
            groups: SortedMap::new(),
            queue: VecDeque::new(),
            queue_bytes: 0,
            last_ticket: Ticket(0),
            durable: Ticket(0),
            in_flight: false,
            mark_due: false,
            cache: VecDeque::new(),
            cache_sweep_at: CACHE_SWEEP_MIN,
            cached_bytes: 0,
            live: Live::default(),
            layout: Layout::default(),
            disk_is_full: false,
            carrying: None,
            unreadable: None,
            tail_free_bytes: 0,
            poison,
        }
    }

    /// Queues a record. Reads see it at once, and it is durable when [`Settled::durable`] reaches its ticket.
    ///
    /// # Errors
    /// `Full` for an entry when the log is nearly full; `TooLarge`; `Poisoned`.
    ///
    /// # Panics
    /// If the record violates an invariant of Raft logs: an entry does not follow the last, a purged index is changed,
    /// or an inline payload belongs in an extent.
    pub fn push(&mut self, record: Record) -> Result<Ticket, LogError> {
        self.poison.check()?;
        let bytes = record.encoded_bytes();
        let bytes_max = self.config.batch_bytes_max - BATCH_HEADER_BYTES;
        if bytes > bytes_max {
            return Err(LogError::TooLarge { bytes, bytes_max });
        }
        if matches!(record, Record::Entry { .. }) && self.pressure() == Pressure::Full {
            return Err(LogError::Full);
        }
        self.check_record(&record);
        let queued = self.admit(record);
        Ok(self.enqueue(queued))
    }

    fn check_record(&self, record: &Record) {
        if let Record::Entry { entry, .. } = record
            && let PayloadRef::InLog(bytes) = &entry.payload
        {
            assert!(
                bytes.len() <= INLINE_PAYLOAD_BYTES_MAX,
                "a large payload is written once, to an extent (P10)"
            );
        }
        let Some(group) = self.groups.get(&record.group()) else {
            return;
        };
        match record {
            Record::Entry { entry, .. } => {
                if let Some(next) = group.next_index() {
                    assert_eq!(
                        entry.index, next,
                        "a group's log has no holes and no overlaps"
                    );
                }
            }
            Record::Truncate { from_index, .. } => assert!(
                group.purged_index.is_none_or(|purged| *from_index > purged),
                "purged entries are committed and never truncated"
            ),
            Record::Purge { upto_index, .. } => assert!(
                group
                    .purged_index
                    .is_none_or(|purged| *upto_index >= purged),
                "a group is never purged backwards"
            ),
            Record::Vote { .. }
            | Record::Committed { .. }
            | Record::Create { .. }
            | Record::Destroy { .. } => {}
        }
    }

    pub(crate) fn enqueue(&mut self, queued: Queued) -> Ticket {
        let ticket = queued.ticket;
        assert_eq!(
            ticket, self.last_ticket,
            "records are queued in ticket order"
        );
        self.queue_bytes += queued.record.encoded_bytes();
        self.queue.push_back(queued);
        self.evict();
        ticket
    }

    pub(crate) fn next_ticket(&mut self) -> Ticket {
        self.last_ticket = Ticket(self.last_ticket.0 + 1);
        self.last_ticket
    }

    /// Gives a record its ticket and its effect in memory.
    pub(crate) fn admit(&mut self, record: Record) -> Queued {
        let ticket = self.next_ticket();
        let id = record.group();
        let mut release = Release::default();
        let incarnation = if matches!(record, Record::Destroy { .. }) {
            let gone = self.groups.remove(&id);
            let incarnation = gone.as_ref().map_or(ticket, |group| group.incarnation);
            release = gone.map(GroupLog::destroy).unwrap_or_default();
            incarnation
        } else {
            let group = self
                .groups
                .entry(id)
                .or_insert_with(|| GroupLog::new(ticket));
            match &record {
                Record::Entry { entry, .. } => self.admit_entry(id, entry, ticket),
                Record::Vote { bytes, .. } => group.vote.bytes = Some(bytes.clone()),
                Record::Committed { bytes, .. } => group.committed.bytes = Some(bytes.clone()),
                Record::Create { bytes, .. } => group.created.bytes = Some(bytes.clone()),
                Record::Truncate { from_index, .. } => release = group.truncate(*from_index),
                Record::Purge {
                    upto_index, bytes, ..
                } => {
                    group.purged.bytes = Some(bytes.clone());
                    group.purged_index = Some(*upto_index);
                    release = group.purge(*upto_index);
                }
                Record::Destroy { .. } => {}
            }
            self.groups[&id].incarnation
        };
        uncount(&mut self.cached_bytes, release.cached_bytes);
        Queued {
            ticket,
            record,
            incarnation,
            append: ticket,
            release,
        }
    }

    fn admit_entry(&mut self, id: GroupId, entry: &LogEntry, ticket: Ticket) {
        let group = self.groups.get_mut(&id).expect("the caller made it");
        let record = Record::Entry {
            group: id,
            entry: entry.clone(),
        };
        let bytes = record.encoded_bytes();
        let slot = Slot {
            ticket,
            term: entry.term,
            bytes: u32::try_from(bytes).expect("a record fits a batch"),
            at: None,
            cached: Some(Box::new(Content {
                head: entry.head.clone(),
                payload: entry.payload.clone(),
            })),
        };
        if let Some(old) = group.insert(entry, slot) {
            // Only recovery comes here: the older copy of an entry that was carried forward.
            old.at.into_iter().for_each(|at| self.live.remove(at));
            uncount(
                &mut self.cached_bytes,
                old.cached.as_ref().map_or(0, |_| slot_bytes(&old)),
            );
        }
        self.cached_bytes += bytes;
        self.cache.push_back(CacheKey {
            group: id,
            index: entry.index,
            ticket,
        });
    }

    /// Evicts the oldest cached entries beyond the limit. Entries that are not durable stay, since they exist nowhere
    /// else.
    pub(crate) fn evict(&mut self) {
        while self.cached_bytes > self.config.cache_bytes_max {
            let Some(oldest) = self.cache.front().copied() else {
                break;
            };
            if let Some(slot) = self.cached_slot(oldest) {
                if slot.at.is_none() {
                    break;
                }
                slot.cached = None;
                let bytes = slot_bytes(slot);
                uncount(&mut self.cached_bytes, bytes);
            }
            self.cache.pop_front();
        }
        if self.cache.len() >= self.cache_sweep_at {
            let mut cache = std::mem::take(&mut self.cache);
            cache.retain(|entry| self.cached_slot(*entry).is_some());
            self.cache = cache;
            self.cache_sweep_at = CACHE_SWEEP_MIN.max(2 * self.cache.len());
        }
    }

    /// Evicts the durable entries of an idle group.
    pub fn uncache(&mut self, id: GroupId) {
        let group = self.groups.get_mut(&id);
        for slot in group.into_iter().flat_map(|group| group.slots.values_mut()) {
            if slot.at.is_some() && slot.cached.take().is_some() {
                uncount(&mut self.cached_bytes, slot_bytes(slot));
            }
        }
    }

    /// The cached entry with this key; `None` if it was removed or evicted.
    fn cached_slot(&mut self, key: CacheKey) -> Option<&mut Slot> {
        let slot = self.groups.get_mut(&key.group)?.slots.get_mut(&key.index)?;
        (slot.ticket == key.ticket && slot.cached.is_some()).then_some(slot)
    }

    /// The next batch: as much of the queue as [`LogConfig::batch_bytes_max`] allows. None when nothing waits or a
    /// batch is in flight.
    ///
    /// # Errors
    /// `Poisoned`.
    pub fn take_batch(&mut self) -> Result<Option<Batch>, LogError> {
        self.poison.check()?;
        if self.in_flight || self.queue.is_empty() {
            return Ok(None);
        }
        let mut bytes = BATCH_HEADER_BYTES;
        let mut items = Vec::new();
        while let Some(next) = self.queue.front() {
            bytes += next.record.encoded_bytes();
            if bytes > self.config.batch_bytes_max && !items.is_empty() {
                break;
            }
            uncount(&mut self.queue_bytes, next.record.encoded_bytes());
            items.extend(self.queue.pop_front());
        }
        assert_eq!(
            items[0].ticket.0,
            self.durable.0 + 1,
            "a batch begins with the first record that is not durable"
        );
        assert_eq!(
            self.queue.is_empty(),
            self.queue_bytes == 0,
            "only an empty queue has no bytes"
        );
        self.in_flight = true;
        Ok(Some(Batch {
            items,
            live: self.live.segments(),
        }))
    }

    /// The mark, to be written alone when the log has become idle (P10). None when it is written
    /// already, or something waits or is in flight.
    ///
    /// # Errors
    /// `Poisoned`.
    pub fn take_mark(&mut self) -> Result<Option<Batch>, LogError> {
        self.poison.check()?;
        if self.in_flight || !self.queue.is_empty() || !self.mark_due {
            return Ok(None);
        }
        assert_eq!(
            self.durable, self.last_ticket,
            "an idle log is wholly durable"
        );
        self.in_flight = true;
        Ok(Some(Batch {
            items: Vec::new(),
            live: self.live.segments(),
        }))
    }

    /// Records that a batch is durable.
    pub fn written(&mut self, batch: Batch, written: Written) -> Settled {
        assert!(self.in_flight, "one batch is in flight");
        self.in_flight = false;
        assert_eq!(
            batch.items.len(),
            written.positions.len(),
            "every record of a batch has a position"
        );
        self.mark_due = !batch.items.is_empty();
        self.layout = written.layout;
        self.tail_free_bytes = written.tail_free_bytes;
        let mut settled = Settled::default();
        for (item, at) in batch.items.into_iter().zip(written.positions) {
            assert_eq!(
                self.layout.in_use.last(),
                Some(&at.segment),
                "a batch is written to the newest segment"
            );
            self.settle(item, at, &mut settled);
        }
        assert!(
            self.live.is_within(&self.layout.in_use),
            "a segment with live records stays in use"
        );
        // A freed segment is usable only after one more batch; without traffic the mark is that batch.
        self.mark_due |= self.oldest_is_free();
        settled.durable = self.durable;
        self.evict();
        settled
    }

    fn oldest_is_free(&self) -> bool {
        self.layout.in_use.len() > 1
            && self
                .layout
                .in_use
                .first()
                .is_some_and(|oldest| self.live.bytes(*oldest) == 0)
    }

    /// Requeues a batch that the writer refused with [`LogError::Full`], at the front.
    pub fn put_back(&mut self, batch: Batch) {
        assert!(self.in_flight, "one batch is in flight");
        self.in_flight = false;
        for item in batch.items.into_iter().rev() {
            let next = self
                .queue
                .front()
                .map_or(self.last_ticket.0 + 1, |next| next.ticket.0);
            assert_eq!(
                item.ticket.0 + 1,
                next,
                "a batch returns to the place that it was taken from"
            );
            self.queue_bytes += item.record.encoded_bytes();
            self.queue.push_front(item);
        }
    }

    /// Records that one record is durable at `at`.
    pub(crate) fn settle(&mut self, item: Queued, at: Position, settled: &mut Settled) {
        assert_eq!(
            item.ticket.0,
            self.durable.0 + 1,
            "records become durable in ticket order"
        );
        assert!(
            item.ticket <= self.last_ticket,
            "only an admitted record becomes durable"
        );
        self.durable = item.ticket;
        let group = self.groups.get_mut(&item.record.group());
        let group = group.filter(|group| group.incarnation == item.incarnation);
        let live = &mut self.live;
        match (&item.record, group) {
            (Record::Entry { entry, .. }, Some(group)) => {
                let slot = group.slots.get_mut(&entry.index);
                if let Some(slot) = slot.filter(|slot| slot.ticket == item.append) {
                    slot.at
                        .replace(at)
                        .into_iter()
                        .for_each(|old| live.remove(old));
                    live.add(at);
                }
            }
            (Record::Vote { .. }, Some(group)) => group.vote.settle(at, live),
            (Record::Committed { .. }, Some(group)) => group.committed.settle(at, live),
            (Record::Create { .. }, Some(group)) => group.created.settle(at, live),
            (Record::Purge { .. }, Some(group)) => group.purged.settle(at, live),
            (Record::Truncate { .. } | Record::Destroy { .. }, _) | (_, None) => {}
        }
        self.live.remove_all(&item.release.live);
        if matches!(item.record, Record::Truncate { .. }) {
            settled.abandoned.extend(item.release.extents);
        } else {
            settled.released.extend(item.release.extents);
        }
    }

    /// Every push up to this ticket is durable.
    #[must_use]
    pub fn durable(&self) -> Ticket {
        self.durable
    }

    /// Bytes that wait to be written: the node bounds them by refusing work.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.queue_bytes
    }

    /// Whether an entry is durable, queued or unknown.
    #[must_use]
    pub fn standing(&self, group: GroupId, index: u64, term: u64) -> Standing {
        let Some(log) = self.groups.get(&group) else {
            return Standing::Unknown;
        };
        if log.purged_index.is_some_and(|purged| purged >= index) {
            return Standing::Durable;
        }
        match log.slots.get(&index).filter(|slot| slot.term == term) {
            Some(slot) if slot.ticket <= self.durable => Standing::Durable,
            Some(slot) => Standing::Queued(slot.ticket),
            None => Standing::Unknown,
        }
    }

    /// Term and index of a group's last unpurged entry of a term below `term`.
    #[must_use]
    pub fn last_before_term(&self, group: GroupId, term: u64) -> Option<(u64, u64)> {
        let mut slots = self.groups.get(&group)?.slots.iter();
        let (index, slot) = slots.rfind(|(_, slot)| slot.term < term)?;
        Some((slot.term, *index))
    }

    /// Whether [`Self::take_batch`] would return a batch.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.queue.is_empty() && !self.in_flight
    }

    /// All groups, in order.
    pub fn group_ids(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    /// What is known of a group; None when it has no record.
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<GroupState> {
        let group = self.groups.get(&id)?;
        let entries = group
            .slots
            .first_key_value()
            .zip(group.slots.last_key_value());
        Some(GroupState {
            created: group.created.bytes.clone(),
            vote: group.vote.bytes.clone(),
            committed: group.committed.bytes.clone(),
            purged: group.purged_index.zip(group.purged.bytes.clone()),
            entries: entries.map(|((first, _), (last, slot))| Entries {
                first: *first,
                last: *last,
                last_term: slot.term,
            }),
        })
    }

    /// Extents that entries refer to, of all groups.
    #[must_use]
    pub fn extents(&self) -> Vec<ExtentRef> {
        self.groups
            .values()
            .flat_map(|group| group.extents.values().copied())
            .collect()
    }

    /// Entries of `range`, in order, at least one and then as many as `bytes_max` allows (sizes in the log: a payload
    /// in an extent counts as its pointer). Ends early where the group's log does.
    ///
    /// # Errors
    /// `NotFound` when the first of a range that is not empty is missing; `Poisoned`.
    pub fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Found>, LogError> {
        self.poison.check()?;
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let missing = LogError::NotFound {
            group,
            index: range.start,
        };
        let log = self.groups.get(&group).ok_or_else(|| missing.clone())?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        for (index, slot) in log.slots.range(range.clone()) {
            if found.is_empty() && *index != range.start {
                break;
            }
            bytes += slot_bytes(slot);
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(look(group, *index, slot));
        }
        if found.is_empty() {
            Err(missing)
        } else {
            Ok(found)
        }
    }

    /// Whether an entry is still at its position. Check after a failed load: a purged entry's segment may have been
    /// reused meanwhile.
    #[must_use]
    pub fn is_current(&self, located: &Located) -> bool {
        self.groups
            .get(&located.group)
            .and_then(|group| group.slots.get(&located.index))
            .is_some_and(|slot| slot.at == Some(located.at))
    }

    /// Recomputes every counter from the records. It takes time in proportion to the log, and is meant for tests.
    ///
    /// # Panics
    /// If the index is inconsistent.
    pub fn check_invariants(&self) {
        let queued = self.queue.iter().map(|item| item.record.encoded_bytes());
        assert_eq!(
            queued.sum::<usize>(),
            self.queue_bytes,
            "the queue's bytes are counted"
        );
        let (mut live, mut cached_bytes) = (Live::default(), 0);
        for group in self.groups.values() {
            assert!(
                group
                    .extents
                    .keys()
                    .all(|index| group.slots.contains_key(index)),
                "every extent belongs to an entry"
            );
            for slot in group.slots.values() {
                assert_eq!(
                    slot.at.is_some(),
                    slot.ticket <= self.durable,
                    "exactly the durable entries have a position"
                );
                assert!(
                    slot.at.is_some() || slot.cached.is_some(),
                    "an entry is cached until it is durable"
                );
                cached_bytes += slot.cached.as_ref().map_or(0, |_| slot_bytes(slot));
            }
            group.positions().for_each(|at| live.add(at));
        }
        assert_eq!(
            cached_bytes, self.cached_bytes,
            "the cache's bytes are counted"
        );
        // Until a truncation, purge or destruction is durable, its records are live without being indexed.
        if self.durable == self.last_ticket {
            assert_eq!(live, self.live, "exactly the indexed records are live");
        }
    }
}

fn uncount(total: &mut usize, bytes: usize) {
    assert!(
        bytes <= *total,
        "bytes are released only after they were counted"
    );
    *total -= bytes;
}

/// An entry's size in the log, in bytes.
pub(crate) fn slot_bytes(slot: &Slot) -> usize {
    usize::try_from(slot.bytes).expect("usize has at least 32 bits")
}

pub(crate) fn look(group: GroupId, index: u64, slot: &Slot) -> Found {
    match &slot.cached {
        Some(content) => {
            let Content { head, payload } = content.as_ref().clone();
            Found::Cached(LogEntry {
                index,
                term: slot.term,
                head,
                payload,
            })
        }
        None => {
            let at = slot.at.expect("an entry is cached until it is durable");
            Found::Stored(Located {
                group,
                index,
                term: slot.term,
                at,
            })
        }
    }
}
