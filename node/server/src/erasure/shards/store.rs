//! The shards on a running node. They share the data files and checkpoints with the replicas, and bypass the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_collections::SortedSet;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_raft::log_driver::SharedLog;
use polyfs_raft::state::SharedState;
use polyfs_schema::erasure::{ContentHash, ShardId};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::planted;
use polyfs_schema::request::{ChunkName, ChunkState};
use polyfs_schema::shard::{ShardCounts, ShardError, ShardRange, ShardRecord};
use polyfs_schema::stored::Stored;
use polyfs_store::disk::DiskError;
use polyfs_store::state::{LineageState, RegionKv as _, StateView, StoreError};

use super::table;

/// The reads that may wait for the disk.
const READS_MAX: usize = 1024;
/// Smaller reads of cached data cost less than a change of threads.
const LANE_BYTES_MIN: u32 = 64 << 10;
/// Puts that arrive within this time share a checkpoint.
const GROUP_COMMIT: Duration = Duration::from_millis(20);
/// The shards in one step of a scrub.
const SCRUB_BATCH: usize = 16;

/// A part of a bounded resource, returned when dropped.
struct Permit(Arc<AtomicUsize>, usize);

impl Permit {
    fn take(used: &Arc<AtomicUsize>, amount: usize, limit: usize) -> Option<Self> {
        let permit = Self(Arc::clone(used), amount);
        (used.fetch_add(amount, Ordering::AcqRel) + amount <= limit).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::AcqRel);
    }
}

/// A node's shard store.
pub struct ShardStore<R: Runtime> {
    runtime: R,
    state: SharedState<R>,
    log: SharedLog<R>,
    put_bytes: Arc<AtomicUsize>,
    reads: Arc<AtomicUsize>,
    /// The number of puts committed in memory.
    committed: AtomicU64,
    /// How many of those a checkpoint covers.
    durable: futures::lock::Mutex<u64>,
    /// The shards stored since the collector's round began.
    recent: Mutex<SortedSet<ShardId>>,
    /// The damaged shards that the latest scrub has read.
    scrub_damage: AtomicU64,
}

impl<R: Runtime> ShardStore<R> {
    pub(crate) fn new(runtime: R, state: SharedState<R>, log: SharedLog<R>) -> Arc<Self> {
        Arc::new(Self {
            runtime,
            state,
            log,
            put_bytes: Arc::default(),
            reads: Arc::default(),
            committed: AtomicU64::new(0),
            durable: futures::lock::Mutex::new(0),
            recent: Mutex::default(),
            scrub_damage: AtomicU64::new(0),
        })
    }

    fn view(&self) -> Result<StateView<R::Dir>, ShardError> {
        self.state.db().view().map_err(|_| ShardError::Unavailable)
    }

    /// All shards.
    ///
    /// # Errors
    /// If the state database cannot be read.
    pub fn list(&self) -> Result<Vec<ShardId>, StoreError> {
        self.list_from(&[], usize::MAX)
    }

    pub(super) fn list_from(&self, from: &[u8], limit: usize) -> Result<Vec<ShardId>, StoreError> {
        table::list(&self.state.db().view()?, from, limit)
    }

    /// Reads and verifies a shard on the calling thread.
    ///
    /// # Errors
    /// If it is missing or damaged.
    pub fn read(&self, id: ShardId) -> Result<Bytes, ShardError> {
        table::read_whole(&self.view()?, id)
    }

    /// Reads a range without blocking. `done` may run on any thread.
    pub(super) fn read_range(
        self: &Arc<Self>,
        range: ShardRange,
        done: impl FnOnce(Result<Bytes, ShardError>) + Send + 'static,
    ) {
        let (Ok(view), Some(permit)) = (self.view(), Permit::take(&self.reads, 1, READS_MAX))
        else {
            return done(Err(ShardError::Unavailable));
        };
        let is_quick = range.len < LANE_BYTES_MIN && !table::read_waits(&view, range);
        let store = Arc::clone(self);
        let read = move || {
            let result = table::read(&view, range);
            drop((view, permit));
            if result == Err(ShardError::Damaged) {
                let runtime = store.runtime.clone();
                runtime.spawn(async move { store.mark_damaged(range.id).await });
            }
            done(result);
        };
        match is_quick {
            true => read(),
            false => drop(self.runtime.blocking(Lane::Read, read)),
        }
    }

