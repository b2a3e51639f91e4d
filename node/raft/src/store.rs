//! Opens a node's data directory.
//!
//! Opens the identity, the log and the state in that order, and collects the faults that recovery finds. The node
//! starts the groups afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::ids::{GroupId, Lineage, StoreId};
use polyfs_schema::level::Levels;
use polyfs_schema::placement::NodeRole;
use polyfs_schema::rollback::Ledger;
use polyfs_schema::time::Instant;
use polyfs_store::disk::{Dir, Disk as _, DiskError, OpenMode};
use polyfs_store::extents::Pin;
use polyfs_store::state::{
    BlockSums, Reserve, StateConfig, StateDb, StateView, StoreError, cache_is_true, check_database,
    check_header,
};
use polyfs_store::wal::{
    self, Affected, Log, LogConfig, LogError, Recovered, SyncedBatch, Verdict, Watermark,
};
use thiserror::Error;

use crate::checksummed_file::with_reserve;
use crate::identity::{self, IdentityError, StoreIdentity};
use crate::layout::LOG_SEGMENTS;
pub use crate::layout::{DiskSpace, SHARD_LINEAGE};
use crate::memory::MemoryBudget;
use crate::retired::{self, MarkError, Marked};
use crate::state::ReplicaRecord;

/// The file name of the state database.
pub const STATE_FILE: &str = "state.redb";
/// How errors name a missing file.
const LOG_FILE: &str = "a file of the log (log-*)";
const DATA_FILE: &str = "a data file (data-*), or the end of one,";

/// The node record with a copy of the log's watermark. Unlike the file, it is synced, by each checkpoint.
pub const WATERMARK: &str = "watermark";

/// The sizes of the store's files and caches.
#[derive(Clone, Debug, Default)]
pub struct StoreConfig {
    /// The log.
    pub log: LogConfig,
    /// State and file data.
    pub state: StateConfig,
}

impl StoreConfig {
    /// Reduces the caches to their shares of a budget.
    pub fn fit(&mut self, memory: MemoryBudget) {
        for bytes in [
            &mut self.state.cache_bytes,
            &mut self.state.data.fresh_bytes_max,
            &mut self.log.cache_bytes_max,
        ] {
            *bytes = memory.up_to(*bytes);
        }
    }
}

/// An open store, not yet in use.
pub struct Store<R: Runtime> {
    /// Its identity. The boot number of this start is already durable.
    pub identity: StoreIdentity,
    /// The feature levels that its node supports: those of this build, unless they are lowered before it joins or
    /// starts.
    pub levels: Levels,
    /// The budget for the queues of its node.
    pub memory: MemoryBudget,
    /// What the node is started to hold.
    pub role: NodeRole,
    /// The data directory.
    pub dir: Arc<R::Dir>,
    /// The recovered log.
    pub log: Log<R::Dir>,
    /// The state database.
    pub db: StateDb<R::Dir>,
    /// The extents that the log refers to.
    pub pins: Vec<Pin>,
    /// This start or a recent one truncated the last batch, which may have been acknowledged (P10).
    pub torn: bool,
    /// The faults that opening has found.
    pub found: Found,
    /// The last batch that is known to be synced.
    pub watermark: Arc<Watermark<R::Dir>>,
    /// The last batch in the log that the latest recorded run can have written.
    pub recovered: u64,
    /// When opening began. This process had exclusive use of the directory by then.
    pub taken: Instant,
}

/// The disk faults that a start finds.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// The retired replicas.
    pub retired: Marked,
    /// Replicas under which a sync failed, before an earlier start.
    pub suspect: Marked,
    /// Groups whose log or half-merged difference is damaged, and how.
    pub logs: BTreeMap<GroupId, String>,
    /// Lineages whose state or file data is damaged, and how.
    pub lineages: BTreeMap<Lineage, String>,
    /// A sync failed before this start. The data was verified, bypassing the page cache.
    pub poisoned: Option<String>,
    /// The log ends before a batch that was synced.
    pub lost_tail: bool,
}

