//! Drives the node's shared log, with one batch of all groups' records in flight (P10).
//!
//! One task writes batches, and another writes large payloads to extents. Appended entries are readable at once, so
//! replication never waits for this disk. [`super::log`] has the rules of a single group.
//!
//! When the log is full, an append waits in memory, where it is readable too, until a checkpoint and its purges have
//! freed space. A full log rejects new client requests, but never fails a replica.
//!
//! ```text
//!  append ──small──▶ LogIndex ─take_batch─▶ Lane::Log ─written─▶ waiting callbacks
//!     └──large──▶ staged ─▶ extent written and synced (Lane::Read) ─▶ LogIndex
//! ```

mod appends;
mod bulk;
mod deferred;
mod early_purge;
mod lone;
mod mark_timer;
mod payload_writer;
mod recent_syncs;
mod segments;
mod stalls;
mod waiting;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use openraft_rt::{AsyncRuntime, Select2};
use parking_lot::{Mutex, MutexGuard};
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_net::notify::Notify;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_replication::detector::DiskWork;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::{EXTENT_PAYLOAD_BYTES_MIN, STALLED_DISK};
use polyfs_schema::time::Instant;
use polyfs_store::extent_ref::ExtentRef;
use polyfs_store::extents::{DataFiles, Pin};
use polyfs_store::wal::{
    Batch, Log, LogEntry, LogError, LogIndex, LogReader, LogWriter, PayloadRef, Pressure, Record,
    SyncedExtent, Ticket, Written,
};

pub(super) use self::appends::{NewEntry, StagedEntry, Waiter};
use self::appends::{Pins, Staged, Stored};
use self::bulk::in_log;
use self::deferred::DeferredRecords;
pub use self::deferred::NODE_NOTE;
use self::lone::LonePayloads;
use self::mark_timer::MarkTimer;
use self::stalls::SpaceFor;
use crate::alarm::Alarm;
use crate::detector::SharedDetector;
use crate::health::{Health, NodeFailure};
use crate::memory::MemoryBudget;
use crate::types::{LogId, encode_id};

/// How long a full log waits before it tries again.
const FULL_PAUSE: Duration = Duration::from_millis(50);
/// The retry interval on a full disk, where each attempt may write much.
const DISK_FULL_PAUSE: Duration = Duration::from_millis(500);

/// The log of a node, shared by its groups. Cheap to clone.
pub struct SharedLog<R: Runtime> {
    inner: Arc<Inner<R>>,
}

impl<R: Runtime> Clone for SharedLog<R> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

struct Inner<R: Runtime> {
    runtime: R,
    dir: Arc<R::Dir>,
    data: Arc<DataFiles<R::Dir>>,
    log_state: Mutex<LogState<R>>,
    writer: Mutex<LogWriter<R::Dir>>,
    reader: LogReader<R::Dir>,
    work: Notify,
    bulk_work: Notify,
    health: Health,
    detector: SharedDetector,
    short_of_space: Notify,
    /// A segment is being created.
    growing: AtomicBool,
    stopped: AtomicBool,
    leaving: AtomicBool,
}

/// A payload that is in an extent and still in memory.
struct Bulk {
    term: u64,
    payload: Bytes,
}

