//! A node's database: opening it, and starting batches, views and checkpoints.
//!
//! Recovery opens the data files, the database, the block map and the log's extents, in this order. Only then is any
//! space writable. The caller passes in the log's extents.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use polyfs_schema::ids::Lineage;
use polyfs_schema::planted;
use redb::{Database, Durability, ReadableTable};

use super::backend::Backend;
use super::batch::StateBatch;
use super::block_map;
use super::block_sums::BlockSums;
use super::checkpoint::CheckpointPlan;
use super::defrag::{Defragmenter, Fragmentation};
use super::error::{Poison, StoreError};
use super::layer_stack::{Base, LayerStack, Turns};
use super::layers::{Layers, Pages};
use super::panic_guard::Guarded;
use super::record::{GROUPS, NODE, PAGES, STATE, Tag, corrupt, split, unseal};
use super::reserve::{Reserve, ReserveConfig, SpaceLevel};
use super::view::StateView;
use crate::disk::{Dir, DiskError, OpenMode};
use crate::extent_ref::ExtentRef;
use crate::extents::{DataConfig, DataFiles, PageMap, Pin};

pub(super) const FILE: &str = "state.redb";
/// The name of a database during its creation: after a crash, redb could not open a file without a valid header.
const FILE_NEW: &str = "state.new";

/// How a node's state is kept.
#[derive(Clone, Copy, Debug)]
pub struct StateConfig {
    /// redb's page cache, in bytes.
    pub cache_bytes: usize,
    /// The data files.
    pub data: DataConfig,
    /// The reserve.
    pub reserve: ReserveConfig,
}

impl Default for StateConfig {
    fn default() -> Self {
        Self {
            // With a million files, each MiB here costs at least 3 MiB of resident memory: docs/design/storage.md.
            cache_bytes: 32 << 20,
            data: DataConfig::default(),
            reserve: ReserveConfig::default(),
        }
    }
}

/// What [`StateDb::open`] found.
#[derive(Debug)]
pub struct Opened<D: Dir> {
    /// The database.
    pub db: StateDb<D>,
    /// One for each of the log's extents, in their order: drop it when its record is *durably* purged or truncated.
    pub pins: Vec<Pin>,
    /// Lineages with an unreadable page map. Their replicas must rejoin under new IDs (P1). No existing space is
    /// allocated until the store opens without any.
    pub damaged: Vec<Lineage>,
}

/// The region state and file data of one node. Clones share it. Dropping the last one loses all commits since the last
/// checkpoint, as a crash would.
pub struct StateDb<D: Dir> {
    pub(super) inner: Arc<Inner<D>>,
}

impl<D: Dir> Clone for StateDb<D> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

impl<D: Dir> fmt::Debug for StateDb<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateDb").finish_non_exhaustive()
    }
}

pub(super) struct Inner<D: Dir> {
    // Its tables are dropped before the database they belong to.
    stack: Mutex<LayerStack>,
    /// One batch at a time.
    pub(super) writing: Turns,
    /// One checkpoint at a time.
    pub(super) checkpointing: Turns,
    /// Excludes trims while redb allocates pages.
    pub(super) committing: Turns,
    pub(super) backend: Backend<D>,
    pub(super) database: Guarded<Database>,
    sealed: Arc<AtomicBool>,
    pub(super) data: Arc<DataFiles<D>>,
    pub(super) reserve: Arc<Reserve<D>>,
    /// The reserve of the database's disk, if it has its own.
    pub(super) database_reserve: Option<Arc<Reserve<D>>>,
    pub(super) poison: Poison,
    pub(super) fragmentation: Fragmentation,
}

impl<D: Dir> Drop for Inner<D> {
    fn drop(&mut self) {
        if planted!("redb_durable_behind_our_back") {
            self.spill();
        }
        // Rule 5: the database is dropped after this, and must not write anything out then.
        if !planted!("redb_durable_behind_our_back") {
            self.sealed.store(true, Ordering::Release);
        }
    }
}