/// Why a store cannot be opened.
#[derive(Clone, Debug, Error)]
pub enum StoreOpenError {
    /// The identity file cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log cannot be recovered.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state database cannot be opened.
    #[error(transparent)]
    State(#[from] StoreError),
    /// The marks of earlier failures cannot be read.
    #[error(transparent)]
    Mark(#[from] MarkError),
    /// The disk.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The log has lost acknowledged records of unknown groups.
    #[error(
        "the log (log-*) is damaged: acknowledged records are lost from batch {0} on; keep the directory, and restart with an empty one to rebuild from the other nodes, or restore a backup if there are none"
    )]
    LogBroken(u64),
    /// A file that held acknowledged data is missing.
    #[error(
        "{file} is missing from a data directory that was in use; put the file back, or keep the directory, and restart with an empty one to rebuild from the other nodes, or restore a backup if there are none"
    )]
    Missing {
        /// The missing file or files.
        file: &'static str,
    },
    /// After a failed sync, the page cache differs from the disk.
    #[error(
        "a sync failed before this start, and {file} reads differently from memory and from the disk: restart the machine, then start this node again"
    )]
    CacheLies {
        /// The file's name.
        file: String,
    },
    /// The end of the log is gone, and this node is the only voter of a group.
    #[error(
        "the log (log-*) is damaged: it ends at batch {found}, but batch {synced} was synced. Acknowledged writes may be lost, and no other voter has them. Check the disk and restore the directory from a backup; or, to continue without those writes, copy the directory and run `polyfs node accept-log-loss --data DIR`"
    )]
    LogTailLost {
        /// The last batch in the log.
        found: u64,
        /// The last batch known to have been synced.
        synced: u64,
    },
    /// A file of the log is too short.
    #[error(
        "the log (log-*) is damaged: {file} is truncated, and acknowledged writes may be lost. Keep the directory, and start this node with an empty one to be filled by the others. If there are none, restore a backup; or, to continue without those writes, copy the directory and run `polyfs node accept-log-loss --data DIR`"
    )]
    LogTruncated {
        /// The file's name.
        file: String,
    },
}

impl<R: Runtime> Store<R> {
    /// Opens the store in a directory, or creates one in an empty directory.
    ///
    /// # Errors
    /// When anything is damaged, or the disk fails.
    pub async fn open(
        runtime: &R,
        dir: Arc<R::Dir>,
        config: StoreConfig,
    ) -> Result<Self, StoreOpenError> {
        Self::open_with(runtime, dir, config, false).await
    }