/// The log's mutable state, under one lock.
pub(super) struct LogState<R: Runtime> {
    pub(super) index: LogIndex,
    waiting: SortedMap<Ticket, Vec<Waiter<R>>>,
    staged: VecDeque<Staged<R>>,
    /// Appends whose payloads are synced, and that wait for space in the log.
    ready: VecDeque<Stored<R>>,
    pub(super) staged_entries: SortedMap<GroupId, SortedMap<u64, StagedEntry>>,
    next_stage: u64,
    lone: LonePayloads,
    /// The largest payload that may go without an extent if the free space is fragmented.
    scattered_bytes_max: usize,
    /// Until then, more such payloads are expected.
    scatters_until: Instant,
    bulk: SortedMap<(GroupId, u64), Bulk>,
    bulk_order: VecDeque<(GroupId, u64)>,
    bulk_bytes: usize,
    memory: MemoryBudget,
    pins: SortedMap<ExtentRef, Pin>,
    deferred: DeferredRecords,
    last_ticket: Ticket,
    writing_since: Option<Instant>,
    /// The disk had no space for the current batch.
    is_batch_refused: bool,
    /// The groups that have a better leader than this node, whose disk is stalled.
    yielding: SortedSet<GroupId>,
    /// The recent average time to write a batch.
    write_time: Duration,
    sync_times: polyfs_schema::metrics::Histogram,
    recent_syncs: recent_syncs::RecentSyncs,
    /// Nothing is carried forward before this.
    carry_from: Instant,
    /// The log is full, and staged entries wait until it is not.
    is_out_of_space: bool,
    /// The groups that wait for free disk space, and since when.
    disk_waits: SortedMap<(GroupId, SpaceFor), Instant>,
    /// The first entry that each group cannot apply for lack of space.
    blocked_at: SortedMap<GroupId, u64>,
    /// The groups that are purged further than openraft knows, and through which index.
    purged_early: SortedMap<GroupId, u64>,
    failure: Option<LogError>,
    /// The writers have stopped. Waiters are dropped, since no write would complete them.
    is_stopped: bool,
}

impl<R: Runtime> LogState<R> {
    /// Queues a record.
    pub(super) fn push(&mut self, record: Record) -> Result<Ticket, LogError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        if let Record::Purge {
            group, upto_index, ..
        } = &record
        {
            self.evict_bulk(*group, *upto_index);
        } else if let Record::Destroy { group } = &record {
            self.evict_bulk(*group, u64::MAX);
        }
        self.last_ticket = self.index.push(record)?;
        Ok(self.last_ticket)
    }

    fn wait(&mut self, ticket: Ticket, waiter: Waiter<R>) {
        if self.index.durable() >= ticket {
            waiter.complete(Ok(()));
        } else if !self.is_stopped {
            self.waiting.entry(ticket).or_default().push(waiter);
        }
    }

    /// Drops staged entries from an index on.
    pub(super) fn unstage(&mut self, group: GroupId, from_index: u64) {
        if let Some(entries) = self.staged_entries.get_mut(&group) {
            drop(entries.split_off(&from_index));
            if entries.is_empty() {
                self.staged_entries.remove(&group);
            }
        }
    }

    /// Purges a group's entries through `upto`, also staged ones. Returns false if that has already been done.
    fn purge(&mut self, group: GroupId, upto: LogId) -> Result<bool, LogError> {
        let upto_index = upto.index();
        let purged = self.index.group(group).and_then(|state| state.purged);
        let bytes = encode_id(upto);
        if purged.is_some_and(|(index, id)| index > upto_index || id == bytes) {
            return Ok(false);
        }
        if let Some(entries) = self.staged_entries.get_mut(&group) {
            entries.retain(|index, _| *index > upto_index);
            if entries.is_empty() {
                self.staged_entries.remove(&group);
            }
        }
        self.push(Record::Purge {
            group,
            upto_index,
            bytes,
        })?;
        Ok(true)
    }

    fn drop_waiters(&mut self) {
        self.is_stopped = true;
        self.waiting.clear();
        let ready = self.ready.iter_mut().map(|stored| &mut stored.append);
        for append in ready.chain(&mut self.staged) {
            append.waiter = None;
        }
    }

    fn fail(&mut self, error: &LogError) {
        self.failure = Some(error.clone());
        let waiting = std::mem::take(&mut self.waiting).into_values().flatten();
        let staged = std::mem::take(&mut self.staged).into_iter();
        let ready = std::mem::take(&mut self.ready).into_iter();
        let staged = ready.map(|stored| stored.append).chain(staged);
        for waiter in waiting.chain(staged.filter_map(|staged| staged.waiter)) {
            waiter.complete(Err(error.clone()));
        }
    }
}

