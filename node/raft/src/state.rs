//! The applied state of all groups on this node, and openraft's state machine on top of it.
//!
//! A batch of entries is applied in one in-memory commit, together with the applied log ID and the membership. A
//! checkpoint makes commits durable (P10, rules 2 and 4). A [`Machine`] interprets the commands.

mod apply;
mod check;
mod checkpoint;
mod children;
mod defrag;
mod fetched;
pub mod gone;
mod holes;
mod install;
mod misses;
mod reads;
mod remnants;
mod replay;
mod schedule;
mod set_aside;
mod sweep;
mod trim;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_net::log_event::{LogEvent, REPLICA_DESTROYED};
use polyfs_net::notify::Notify;
pub use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::catch_up::Remnant;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::time::Instant;
use polyfs_store::state::{Reserve, SpaceLevel, StateDb, StoreError};
use polyfs_store::wal::{LogError, Pressure};
use thiserror::Error;

use self::schedule::{Change, Unsaved};
use super::digest::Digests;
use super::holding::Holding;
use super::inodes::Inodes;
use super::kv::BatchKv;
use super::log_driver::SharedLog;
use super::region_size::SizeTracker;
use super::snapshot::Snapshot;
use super::types::{LogId, SnapshotMeta, StoredMembership, TypeConfig, entry_bytes};
use crate::layout::DiskSpace;
pub use crate::machine::Machine;
use crate::memory::MemoryBudget;
use crate::timeline::{self, Timeline};
pub use check::Checked;
pub use checkpoint::CheckpointError;
pub use children::{PendingChild, first_voter};
pub use defrag::DefragPacer;
pub use fetched::{Fetched, Part, Waiting};
pub use gone::Gone;
pub use holes::Spare;
pub(crate) use install::is_current;
pub(crate) use misses::Scan;
pub use reads::ChunkPart;
pub use replay::{replay, unused_lineage};
pub use set_aside::SetAside;
pub use trim::TrimPacer;

/// The most entries in one commit.
const BATCH_ENTRIES_MAX: usize = 256;
/// The bytes of entries at which a commit is full.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// Commits pause for a checkpoint at this multiple of the state that triggers one.
const PENDING_FACTOR_MAX: usize = 4;
const PENDING_PAUSE: Duration = Duration::from_millis(10);
/// The most pauses of one commit: the checkpoint may itself be waiting for a commit.
const PENDING_PAUSES: u32 = 100;

/// The state of all groups on this node. Cheap to clone.
pub struct SharedState<R: Runtime> {
    inner: Arc<Inner<R>>,
}

struct Inner<R: Runtime> {
    runtime: R,
    db: StateDb<R::Dir>,
    /// Serialises commits with each other and with the start of a checkpoint, without blocking a thread.
    turn: futures::lock::Mutex<()>,
    /// This much state in memory triggers a checkpoint at once.
    checkpoint_bytes: usize,
    /// Notified when much state is only in memory.
    crowded: Notify,
    /// A task waits for `crowded` and makes checkpoints.
    relieved: AtomicBool,
    /// One checkpoint runs at a time, so that a caller returns only when its changes are durable, not when another
    /// caller has begun to write them.
    checkpointing: futures::lock::Mutex<()>,
    unsaved: Mutex<Unsaved>,
    /// The disk is full except for the reserve (P10).
    reserve_only: AtomicBool,
    /// It was still full after an attempt to refill the reserve.
    stays_full: AtomicBool,
    /// The most bytes that this node offers for file data; `u64::MAX` for no limit.
    capacity: AtomicU64,
    /// Each replica's record as of the last checkpoint. Only this may be reported to openraft as a snapshot.
    durable: Mutex<SortedMap<GroupId, ReplicaRecord>>,
    /// Applied indexes that were reached by a snapshot or a split, and so have no log entries behind them.
    by_snapshot: Mutex<SortedMap<GroupId, u64>>,
    /// The recorded number of log segments. A start that finds fewer has lost some.
    log_segments: AtomicUsize,
    opened: Instant,
    misses: misses::RecentMisses,
    evictions: misses::Evictions,
    /// One for each [`Scan`].
    scans: [futures::lock::Mutex<()>; 2],
    pending_children: children::PendingChildren,
    /// Changes only under the commit lock, together with the keys that it lists.
    remnants: Mutex<Vec<Remnant>>,
    timeline: Mutex<Timeline>,
}