impl<D: Dir> Inner<D> {
    pub(super) fn stack(&self) -> MutexGuard<'_, LayerStack> {
        self.stack.lock().expect("nothing panics under this lock")
    }

    /// Calls redb, and converts its error or panic.
    pub(super) fn guarded<T, E: Into<redb::Error>>(
        &self,
        call: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, StoreError> {
        self.poison.guarded(call)
    }

    /// Guards several calls that convert their own errors.
    pub(super) fn guarded_calls<T>(
        &self,
        calls: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.poison.catch(calls)
    }

    pub(super) fn failed(&self, error: impl Into<redb::Error>) -> StoreError {
        self.poison.database(error)
    }
}

impl<D: Dir> StateDb<D> {
    /// Opens a node's state as of its last checkpoint, or creates an empty one. `log` lists every extent that an
    /// unpurged log record refers to, so that its space is not reused.
    ///
    /// This is for offline tools: it reads all page maps, and verifies values but not pages.
    ///
    /// # Errors
    /// `CorruptDatabase`; `CorruptExtent` for an invalid reference in the log; I/O errors.
    pub fn open(
        dir: Arc<D>,
        config: StateConfig,
        log: &[ExtentRef],
    ) -> Result<Opened<D>, StoreError> {
        Self::open_checked(dir, config, log, BlockSums::default())
    }