impl<R: Runtime> SharedLog<R> {
    /// Starts the tasks of a recovered log. `pins` hold the extents that its records refer to.
    pub fn start(
        runtime: R,
        dir: Arc<R::Dir>,
        log: Log<R::Dir>,
        data: Arc<DataFiles<R::Dir>>,
        pins: Vec<Pin>,
    ) -> Self {
        let log_state = LogState {
            index: log.index,
            waiting: SortedMap::new(),
            staged: VecDeque::new(),
            ready: VecDeque::new(),
            staged_entries: SortedMap::new(),
            next_stage: 0,
            lone: LonePayloads::default(),
            scattered_bytes_max: 0,
            scatters_until: Instant::default(),
            bulk: SortedMap::new(),
            bulk_order: VecDeque::new(),
            bulk_bytes: 0,
            memory: MemoryBudget::default(),
            pins: pins.into_iter().map(|pin| (pin.extent(), pin)).collect(),
            deferred: DeferredRecords::default(),
            last_ticket: Ticket(0),
            writing_since: None,
            is_batch_refused: false,
            yielding: SortedSet::new(),
            write_time: Duration::ZERO,
            sync_times: Default::default(),
            recent_syncs: Default::default(),
            carry_from: Instant::default(),
            is_out_of_space: false,
            disk_waits: SortedMap::new(),
            blocked_at: SortedMap::new(),
            purged_early: SortedMap::new(),
            failure: None,
            is_stopped: false,
        };
        let inner = Inner {
            runtime: runtime.clone(),
            dir,
            data,
            log_state: Mutex::new(log_state),
            writer: Mutex::new(log.writer),
            reader: log.reader,
            work: Notify::default(),
            bulk_work: Notify::default(),
            health: Health::default(),
            detector: SharedDetector::new(runtime.clone()),
            short_of_space: Notify::default(),
            growing: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
        };
        let shared = Self {
            inner: Arc::new(inner),
        };
        runtime.spawn(Arc::clone(&shared.inner).write_batches());
        runtime.spawn(Arc::clone(&shared.inner).write_payloads());
        shared
    }