impl<R: Runtime> Clone for SharedState<R> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

impl<R: Runtime> SharedState<R> {
    /// Wraps a database that was just opened, so all its content is durable.
    ///
    /// # Errors
    /// If a group's record cannot be read.
    pub fn new(runtime: R, db: StateDb<R::Dir>) -> Result<Self, StoreError> {
        Self::within(runtime, db, MemoryBudget::default())
    }

    /// As [`Self::new`], with a memory budget.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn within(
        runtime: R,
        db: StateDb<R::Dir>,
        memory: MemoryBudget,
    ) -> Result<Self, StoreError> {
        let mut durable = SortedMap::new();
        for (group, record) in db.view()?.groups()? {
            durable.insert(group, ReplicaRecord::decode(&record)?);
        }
        let stored = db.view()?.get_node(timeline::RECORD)?;
        let remnants = crate::staging::remnants::list(&db.view()?)?;
        let inner = Inner {
            timeline: Mutex::new(Timeline::load(stored.as_deref(), runtime.now().mono)),
            opened: runtime.now().mono,
            remnants: Mutex::new(remnants),
            runtime,
            db,
            turn: futures::lock::Mutex::new(()),
            checkpoint_bytes: memory.pending_bytes(),
            crowded: Notify::default(),
            relieved: AtomicBool::new(false),
            checkpointing: futures::lock::Mutex::new(()),
            unsaved: Mutex::default(),
            reserve_only: AtomicBool::new(false),
            stays_full: AtomicBool::new(false),
            capacity: AtomicU64::new(u64::MAX),
            durable: Mutex::new(durable),
            by_snapshot: Mutex::default(),
            log_segments: AtomicUsize::new(0),
            misses: misses::RecentMisses::default(),
            evictions: misses::Evictions::default(),
            scans: Default::default(),
            pending_children: children::PendingChildren::default(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Locks the node's timeline. Take no other lock meanwhile.
    pub fn timeline(&self) -> parking_lot::MutexGuard<'_, Timeline> {
        self.inner.timeline.lock()
    }

    /// The state database.
    pub fn db(&self) -> &StateDb<R::Dir> {
        &self.inner.db
    }

    /// The disk space that is reserved for recovering from a full disk.
    pub fn reserve(&self) -> &Reserve<R::Dir> {
        self.inner.db.reserve()
    }

    /// Records a commit, so that a checkpoint makes it durable within about a second.
    pub fn mark_changed(&self) {
        self.note_change(Change::Urgent);
    }

    fn note_change(&self, change: Change) {
        let now = self.inner.runtime.now().mono;
        self.inner.unsaved.lock().add(now, change);
        let db = &self.inner.db;
        if db.pending_bytes() > self.inner.checkpoint_bytes || db.pages_crowd() {
            self.inner.crowded.notify();
        }
    }

    /// Waits until so much state is only in memory that a checkpoint is due. Only one task may wait.
    pub async fn crowded(&self) {
        self.inner.relieved.store(true, Ordering::Release);
        self.inner.crowded.notified().await;
    }

    /// Takes the commit lock, which also excludes the start of a checkpoint. If far too much state is in memory, it
    /// first pauses for a checkpoint, except during startup, when none runs.
    pub async fn turn(&self) -> futures::lock::MutexGuard<'_, ()> {
        for _ in 0..PENDING_PAUSES {
            let relieved = self.inner.relieved.load(Ordering::Acquire);
            if !relieved
                || self.inner.db.pending_bytes() <= PENDING_FACTOR_MAX * self.inner.checkpoint_bytes
            {
                break;
            }
            self.inner.crowded.notify();
            self.inner.runtime.sleep(PENDING_PAUSE).await;
        }
        self.inner.turn.lock().await
    }

    /// Offers at most `bytes` for file data, however large the disk is.
    pub fn offer_at_most(&self, bytes: u64) {
        self.inner.capacity.store(bytes, Ordering::Release);
    }

    /// Whether the next checkpoint should wait for more changes: see [`StateDb::is_sparse`].
    pub fn is_sparse(&self) -> bool {
        self.inner.db.is_sparse() && !self.reserve_only()
    }

    /// The space for file data: free space in the data files and on the disk, without the reserve and the headroom, up
    /// to the node's capacity.
    #[must_use]
    pub fn room(&self) -> DiskSpace {
        let (data, reserve) = (self.inner.db.data(), self.reserve());
        let (free, usage) = (data.free_bytes(), data.usage());
        let free = free.map_or(usage.free - usage.holes, |it| reserve.beyond_headroom(it));
        // The disk counts as full before its last step is used.
        let free = free.saturating_sub(reserve.step());
        let free = if self.inner.db.is_database_disk_full() {
            0
        } else {
            free
        };
        let capacity = self.inner.capacity.load(Ordering::Acquire);
        DiskSpace {
            total: (usage.used + free).min(capacity),
            free: free.min(capacity.saturating_sub(usage.used)),
        }
    }

    /// The most file data that the node could hold. Inside the headroom that is less than it holds now.
    #[must_use]
    pub fn data_limit_bytes(&self) -> u64 {
        let (data, reserve) = (self.inner.db.data(), self.reserve());
        let all = data.free_bytes().map(|free| free + data.usage().used);
        let usable = all.map(|bytes| reserve.beyond_headroom(bytes));
        let limit = usable.and_then(|bytes| Ok(bytes.saturating_sub(reserve.missing_bytes()?)));
        let capacity = self.inner.capacity.load(Ordering::Acquire);
        limit.unwrap_or(0).min(capacity)
    }

    /// The bytes of overwritten or deleted file data that only the log or a reader still pins.
    #[must_use]
    pub fn kept_by_log(&self) -> u64 {
        self.inner.db.data().usage().kept
    }

    /// Updates whether the disk is full, after refilling the reserve if possible. Cheap while there is free space. A
    /// node at its capacity counts as full.
    ///
    /// # Errors
    /// I/O errors.
    pub async fn look_at_space(&self) -> Result<(), StoreError> {
        let mut level = self.inner.db.space_level()?;
        let was_full = self.inner.reserve_only.load(Ordering::Acquire);
        if level == SpaceLevel::Reserve {
            // Set before the refill, which may wait for a checkpoint: writes accepted meanwhile would have to fit the
            // reserve, unless the data files have space for them.
            let full = was_full || !self.inner.db.can_refill_reserve()?;
            self.inner.reserve_only.store(full, Ordering::Release);
            let db = self.inner.db.clone();
            let filled = self.inner.runtime.blocking(Lane::Checkpoint, move || {
                db.refill_reserve()?;
                db.space_level()
            });
            level = filled.await?;
        }
        let full = level == SpaceLevel::Reserve || self.room().free == 0;
        self.inner.reserve_only.store(full, Ordering::Release);
        self.inner.stays_full.store(full, Ordering::Release);
        if full && !was_full && self.inner.db.is_database_disk_full() {
            tracing::warn!(name: LogEvent::DiskFull.name(), "the disk of --database-dir is full; only the reserve is left");
        } else if full && !was_full {
            tracing::warn!(name: LogEvent::DiskFull.name(), "disk is full; only the reserve is left");
        } else if was_full && !full {
            tracing::warn!("disk has free space again");
        }
        Ok(())
    }

    /// Whether the disk is full except for the reserve. Only requests that free space are accepted then (P10).
    #[must_use]
    pub fn reserve_only(&self) -> bool {
        // A fast writer could use up the allowance of the headroom before the next `look_at_space`.
        self.inner.reserve_only.load(Ordering::Acquire) || self.reserve().is_overdrawn()
    }

    /// As [`Self::reserve_only`], but false while the reserve is only being refilled from free space in the data files.
    pub fn stays_full(&self) -> bool {
        self.inner.stays_full.load(Ordering::Acquire)
    }

    /// A replica's record; `None` if the state has no such group.
    ///
    /// # Errors
    /// When it can't be read.
    pub fn record(&self, group: GroupId) -> Result<Option<ReplicaRecord>, StoreError> {
        let record = self.inner.db.view()?.get_group(group)?;
        record
            .map(|record| ReplicaRecord::decode(&record))
            .transpose()
    }

    /// The records of all replicas.
    ///
    /// # Errors
    /// When it can't be read.
    pub fn records(&self) -> Result<Vec<(GroupId, ReplicaRecord)>, StoreError> {
        let groups = self.inner.db.view()?.groups()?;
        let decode = |(group, record)| Ok((group, ReplicaRecord::decode(&record)?));
        groups.into_iter().map(decode).collect()
    }

    /// A record of the node itself.
    ///
    /// # Errors
    /// When it can't be read.
    pub fn get_node(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.inner.db.view()?.get_node(name)
    }

    /// Sets a record of the node itself; durable with the next checkpoint.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn set_node(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let _turn = self.turn().await;
        self.write_node(name, bytes, Change::Urgent)
    }

    /// As [`Self::set_node`], for the task that makes the checkpoints, which must not pause for one.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn set_node_unpaced(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let _turn = self.inner.turn.lock().await;
        self.write_node(name, bytes, Change::Urgent)
    }

    /// As [`Self::set_node_unpaced`], for bookkeeping that may wait a minute for its checkpoint.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn set_node_lazily(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let _turn = self.inner.turn.lock().await;
        self.write_node(name, bytes, Change::Bookkeeping)
    }

    /// The caller holds the commit lock.
    fn write_node(&self, name: &str, bytes: &[u8], change: Change) -> Result<(), StoreError> {
        let mut batch = self.inner.db.begin()?;
        batch.set_node(name, bytes)?;
        batch.commit()?;
        self.note_change(change);
        Ok(())
    }

    /// Changes a record of the node itself; durable with the next checkpoint.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn update_node(
        &self,
        name: &str,
        change: impl FnOnce(Option<Vec<u8>>) -> Result<Vec<u8>, StoreError> + Send,
    ) -> Result<(), StoreError> {
        let _turn = self.turn().await;
        let mut batch = self.inner.db.begin()?;
        let bytes = change(batch.get_node(name)?)?;
        batch.set_node(name, &bytes)?;
        batch.commit()?;
        self.mark_changed();
        Ok(())
    }

    /// Removes a group, and changes a record of the node in the same commit. Its lineage's keys stay until deleted.
    /// Durable with the next checkpoint.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn remove(
        &self,
        group: GroupId,
        name: &str,
        change: impl FnOnce(Option<Vec<u8>>) -> Result<Vec<u8>, StoreError> + Send,
    ) -> Result<(), StoreError> {
        let _turn = self.turn().await;
        let mut batch = self.inner.db.begin()?;
        let bytes = change(batch.get_node(name)?)?;
        batch.delete_group(group)?;
        batch.set_node(name, &bytes)?;
        batch.commit()?;
        self.inner.durable.lock().remove(&group);
        self.inner.by_snapshot.lock().remove(&group);
        self.mark_changed();
        Ok(())
    }

    /// A replica's record as of the last checkpoint.
    pub(super) fn durable(&self, group: GroupId) -> Option<ReplicaRecord> {
        self.inner.durable.lock().get(&group).cloned()
    }

    /// The last entry that a replica had applied at the last checkpoint.
    #[must_use]
    pub fn durably_applied(&self, group: GroupId) -> Option<LogId> {
        self.inner.durable.lock().get(&group)?.applied
    }

    /// Lets checkpoints keep a retired or new replica's state, although its log may not reach that far.
    pub fn keep_as_is(&self, group: GroupId, record: &ReplicaRecord) {
        let mut kept = self.inner.by_snapshot.lock();
        kept.insert(group, record.applied_index());
    }

    /// The failure that poisoned the store, if any (P10).
    #[must_use]
    pub fn poisoned(&self) -> Option<String> {
        self.inner.db.poisoned()
    }

    /// Creates a replica's record and initial state. Durable with the next checkpoint.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn create(
        &self,
        group: GroupId,
        record: &ReplicaRecord,
        fill: impl FnOnce(&mut dyn Kv) -> Result<(), KvError> + Send,
    ) -> Result<(), CreateError> {
        let _turn = self.turn().await;
        if self.pending_children().has(group) {
            return Err(CreateError::BeingBorn(group));
        }
        let mut batch = self.inner.db.begin()?;
        fill(&mut BatchKv::new(
            batch.lineage(record.lineage)?,
            record.holding(),
        ))?;
        batch.set_group(group, record.applied_index(), &record.encode())?;
        batch.commit()?;
        if record.applied.is_some() {
            self.keep_as_is(group, record);
        }
        self.mark_changed();
        Ok(())
    }
}