    /// Opens a database that [`check_database`](super::check_database) has verified. Reads then detect any block that
    /// has changed since. After [`check_header`](super::check_header) they verify each page, and no page map is read now.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_checked(
        dir: Arc<D>,
        config: StateConfig,
        log: &[ExtentRef],
        sums: BlockSums,
    ) -> Result<Opened<D>, StoreError> {
        let poison = Poison::default();
        let data = Arc::new(DataFiles::open(
            Arc::clone(&dir),
            config.data,
            poison.clone(),
        )?);
        let (disk, new) = open_file(&*dir)?;
        let reserve = Arc::new(Reserve::open(Arc::clone(&dir), config.reserve)?);
        data.use_reserve(&reserve);
        let sealed = Arc::new(AtomicBool::new(false));
        let database_reserve = dir
            .database_dir()
            .map(|dir| Reserve::open(dir, config.reserve));
        let database_reserve = database_reserve.transpose()?.map(Arc::new);
        let is_lazy = sums.lock().unverified.is_some();
        let backend = Backend::new(
            Arc::clone(&dir),
            disk,
            Arc::clone(&data),
            Arc::clone(database_reserve.as_ref().unwrap_or(&reserve)),
            Arc::clone(&sealed),
            sums,
        );
        let mut builder = redb::Builder::new();
        builder.set_cache_size(config.cache_bytes);
        let database = poison.guarded(|| builder.create_with_backend(backend.clone()))?;
        let database = Guarded::new(database, &poison);
        if new {
            poison.guarded(|| make_tables(&database))?;
            dir.rename(FILE_NEW, FILE)?;
            dir.sync()?;
        }
        let inner = Inner {
            stack: Mutex::new(LayerStack::new(Base::open(&database, &poison)?)),
            writing: Turns::default(),
            checkpointing: Turns::default(),
            committing: Turns::default(),
            backend,
            database,
            sealed,
            data,
            reserve,
            database_reserve,
            poison,
            fragmentation: Fragmentation::default(),
        };
        let damaged = if is_lazy && inner.load_space()? {
            Vec::new()
        } else {
            inner.derive_space()?
        };
        inner.fragmentation.forget(&damaged);
        let pins = inner.data.finish_open(log, !damaged.is_empty())?;
        Ok(Opened {
            db: Self {
                inner: Arc::new(inner),
            },
            pins,
            damaged,
        })
    }

    /// Begins a batch, after the current one has ended.
    ///
    /// # Errors
    /// `Poisoned`, I/O errors.
    pub fn begin(&self) -> Result<StateBatch<'_, D>, StoreError> {
        StateBatch::begin(&self.inner)
    }

    /// A view of the last commit, durable or not. Space that is freed later is not reused until the view is dropped.
    ///
    /// # Errors
    /// `Poisoned`, I/O errors.
    pub fn view(&self) -> Result<StateView<D>, StoreError> {
        StateView::new(Arc::clone(&self.inner))
    }

    /// Begins a checkpoint of all commits so far, after the current checkpoint and batch have ended. Commits continue
    /// meanwhile.
    ///
    /// # Errors
    /// `Poisoned`, `CorruptRecord`, I/O errors.
    pub fn prepare_checkpoint(&self) -> Result<CheckpointPlan<D>, StoreError> {
        CheckpointPlan::prepare(Arc::clone(&self.inner), false)
    }

    /// As [`Self::prepare_checkpoint`], but the plan and its result list only the groups whose records have changed since
    /// the last checkpoint.
    ///
    /// # Errors
    /// `Poisoned`, `CorruptRecord`.
    pub fn prepare_incremental_checkpoint(&self) -> Result<CheckpointPlan<D>, StoreError> {
        CheckpointPlan::prepare(Arc::clone(&self.inner), true)
    }

    /// The approximate bytes of state committed since the last checkpoint began.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.inner.stack().pending_bytes()
    }

    /// Whether the next checkpoint should wait for more changes: it would write several pages for each row, and free no
    /// space.
    #[must_use]
    pub fn is_sparse(&self) -> bool {
        self.inner.stack().is_sparse()
    }

    /// Whether small overwrites fill half of the memory that they may use until a checkpoint.
    #[must_use]
    pub fn pages_crowd(&self) -> bool {
        self.inner.data.fresh_bytes() > self.inner.data.fresh_bytes_max() / 2
    }

    /// The failed write or sync that poisoned the store, if any (P10).
    #[must_use]
    pub fn poisoned(&self) -> Option<String> {
        match self.inner.poison.check() {
            Err(StoreError::Poisoned(why)) => Some(why),
            _ => None,
        }
    }

    /// The data files, for the log's payloads.
    #[must_use]
    pub fn data(&self) -> &Arc<DataFiles<D>> {
        &self.inner.data
    }

    /// The reserve.
    #[must_use]
    pub fn reserve(&self) -> &Reserve<D> {
        &self.inner.reserve
    }

    /// Finds and rewrites fragmented chunks.
    #[must_use]
    pub fn defragmenter(&self) -> Defragmenter<D> {
        Defragmenter(self.clone())
    }

    /// Counts the database's reads that had to wait for the disk.
    #[must_use]
    pub fn misses(&self) -> u64 {
        self.inner.backend.misses()
    }

    /// Whether the page cache lacks one of a sample of the database's pages, which `seed` selects. It waits for no read.
    #[must_use]
    pub fn has_evicted_pages(&self, seed: u64) -> bool {
        self.inner.backend.has_evicted_pages(seed)
    }

    /// A lower bound for the database's pages that were not read since the start. It is 0 only if all were.
    #[must_use]
    pub fn unverified_pages(&self) -> usize {
        self.inner.backend.unverified_pages()
    }

    /// Verifies up to `count` of those pages, in file order. Everything else continues meanwhile.
    ///
    /// # Errors
    /// `CorruptDatabase` and I/O errors, which poison the store.
    pub fn verify_pages(&self, count: usize) -> Result<(), StoreError> {
        for _ in 0..count {
            if !self
                .inner
                .backend
                .verify_next()
                .map_err(|error| self.inner.failed(error))?
            {
                break;
            }
        }
        Ok(())
    }

    /// Whether the database has a disk of its own, and only the reserve is left there.
    #[must_use]
    pub fn is_database_disk_full(&self) -> bool {
        self.inner
            .database_reserve
            .as_ref()
            .is_some_and(|it| it.space_level(0) == Ok(SpaceLevel::Reserve))
    }

    /// How full the disk is, or the fuller of the two.
    ///
    /// # Errors
    /// I/O errors.
    pub fn space_level(&self) -> Result<SpaceLevel, StoreError> {
        if self.is_database_disk_full() {
            return Ok(SpaceLevel::Reserve);
        }
        let Inner { reserve, data, .. } = &*self.inner;
        Ok(reserve.level_at(reserve.beyond_headroom(data.free_bytes()?))?)
    }

    /// Whether most of the reserve is left, and the free space in the data files can supply the rest and further writes.
    ///
    /// # Errors
    /// I/O errors.
    pub fn can_refill_reserve(&self) -> Result<bool, StoreError> {
        let Inner { reserve, data, .. } = &*self.inner;
        let (usage, missing) = (data.usage(), reserve.missing_bytes()?);
        let spare = (usage.free - usage.holes).min(reserve.beyond_headroom(data.free_bytes()?));
        Ok(!self.is_database_disk_full()
            && reserve.can_reclaim()
            && missing <= reserve.bytes() / 2
            && spare >= missing + 2 * reserve.step())
    }

    /// Refills the reserve, from free space in the data files if the disk has none. Returns whether it is complete.
    ///
    /// # Errors
    /// I/O errors.
    pub fn refill_reserve(&self) -> Result<bool, StoreError> {
        if let Some(reserve) = &self.inner.database_reserve {
            while reserve.refill_step()? {}
        }
        let Inner { reserve, data, .. } = &*self.inner;
        loop {
            while reserve.refill_step()? {}
            if reserve.is_whole()? {
                return Ok(true);
            }
            let usage = data.usage();
            // One step stays free for later writes.
            let spare = usage.free - usage.holes >= 2 * reserve.step();
            // Runs of any length count: the node refuses writes until the reserve is whole.
            if !spare || !reserve.can_reclaim() || data.punch_runs(reserve.step(), 0)? == 0 {
                return Ok(false);
            }
        }
    }
}