    pub(super) fn log_state(&self) -> MutexGuard<'_, LogState<R>> {
        self.inner.log_state.lock()
    }

    pub(super) fn reader(&self) -> &LogReader<R::Dir> {
        &self.inner.reader
    }

    /// Where the groups of this node report damage.
    #[must_use]
    pub fn health(&self) -> &Health {
        &self.inner.health
    }

    /// The node's failure detector.
    #[must_use]
    pub fn detector(&self) -> &SharedDetector {
        &self.inner.detector
    }

    pub(super) fn runtime(&self) -> &R {
        &self.inner.runtime
    }

    pub(super) fn data(&self) -> &Arc<DataFiles<R::Dir>> {
        &self.inner.data
    }

    /// Appends a group's entries. They are readable when this returns, and `waiter` is notified when they are durable.
    pub(super) fn append(
        &self,
        group: GroupId,
        entries: Vec<NewEntry>,
        waiter: Waiter<R>,
    ) -> Result<(), LogError> {
        let mut log_state = self.log_state();
        let large = log_state.needs_extents(&entries, || self.runtime().now().mono);
        // It must not overtake the group's staged entries.
        if large || log_state.staged_entries.contains_key(&group) {
            log_state.stage(group, entries, waiter);
            drop(log_state);
            self.inner.bulk_work.notify();
            return Ok(());
        }
        let mut ticket = log_state.last_ticket;
        let mut entries = entries.into_iter();
        while let Some(entry) = entries.next() {
            if log_state.refuses_entries() {
                // This entry and all later ones wait: a full log fails no replica (P10).
                let rest = std::iter::once(entry).chain(entries);
                log_state.stage(group, rest.collect(), waiter);
                drop(log_state);
                self.inner.work.notify();
                self.inner.bulk_work.notify();
                return Ok(());
            }
            let bytes = entry.payload.len();
            let entry = LogEntry {
                index: entry.index,
                term: entry.term,
                head: entry.head,
                payload: in_log(entry.payload),
            };
            ticket = log_state.push(Record::Entry { group, entry })?;
            if bytes >= EXTENT_PAYLOAD_BYTES_MIN {
                log_state.lone.logged(bytes, ticket);
            }
        }
        log_state.wait(ticket, waiter);
        drop(log_state);
        self.inner.work.notify();
        Ok(())
    }

    /// Queues a record without waiting for it.
    pub(super) fn push(&self, record: Record) -> Result<(), LogError> {
        self.log_state().push(record)?;
        self.inner.work.notify();
        Ok(())
    }

    /// Queues a record and waits until it is durable.
    pub async fn push_durably(&self, record: Record) -> Result<(), LogError> {
        let (sender, completion) = oneshot::channel();
        {
            let mut log_state = self.log_state();
            let ticket = log_state.push(record)?;
            log_state.wait(ticket, Waiter::Oneshot(sender));
        }
        self.inner.work.notify();
        completion.await.unwrap_or(Err(LogError::Poisoned))
    }

    /// Queues the destruction of a group that has left this node, if the log still has it.
    ///
    /// # Errors
    /// When the log has failed.
    pub fn forget_group(&self, group: GroupId) -> Result<(), LogError> {
        let mut log_state = self.log_state();
        log_state.unstage(group, 0);
        if log_state.index.group(group).is_some() {
            log_state.push(Record::Destroy { group })?;
            self.inner.work.notify();
        }
        Ok(())
    }

    /// Destroys a group, even an unknown one, and waits until that is durable. Its staged entries are dropped.
    ///
    /// # Errors
    /// When the log has failed.
    pub async fn forget_group_durably(&self, group: GroupId) -> Result<(), LogError> {
        self.log_state().unstage(group, 0);
        self.push_durably(Record::Destroy { group }).await
    }

    /// Drops the staged entries of a replica that is out of service. Its written records stay.
    pub fn give_up(&self, group: GroupId) {
        self.log_state().unstage(group, 0);
    }

    /// The node is shutting down, so callers stop waiting for free space.
    pub fn leave(&self) {
        self.inner.leaving.store(true, Ordering::Release);
    }

    /// Groups whose entries hold the oldest segment.
    #[must_use]
    pub fn holders(&self) -> Vec<GroupId> {
        let holders = self.log_state().index.holders();
        holders.into_iter().map(|(group, ..)| group).collect()
    }

    /// The index through which each group must be purged so that the log need not grow; empty unless it is about to.
    #[must_use]
    pub fn in_the_way(&self) -> BTreeMap<GroupId, u64> {
        self.log_state().index.in_the_way()
    }

    /// Waits until the log is short of space, so a checkpoint is due. Only one task may wait.
    pub async fn needs_room(&self) {
        self.inner.short_of_space.notified().await;
    }

    /// How full the log is.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        self.log_state().index.pressure()
    }

    /// The number of its segments.
    pub(super) fn segments(&self) -> usize {
        self.log_state().index.segments()
    }

    /// The error that has stopped the log, if any. The node then serves nothing more (P10).
    #[must_use]
    pub fn failure(&self) -> Option<LogError> {
        self.log_state().failure.clone()
    }

    /// Whether the log has stopped, or the node is shutting down.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        let is = |flag: &AtomicBool| flag.load(Ordering::Acquire);
        is(&self.inner.leaving) || is(&self.inner.stopped)
    }

    /// Stops the tasks. Queued records are not written.
    pub fn stop(&self) {
        self.inner.stopped.store(true, Ordering::Release);
        self.log_state().drop_waiters();
        self.inner.work.notify();
        self.inner.bulk_work.notify();
    }
}