/// Why a replica could not be created.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CreateError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The initial state could not be written.
    #[error(transparent)]
    State(#[from] KvError),
    /// A split has just created a replica of this group.
    #[error("a split has already created a replica of {0} here")]
    BeingBorn(GroupId),
}

/// One group's state machine for openraft.
pub struct GroupState<R: Runtime> {
    pub(super) shared: SharedState<R>,
    pub(super) log: SharedLog<R>,
    pub(super) group: GroupId,
    machine: Arc<dyn Machine>,
    record: Arc<Mutex<ReplicaRecord>>,
    pub(super) inodes: Arc<Inodes>,
    pub(super) scale: Arc<SizeTracker>,
    /// The running comparisons with other replicas.
    pub digests: Arc<Digests<R>>,
    pub(super) gate: Arc<install::InstallGate>,
    /// Until when its leader is likely to want receipts.
    pub(super) receipts_until: Arc<Mutex<Instant>>,
    shape: Arc<reads::KnownShape>,
    waiting: Arc<Waiting>,
    in_use: Arc<AtomicBool>,
    lacks_space: Arc<AtomicBool>,
    ended: Arc<AtomicBool>,
}

impl<R: Runtime> Clone for GroupState<R> {
    fn clone(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            log: self.log.clone(),
            group: self.group,
            machine: Arc::clone(&self.machine),
            record: Arc::clone(&self.record),
            inodes: Arc::clone(&self.inodes),
            scale: Arc::clone(&self.scale),
            digests: Arc::clone(&self.digests),
            gate: Arc::clone(&self.gate),
            receipts_until: Arc::clone(&self.receipts_until),
            shape: Arc::clone(&self.shape),
            waiting: Arc::clone(&self.waiting),
            in_use: Arc::clone(&self.in_use),
            lacks_space: Arc::clone(&self.lacks_space),
            ended: Arc::clone(&self.ended),
        }
    }
}