    /// Makes a store that fails with [`StoreOpenError::LogTailLost`] or [`StoreOpenError::LogTruncated`] open again; returns
    /// whether synced batches were lost.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn accept_log_loss(
        runtime: &R,
        dir: Arc<R::Dir>,
        config: StoreConfig,
    ) -> Result<bool, StoreOpenError> {
        Ok(Self::open_with(runtime, dir, config, true)
            .await?
            .found
            .lost_tail)
    }

    async fn open_with(
        runtime: &R,
        dir: Arc<R::Dir>,
        config: StoreConfig,
        accept_loss: bool,
    ) -> Result<Self, StoreOpenError> {
        let draw = u128::from(runtime.random()) << 64 | u128::from(runtime.random());
        let taken = runtime.now().mono;
        let life = runtime.random().max(1);
        runtime
            .blocking(Lane::Checkpoint, move || {
                Self::open_now(dir, &config, StoreId(draw), life, taken, accept_loss)
            })
            .await
    }

    fn open_now(
        dir: Arc<R::Dir>,
        config: &StoreConfig,
        draw: StoreId,
        life: u64,
        taken: Instant,
        accept_loss: bool,
    ) -> Result<Self, StoreOpenError> {
        let names = dir.list()?;
        let holds = |name: &String| name == STATE_FILE || name.starts_with("log-");
        if names.iter().any(holds) && !names.iter().any(|name| name == identity::FILE) {
            return Err(StoreOpenError::Missing {
                file: identity::FILE,
            });
        }
        let identity = match identity::start(&*dir, || draw) {
            Err(IdentityError::Disk(DiskError::Full)) => {
                let reserve = Reserve::open(Arc::clone(&dir), config.state.reserve)?;
                with_reserve(&reserve, || identity::start(&*dir, || draw))?
            }
            started => started?,
        };
        let (suspect, poisoned) = retired::read_suspects(&*dir)?;
        let mut found = Found {
            retired: retired::retired(&*dir)?,
            suspect,
            poisoned,
            ..Found::default()
        };
        // Both files exist before a node becomes a member. Without them it would appear empty.
        let member = identity.member.is_some();
        if member && !dir.list()?.iter().any(|name| name == STATE_FILE) {
            return Err(StoreOpenError::Missing { file: STATE_FILE });
        }
        let sums = match found.poisoned {
            Some(_) => verify_database(&*dir, config.state.cache_bytes)?,
            None => check_header(&*dir, config.state.cache_bytes)?,
        };
        check_segment_lengths(&*dir, accept_loss)?;
        let recovery = match wal::recover(&*dir, &config.log)? {
            Some(recovery) => recovery,
            None if member => {
                return Err(StoreOpenError::Missing {
                    file: "the log (log-*)",
                });
            }
            None => wal::begin(&*dir, &config.log, life)?,
        };
        // The first start records its boot number in the log before the node becomes a member.
        if member && recovery.report.boot == 0 {
            return Err(StoreOpenError::Missing {
                file: "what the log (log-*) held",
            });
        }
        let torn = is_torn(&*dir, &recovery.report, &mut found)?;
        let extents = &recovery.report.extents;
        let opened = StateDb::open_checked(Arc::clone(&dir), config.state, extents, sums);
        let opened = opened.map_err(|error| match error {
            StoreError::Disk(error) => record_failure(&*dir, error).into(),
            StoreError::DataShort => StoreOpenError::Missing { file: DATA_FILE },
            error => error.into(),
        })?;
        if recovery.report.segments < log_segments(&opened.db)? {
            return Err(StoreOpenError::Missing { file: LOG_FILE });
        }
        let what = |lineage| (lineage, "a page map in state.redb".to_owned());
        found.lineages = opened.damaged.into_iter().map(what).compact_collect();
        prepare_state(&*dir, &opened.db, &mut found)?;
        found.lost_tail =
            member && has_lost_tail(&*dir, &opened.db, &recovery.report, accept_loss)?;
        let torn = torn || found.lost_tail;
        let recovered = end_of_last_run(&opened.db, &recovery)?;
        if torn {
            // Once the tail is truncated, only this mark informs the next start.
            with_reserve(opened.db.reserve(), || retired::write_torn(&*dir))
                .map_err(|error| record_failure(&*dir, error))?;
        }
        let log = recovery.start(&*dir, identity.boot.0);
        let mut log = log.map_err(|error| match error {
            LogError::Disk(error) => record_failure(&*dir, error).into(),
            error => StoreOpenError::from(error),
        })?;
        Ok(Self {
            identity,
            levels: Levels::BUILD,
            memory: MemoryBudget::default(),
            role: NodeRole::Storage,
            watermark: log.writer.keep_watermark(&*dir),
            recovered,
            dir,
            log,
            db: opened.db,
            pins: opened.pins,
            torn,
            found,
            taken,
        })
    }
}

/// Verifies the state after a failed sync, and completes interrupted merges.
fn prepare_state<D: Dir>(
    dir: &D,
    db: &StateDb<D>,
    found: &mut Found,
) -> Result<(), StoreOpenError> {
    if found.poisoned.is_some() {
        found.lineages.extend(db.view()?.verify()?);
    }
    let unusable = crate::staging::finish_merges(db, &found.lineages);
    let unusable = unusable.map_err(|error| match error {
        StoreError::Disk(error) => record_failure(dir, error).into(),
        error => StoreOpenError::from(error),
    })?;
    found.logs.extend(unusable);
    Ok(())
}

/// Refuses a truncated log or, if the loss is accepted, extends it with zeros.
/// Recovery still refuses a log with batches after the gap.
fn check_segment_lengths(dir: &impl Dir, accept_loss: bool) -> Result<(), StoreOpenError> {
    for (name, bytes) in wal::truncated_segments(dir)? {
        if !accept_loss {
            return Err(StoreOpenError::LogTruncated { file: name });
        }
        let mode = OpenMode {
            create: false,
            direct: false,
        };
        let file = dir.open(&name, mode)?;
        file.allocate(0, bytes)?;
        file.sync_data()?;
    }
    Ok(())
}

/// P1: where the latest run in the rollback ledger ends. Every start writes to the log, also one that ends before its run
/// is recorded. Those batches must not pass for the ones that a restored disk has lost.
fn end_of_last_run<D: Dir>(db: &StateDb<D>, log: &wal::Recovery<D>) -> Result<u64, StoreError> {
    let stored = db.view()?.get_node(Ledger::NAME)?;
    let ledger = stored.as_deref().map(Ledger::decode).transpose()?;
    let boot = ledger.and_then(|it| it.boot());
    Ok(log.last_sequence_until(boot.unwrap_or(u64::MAX)))
}