impl<R: Runtime> LogState<R> {
    fn stage(&mut self, group: GroupId, entries: Vec<NewEntry>, waiter: Waiter<R>) {
        self.next_stage += 1;
        let stage = self.next_stage;
        let entry = |entry: NewEntry| StagedEntry {
            index: entry.index,
            term: entry.term,
            head: entry.head,
            payload: entry.payload,
            stage,
        };
        let entries: VecDeque<_> = entries.into_iter().map(entry).collect();
        if !entries.is_empty() {
            let here = self.staged_entries.entry(group).or_default();
            here.extend(entries.iter().map(|entry| (entry.index, entry.clone())));
        }
        self.staged.push_back(Staged {
            group,
            entries,
            waiter: (!self.is_stopped).then_some(waiter),
        });
    }

    fn is_full(&self) -> bool {
        self.index.pressure() == Pressure::Full
    }

    fn refuses_entries(&self) -> bool {
        self.is_full() || self.index.is_queue_long()
    }

    /// Moves appends whose payloads are synced into the index, as far as the log has space. Returns whether all were
    /// moved.
    fn index_ready(&mut self) -> bool {
        while let Some(mut stored) = self.ready.pop_front() {
            match self.index_stored(&mut stored) {
                Ok(true) => {
                    if let Some(waiter) = stored.append.waiter.take() {
                        self.wait(self.last_ticket, waiter);
                    }
                }
                Ok(false) => {
                    self.ready.push_front(stored);
                    return false;
                }
                Err(error) => {
                    self.ready.push_front(stored);
                    self.fail(&error);
                }
            }
        }
        true
    }

    /// Moves one append into the index. Returns false if the log has no space for all of it.
    fn index_stored(&mut self, stored: &mut Stored<R>) -> Result<bool, LogError> {
        let group = stored.append.group;
        assert_eq!(
            stored.pins.len(),
            stored.append.entries.len(),
            "pins and entries advance together"
        );
        while let Some(entry) = stored.append.entries.front() {
            let here = self.staged_entries.get_mut(&group);
            let current = here.and_then(|here| here.get(&entry.index));
            // Otherwise it was truncated or purged meanwhile.
            let wanted = current.is_some_and(|current| current.stage == entry.stage);
            if wanted && self.refuses_entries() {
                return Ok(false);
            }
            let entry = stored.append.entries.pop_front();
            let pin = stored.pins.pop_front().flatten();
            if let Some(entry) = entry.filter(|_| wanted) {
                self.forget_staged(group, entry.index);
                self.index_staged(group, entry, pin)?;
            }
        }
        Ok(true)
    }

    fn index_staged(
        &mut self,
        group: GroupId,
        entry: StagedEntry,
        pin: Option<Pin>,
    ) -> Result<(), LogError> {
        let StagedEntry {
            index,
            term,
            head,
            payload,
            ..
        } = entry;
        let payload = match pin {
            None => in_log(payload),
            Some(pin) => {
                let extent = pin.extent();
                assert_eq!(
                    extent.bytes as usize,
                    payload.len(),
                    "an entry points to the extent of its own payload"
                );
                self.keep_bulk(group, index, term, payload);
                let earlier = self.pins.insert(extent, pin);
                assert!(earlier.is_none(), "an extent belongs to one record");
                PayloadRef::Extent(SyncedExtent::after_sync(extent))
            }
        };
        let entry = LogEntry {
            index,
            term,
            head,
            payload,
        };
        self.push(Record::Entry { group, entry })?;
        Ok(())
    }

    fn forget_staged(&mut self, group: GroupId, index: u64) {
        if let Some(here) = self.staged_entries.get_mut(&group) {
            here.remove(&index);
            if here.is_empty() {
                self.staged_entries.remove(&group);
            }
        }
    }