impl<R: Runtime> GroupState<R> {
    /// The state machine of a replica whose record is `record`.
    #[must_use]
    pub fn new(
        shared: SharedState<R>,
        log: SharedLog<R>,
        group: GroupId,
        machine: Arc<dyn Machine>,
        record: ReplicaRecord,
    ) -> Self {
        Self {
            shared,
            log,
            group,
            machine,
            record: Arc::new(Mutex::new(record)),
            inodes: Arc::default(),
            scale: Arc::default(),
            digests: Arc::new(Digests::new()),
            gate: Arc::default(),
            receipts_until: Arc::default(),
            shape: Arc::default(),
            waiting: Arc::default(),
            in_use: Arc::default(),
            lacks_space: Arc::default(),
            ended: Arc::default(),
        }
    }

    /// The voters of the applied membership.
    pub fn voters(&self) -> Vec<ReplicaId> {
        let record = self.record.lock();
        record.membership.voter_ids().map(ReplicaId).collect()
    }

    /// The last entry that was applied here; 0 before the first.
    pub(super) fn applied_index(&self) -> u64 {
        self.record.lock().applied_index()
    }

    /// Where its keys are.
    pub(super) fn holding(&self) -> Holding {
        self.record.lock().holding()
    }

    /// The group's state machine.
    #[must_use]
    pub fn machine(&self) -> &dyn Machine {
        &*self.machine
    }