fn open_file<D: Dir>(dir: &D) -> Result<(D::Disk, bool), DiskError> {
    match dir.open(
        FILE,
        OpenMode {
            create: false,
            direct: false,
        },
    ) {
        Ok(disk) => Ok((disk, false)),
        Err(DiskError::NotFound(_)) => {
            if dir.list()?.iter().any(|name| name == FILE_NEW) {
                dir.remove(FILE_NEW)?;
            }
            Ok((
                dir.open(
                    FILE_NEW,
                    OpenMode {
                        create: true,
                        direct: false,
                    },
                )?,
                true,
            ))
        }
        Err(error) => Err(error),
    }
}

fn make_tables(database: &Database) -> Result<(), redb::Error> {
    let mut txn = database.begin_write()?;
    txn.set_durability(Durability::Immediate)?;
    txn.set_quick_repair(true);
    for table in [STATE, PAGES, GROUPS, NODE] {
        txn.open_table(table)?;
    }
    Ok(txn.commit()?)
}

impl<D: Dir> Inner<D> {
    /// As [`Self::derive_space`], from the stored block map. Returns false, and changes nothing, if there is no valid one.
    fn load_space(&self) -> Result<bool, StoreError> {
        let mark = |segment, bitmap: &[u8]| self.data.space().load_segment(segment, bitmap);
        let Some(is_fragmented) = block_map::load(&self.database, &self.poison, &mark)? else {
            return Ok(false);
        };
        self.data.space().unsaved.note_saved();
        if is_fragmented {
            let (layer_set, mut lineages) = (self.stack().newest(), BTreeSet::new());
            let layers = Layers {
                inner: self,
                own: None,
                layer_set: &layer_set,
            };
            layers.lineages_of::<Pages>(&mut lineages)?;
            for lineage in lineages {
                self.fragmentation.search_all(lineage);
            }
        }
        Ok(true)
    }

    /// Marks the blocks that the durable page maps refer to. Returns the lineages with a corrupt map.
    fn derive_space(&self) -> Result<Vec<Lineage>, StoreError> {
        let layer_set = self.stack().newest();
        let table = &layer_set.base.pages.rows;
        let (mut damaged, mut short) = (Vec::new(), false);
        self.guarded_calls(|| {
            for row in table.iter().map_err(|error| self.failed(error))? {
                let (key, value) = row.map_err(|error| self.failed(error))?;
                let Some((lineage, chunk)) = split(key.value()) else {
                    return Err(corrupt(Tag::Pages, key.value()));
                };
                let map = unseal(Tag::Pages, key.value(), value.value())
                    .and_then(|bytes| Ok(PageMap::decode(bytes)?));
                let good = map.is_ok_and(|map| {
                    self.fragmentation.note_map(lineage, chunk, &map);
                    short |= map.runs().any(|run| !self.data.space().exists(run));
                    let mut runs = map.runs();
                    runs.all(|run| self.data.space().try_map(run))
                });
                if !good && damaged.last() != Some(&lineage) {
                    tracing::warn!(%lineage, "a page map is corrupt");
                    damaged.push(lineage);
                }
            }
            Ok(())
        })?;
        if short {
            return Err(StoreError::DataShort);
        }
        Ok(damaged)
    }
}