    /// The next batch, including the deferred records.
    fn take_batch(&mut self, alone: bool) -> Result<Option<Batch>, LogError> {
        if self.index.has_work() || alone {
            for record in self.deferred.take_ready(&self.index) {
                self.push(record)?;
            }
        }
        match self.index.take_batch()? {
            Some(batch) => Ok(Some(batch)),
            None if alone => self.index.take_mark(),
            None => Ok(None),
        }
    }

    fn written(&mut self, batch: Batch, written: Written) {
        let settled = self.index.written(batch, written);
        for extent in settled.abandoned.iter().chain(&settled.released) {
            self.pins.remove(extent);
        }
        let later = self.waiting.split_off(&Ticket(settled.durable.0 + 1));
        let durable = std::mem::replace(&mut self.waiting, later);
        for waiter in durable.into_values().flatten() {
            waiter.complete(Ok(()));
        }
    }
}

/// How a batch ended.
enum Outcome {
    Written(Batch, Written),
    Full(Batch),
    Failed(LogError),
}

impl<R: Runtime> Inner<R> {
    async fn write_batches(self: Arc<Self>) {
        let mut idle = false;
        let mut alarm = Alarm::<R::Async>::default();
        let mut mark = MarkTimer::<<R::Async as AsyncRuntime>::Instant>::new();
        while !self.stopped.load(Ordering::Acquire) {
            let taken = {
                let mut log_state = self.log_state.lock();
                let taken = log_state.take_batch(idle);
                // A batch that found the log full is timed from its first attempt.
                let since = log_state.writing_since.unwrap_or(self.runtime.now().mono);
                log_state.writing_since = matches!(taken, Ok(Some(_))).then_some(since);
                taken
            };
            match taken {
                Ok(Some(batch)) => {
                    if !self.write_one(batch).await {
                        return;
                    }
                    self.carry_forward().await;
                    let pressure = self.log_state.lock().index.pressure();
                    mark.written(idle, pressure > Pressure::None);
                    idle = false;
                }
                Ok(None) if idle => {
                    self.work.notified().await;
                    self.carry_forward().await;
                    idle = false;
                }
                Ok(None) => {
                    let work = self.work.notified();
                    let waited = R::Async::select2(work, alarm.until(mark.due())).await;
                    idle = matches!(waited, Select2::Second(()));
                }
                Err(error) => {
                    self.log_state.lock().fail(&error);
                    return self
                        .health
                        .end(NodeFailure::Poisoned(format!("the log: {error}")));
                }
            }
        }
    }

    /// Writes a batch. Returns false if the log has failed.
    async fn write_one(self: &Arc<Self>, batch: Batch) -> bool {
        let lane = Arc::clone(self);
        let timer = self.detector.time(DiskWork::Log);
        let written = self.runtime.blocking(Lane::Log, move || {
            let mut writer = lane.writer.lock();
            match writer.write(&batch) {
                Ok(written) => Outcome::Written(batch, written),
                Err(LogError::Full) => Outcome::Full(batch),
                Err(error) => Outcome::Failed(error),
            }
        });
        let outcome = timer.until(written).await;
        let full = matches!(outcome, Outcome::Full(_));
        {
            let mut log_state = self.log_state.lock();
            log_state.is_batch_refused = full;
            match outcome {
                Outcome::Written(batch, written) => {
                    log_state.end_writing(self.runtime.now().mono);
                    log_state.written(batch, written);
                    if log_state.index.pressure() > Pressure::None {
                        self.short_of_space.notify();
                    }
                }
                Outcome::Full(batch) => log_state.index.put_back(batch),
                Outcome::Failed(error) => {
                    log_state.fail(&error);
                    self.health
                        .end(NodeFailure::Poisoned(format!("the log: {error}")));
                    return false;
                }
            }
        }
        self.grow_if_short();
        if full {
            self.runtime.sleep(FULL_PAUSE).await;
        }
        true
    }
}