    /// The replica's current record.
    #[must_use]
    pub fn record(&self) -> ReplicaRecord {
        self.record.lock().clone()
    }

    /// Whether the disk is full except for the reserve.
    #[must_use]
    pub fn reserve_only(&self) -> bool {
        self.shared.reserve_only()
    }

    /// Whether new entries would wait for space in the node's log.
    #[must_use]
    pub fn log_is_full(&self) -> bool {
        self.log.pressure() == Pressure::Full
    }

    /// Whether an entry is durable here, in the log or the state, and so may be acknowledged.
    pub(super) async fn is_durable(&self, id: LogId) -> Result<bool, LogError> {
        let applied = self.shared.durably_applied(self.group);
        if applied.is_some_and(|applied| applied.index() >= id.index()) {
            return Ok(true);
        }
        self.log.is_durable(self.group, id).await
    }

    /// As much of a leader's commit index as this replica may apply now.
    pub(super) fn to_apply(&self, committed: Option<LogId>) -> Option<LogId> {
        let committed = committed.filter(|_| !self.gate.is_offered());
        self.log.to_apply(self.group, committed)
    }

    /// Whether an append that ends with `last` must be refused, because it could change the base of an offered difference.
    /// Withholding its commit index is not enough: openraft remembers an earlier one.
    pub(super) fn refuses_append(&self, last: Option<LogId>) -> bool {
        self.gate.is_offered() && last > self.record.lock().applied
    }