/// The last batch known to have been synced, if the log ends before it.
pub fn lost_batch<D: Dir>(
    dir: &D,
    view: &StateView<D>,
    log: &Recovered,
) -> Result<Option<SyncedBatch>, StoreError> {
    let checkpointed = view
        .get_node(WATERMARK)?
        .and_then(|bytes| SyncedBatch::decode(&bytes));
    let watermark = SyncedBatch::read(dir).max(checkpointed);
    Ok(watermark.filter(|it| it.is_missing_from(log)))
}

/// Whether the log ends before its watermark. That is an error if no other voter can supply what is lost.
fn has_lost_tail<D: Dir>(
    dir: &D,
    db: &StateDb<D>,
    log: &Recovered,
    accept_loss: bool,
) -> Result<bool, StoreOpenError> {
    let view = db.view()?;
    let Some(lost) = lost_batch(dir, &view, log)? else {
        return Ok(false);
    };
    let (found, synced) = (log.next_sequence - 1, lost.sequence);
    for (group, record) in view.groups()? {
        let record = ReplicaRecord::decode(&record)?;
        // Only the node that bootstraps a cluster has master state before it has applied an entry.
        let is_bootstrap = group == GroupId::MASTER
            && record.applied.is_none()
            && !view.keys(record.lineage, &[], None, 1)?.is_empty();
        if !accept_loss && (is_bootstrap || record.membership.voter_ids().eq([record.replica.0])) {
            return Err(StoreOpenError::LogTailLost { found, synced });
        }
    }
    tracing::warn!(
        found,
        synced,
        "the log ends before the last batch that was synced; check the disk"
    );
    Ok(true)
}

/// Whether this start or a recent one may have lost the log's tail. Records the groups that lost earlier records.
fn is_torn(dir: &impl Dir, report: &Recovered, found: &mut Found) -> Result<bool, StoreOpenError> {
    let before = retired::is_torn(dir)?;
    let Verdict::Corrupt { sequence, affected } = &report.verdict else {
        return Ok(before || report.verdict == Verdict::TornTail);
    };
    let Affected::Groups(groups) = affected else {
        if has_segment_gap(&dir.list()?) {
            return Err(StoreOpenError::Missing { file: LOG_FILE });
        }
        return Err(StoreOpenError::LogBroken(*sequence));
    };
    let what = format!("its records in the log (log-*), batch {sequence}");
    found.logs = groups
        .iter()
        .map(|group| (*group, what.clone()))
        .compact_collect();
    // The tail may be torn as well.
    Ok(true)
}

/// P10: a start syncs what it recovered, and records a failure of that. Otherwise the next start would find the same
/// bytes in the page cache, and its own sync would succeed.
fn record_failure(dir: &impl Dir, error: DiskError) -> DiskError {
    if let DiskError::Failed(why) = &error
        && let Err(error) = retired::write_poison(dir, why)
    {
        tracing::warn!(%error, "cannot write the POISON file");
    }
    error
}

/// Whether the numbers of the log's segments have a gap.
fn has_segment_gap(names: &[String]) -> bool {
    let numbers = names.iter().filter_map(|name| name.strip_prefix("log-"));
    let numbers: Vec<u32> = numbers.filter_map(|number| number.parse().ok()).collect();
    let highest = numbers.iter().max().copied().unwrap_or(0);
    usize::try_from(highest).is_ok_and(|highest| highest > numbers.len())
}

/// The number of log segments according to the state. The other segments cannot show that the last one is missing.
fn log_segments<D: Dir>(db: &StateDb<D>) -> Result<usize, StoreError> {
    let noted = db.view()?.get_node(LOG_SEGMENTS)?;
    let bytes = noted.and_then(|bytes| <[u8; 8]>::try_from(bytes).ok());
    let count = bytes.map_or(0, u64::from_le_bytes);
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

/// P10: the page cache is not trusted after a failed sync. The log is read with direct I/O where the filesystem allows.
/// A data file's cached blocks are trusted only if they match their checksums; nothing durable refers to the others.
fn verify_database<D: Dir>(dir: &D, cache_bytes: usize) -> Result<BlockSums, StoreOpenError> {
    for file in dir.list()? {
        if file.starts_with("state.") && !cache_is_true(dir, &file)? {
            return Err(StoreOpenError::CacheLies { file });
        }
    }
    Ok(check_database(dir, cache_bytes)?)
}