    /// Commits a change in memory. It becomes durable with the next checkpoint.
    async fn change(
        &self,
        change: impl FnOnce(&mut LineageState<'_, R::Dir>) -> Result<(), StoreError> + Send,
    ) -> Result<(), StoreError> {
        let _turn = self.state.turn().await;
        let mut batch = self.state.db().begin()?;
        change(&mut batch.lineage(table::LINEAGE)?)?;
        batch.commit()?;
        self.state.mark_changed();
        Ok(())
    }

    /// Stores a shard, and returns once it is durable.
    pub(super) async fn put(
        &self,
        id: ShardId,
        hash: ContentHash,
        bytes: Bytes,
    ) -> Result<(), ShardError> {
        self.write(id, hash, bytes).await?;
        let number = self.committed.fetch_add(1, Ordering::AcqRel) + 1;
        let mut durable = self.durable.lock().await;
        if *durable < number && !planted!("shard_acked_before_checkpoint") {
            self.runtime.sleep(GROUP_COMMIT).await;
            let covered = self.committed.load(Ordering::Acquire);
            if let Err(error) = self.state.checkpoint(&self.log).await {
                tracing::info!(%error, "cannot make a shard durable");
                return Err(ShardError::Unavailable);
            }
            *durable = covered;
        }
        Ok(())
    }

    async fn write(&self, id: ShardId, hash: ContentHash, bytes: Bytes) -> Result<(), ShardError> {
        let len = u32::try_from(bytes.len()).map_err(|_| ShardError::Invalid)?;
        if len == 0 || !bytes.len().is_multiple_of(PAGE_BYTES) || !ChunkName::has_room_for(0, len) {
            return Err(ShardError::Invalid);
        }
        let _permit = Permit::take(
            &self.put_bytes,
            bytes.len(),
            self.log.memory().shard_bytes(),
        )
        .ok_or(ShardError::Unavailable)?;
        // The reserve is for entries that are already in a log.
        let is_full = self.state.reserve_only()
            || self.state.room().free < self.put_bytes.load(Ordering::Acquire) as u64;
        if is_full {
            return Err(ShardError::Full);
        }
        let (files, content) = (Arc::clone(self.state.db().data()), bytes.clone());
        let write = move || {
            let extent = || {
                let has_run = !files.fits_only_scattered(content.len());
                has_run.then(|| files.write_extent(&content, 0)).transpose()
            };
            (ContentHash::of(&content) == hash).then(extent)
        };
        let written = self.runtime.blocking(Lane::Read, write).await;
        let written = written.ok_or(ShardError::Invalid)?.map_err(write_error)?;
        let (key, extent) = (table::key(id), written.as_ref().map(|it| it.pin.extent()));
        let record = ShardRecord {
            hash,
            bytes: len,
            is_damaged: false,
        };
        let stored = self.change(|shards| {
            self.recent.lock().insert(id);
            table::remove(shards, id)?;
            match extent {
                Some(extent) => shards.write_extent(&key, 0, extent, 0..len, Some(&bytes[..]))?,
                None => shards.write_small(&key, 0, &bytes)?,
            }
            shards.put(&key, &record.to_stored())
        });
        stored.await.map_err(write_error)
    }

    /// Deletes shards, whether or not they have owners.
    ///
    /// # Errors
    /// If the state database fails.
    pub async fn delete(&self, ids: &[ShardId]) -> Result<(), StoreError> {
        self.change(|shards| ids.iter().try_for_each(|id| table::remove(shards, *id)))
            .await
    }

    /// Begins a round of collection, and returns the shards stored since the last one began.
    pub(super) async fn begin_round(&self) -> SortedSet<ShardId> {
        let _turn = self.state.turn().await;
        std::mem::take(&mut *self.recent.lock())
    }

    /// Deletes released shards. Those stored during this round stay, since the owner's response may be older than they are.
    pub(super) async fn collect(&self, released: &[ShardId]) -> Result<(), StoreError> {
        self.change(|shards| {
            let recent = self.recent.lock();
            released
                .iter()
                .filter(|id| !recent.contains(*id))
                .try_for_each(|id| table::remove(shards, *id))
        })
        .await
    }

    /// Records damage for the owner's next probe. A shard with an unreadable record needs no mark.
    async fn mark_damaged(&self, id: ShardId) {
        let key = table::key(id);
        let marked = self.change(|shards| {
            let Some(stored) = shards.get(&key)? else { return Ok(()) };
            let mut record = ShardRecord::from_stored(&stored)?;
            if !std::mem::replace(&mut record.is_damaged, true) {
                tracing::warn!(shard = ?id, "shard is damaged; it will be rebuilt from the other shards");
            }
            shards.put(&key, &record.to_stored())
        });
        if let Err(error) = marked.await {
            tracing::info!(%error, "cannot mark a damaged shard");
        }
    }

    /// The state of each shard. See [`table::probe`].
    pub(super) async fn probe(
        &self,
        ids: &[ShardId],
        verify: bool,
    ) -> Result<Vec<ChunkState>, ShardError> {
        let (view, all) = (self.view()?, ids.to_vec());
        let probe = move || {
            all.iter()
                .map(|id| table::probe(&view, *id, verify))
                .collect::<Result<Vec<_>, _>>()
        };
        let states = self.runtime.blocking(Lane::Read, probe).await?;
        for (id, state) in ids.iter().zip(&states) {
            if verify && *state == ChunkState::Damaged {
                self.mark_damaged(*id).await;
            }
        }
        Ok(states)
    }

    pub(super) async fn counts(&self) -> Result<ShardCounts, ShardError> {
        let view = self.view()?;
        self.runtime
            .blocking(Lane::Read, move || table::counts(&view))
            .await
            .map_err(table::read_error)
    }

    pub(crate) fn scrub_damage(&self) -> u64 {
        self.scrub_damage.load(Ordering::Relaxed)
    }

    /// Restores that count for a scrub that resumes.
    pub(crate) fn set_scrub_damage(&self, shards: u64) {
        self.scrub_damage.store(shards, Ordering::Relaxed);
    }

    /// Verifies a few shards from the key `from` on. Returns the next key and the bytes read, or `None` at the end.
    pub(crate) async fn scrub_step(
        &self,
        from: &[u8],
    ) -> Result<Option<(Vec<u8>, u64)>, StoreError> {
        if from.is_empty() {
            self.scrub_damage.store(0, Ordering::Relaxed);
        }
        let ids = self.list_from(from, SCRUB_BATCH)?;
        let Some(&last) = ids.last() else {
            return Ok(None);
        };
        let probed = self.probe(&ids, true).await;
        let states = probed.map_err(|_| StoreError::Database("cannot read the shards".into()))?;
        let damaged = states.iter().filter(|it| **it == ChunkState::Damaged);
        self.scrub_damage
            .fetch_add(damaged.count() as u64, Ordering::Relaxed);
        let view = self.state.db().view()?;
        let records = ids.iter().filter_map(|id| table::record(&view, *id).ok());
        Ok(Some((
            table::key_after(last),
            records.map(|it| u64::from(it.bytes)).sum(),
        )))
    }
}

fn write_error(error: StoreError) -> ShardError {
    tracing::info!(%error, "cannot store a shard");
    match error {
        StoreError::Disk(DiskError::Full) => ShardError::Full,
        _ => ShardError::Unavailable,
    }
}