    /// Whether it failed to open because the disk is full.
    pub(super) fn lacks_space(&self) -> bool {
        self.lacks_space.load(Ordering::Acquire)
    }

    /// The replica was opened.
    pub(super) fn begin(&self) {
        self.in_use.store(true, Ordering::Release);
    }

    /// Marks the replica as destroyed. openraft may still apply entries after its shutdown, which must not recreate the
    /// record.
    pub fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.log.waits_for_disk(self.group, None);
    }

    /// Must be called under the commit lock, which the record's deletion takes too.
    pub(super) fn not_ended(&self) -> io::Result<()> {
        if self.ended.load(Ordering::Acquire) {
            return Err(io::Error::other(REPLICA_DESTROYED));
        }
        Ok(())
    }

    /// Reports an error of the store to the node. Nothing more is applied.
    fn failed(&self, error: StoreError) -> io::Error {
        self.log.health().store_failed(self.group, &error);
        io::Error::other(error)
    }
}

impl<R: Runtime> RaftStateMachine<TypeConfig<R>> for GroupState<R> {
    type SnapshotData = Snapshot<R>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let record = self.record.lock();
        Ok((record.applied, record.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig<R>>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(first) = entries.next().await {
            let mut batch = vec![self.loaded(first).await?];
            let mut bytes = entry_bytes(&batch[0].0);
            // A blank entry ends its batch: replicas are compared at exactly that index.
            let mut is_blank = matches!(batch[0].0.payload, EntryPayload::Blank);
            while !is_blank && batch.len() < BATCH_ENTRIES_MAX && bytes < BATCH_BYTES_MAX {
                let Some(Some(next)) = entries.next().now_or_never() else {
                    break;
                };
                let next = self.loaded(next).await?;
                bytes += entry_bytes(&next.0);
                is_blank = matches!(next.0.payload, EntryPayload::Blank);
                batch.push(next);
            }
            // Boxed, so that an idle instance's task is small.
            let applied = Box::pin(self.apply_batch(batch)).await;
            self.not_ended().and(applied)?;
            if is_blank {
                self.digests.blank_applied(self);
            }
        }
        // openraft's worker outlives its shutdown and continues until something fails. A destroyed replica's log is
        // gone, or belongs to its successor.
        self.not_ended()
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Snapshot<R>,
    ) -> Result<(), io::Error> {
        Box::pin(install::install(self, meta, snapshot)).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<super::snapshot::SnapshotOf<R>>, io::Error> {
        super::snapshot::pin(&self.shared, self.group, self.log.health()).map_err(io::Error::other)
    }
}

impl<R: Runtime> RaftSnapshotBuilder<TypeConfig<R>> for GroupState<R> {
    type SnapshotData = Snapshot<R>;

    /// Builds nothing. It reports the last checkpoint, up to which openraft may purge the log.
    async fn build_snapshot(&mut self) -> Result<super::snapshot::SnapshotOf<R>, io::Error> {
        let durable = self
            .shared
            .durable(self.group)
            .filter(|record| record.applied.is_some());
        let durable = durable.ok_or_else(|| io::Error::other("no checkpoint exists yet"))?;
        Ok(super::snapshot::SnapshotOf::<R> {
            meta: durable.meta(),
            snapshot: Snapshot::Known,
        })
    }
}
