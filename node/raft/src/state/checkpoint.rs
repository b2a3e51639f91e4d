//! Checkpoints, which make the applied state durable.
//!
//! The log is synced before the state (P10, rules 2 and 4), while entries continue to be applied. [`super::schedule`] decides
//! when a checkpoint is due.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_replication::detector::DiskWork;
use polyfs_schema::ids::GroupId;
use polyfs_store::disk::DiskError;
use polyfs_store::state::{Checkpoint, CheckpointPlan, StoreError};
use polyfs_store::wal::LogError;
use thiserror::Error;

use super::schedule::{Change, Circumstances};
use super::{ReplicaRecord, SharedState};
use crate::layout::LOG_SEGMENTS;
use crate::log_driver::SharedLog;
use crate::timeline;

/// The retry interval while space is short.
const CHECKPOINT_RETRY: Duration = Duration::from_millis(100);

/// Why state could not be made durable.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CheckpointError {
    /// The state or data files.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log.
    #[error(transparent)]
    Log(#[from] LogError),
}

impl CheckpointError {
    /// Whether it is temporary: other checkpoints and deletions free the space.
    const fn passes(&self) -> bool {
        matches!(
            self,
            Self::Log(LogError::Full)
                | Self::Store(
                    StoreError::Disk(DiskError::Full) | StoreError::CheckpointAheadOfLog { .. }
                )
        )
    }
}

impl<R: Runtime> SharedState<R> {
    /// Whether a periodic checkpoint should be made now.
    #[must_use]
    pub fn is_checkpoint_due(&self, log: &SharedLog<R>) -> bool {
        if log.segments() > self.inner.log_segments.load(Ordering::Acquire) {
            return true;
        }
        let (now, unsaved) = (self.inner.runtime.now().mono, *self.inner.unsaved.lock());
        if unsaved.is_empty() {
            return false;
        }
        let has_unsaved_proof = self.timeline().has_unsaved_proof(now);
        let around = Circumstances {
            retired_bytes: self.inner.db.data().usage().retired,
            is_short_of_space: self.reserve_only() || self.room().free < self.reserve().bytes(),
            is_sparse: self.is_sparse(),
            has_unsaved_proof,
        };
        unsaved.is_due(now, around)
    }

    async fn note_segments(&self, segments: usize) -> Result<(), StoreError> {
        if segments > self.inner.log_segments.load(Ordering::Acquire) {
            let count = u64::try_from(segments).expect("they are counted in two digits");
            // Not `turn()`, which may pause for a checkpoint: this one would wait for itself.
            let _turn = self.inner.turn.lock().await;
            self.write_node(LOG_SEGMENTS, &count.to_le_bytes(), Change::Urgent)?;
            self.inner.log_segments.store(segments, Ordering::Release);
        }
        Ok(())
    }

    /// The caller holds the commit lock, so the record covers every change in its checkpoint.
    fn save_timeline(&self) -> Result<(), StoreError> {
        let now = self.inner.runtime.now().mono;
        let Some(bytes) = self.timeline().take_unsaved(now) else {
            return Ok(());
        };
        let saved = self.inner.db.begin().and_then(|mut batch| {
            batch.set_node(timeline::RECORD, &bytes)?;
            batch.commit()
        });
        saved.inspect_err(|_| self.timeline().request_save())
    }

    /// Makes everything applied so far durable: first the log (rule 4), then the data files, then the state. Entries
    /// that are applied meanwhile belong to the next checkpoint. Returns `None` if nothing has changed.
    ///
    /// # Errors
    /// Errors of the log, data files or state. After any but a full disk, this node serves nothing more.
    pub async fn checkpoint(
        &self,
        log: &SharedLog<R>,
    ) -> Result<Option<Checkpoint>, CheckpointError> {
        let _one = self.inner.checkpointing.lock().await;
        self.note_segments(log.segments()).await?;
        if std::mem::take(&mut *self.inner.unsaved.lock()).is_empty() {
            return Ok(None);
        }
        let (plan, by_snapshot) = {
            let _turn = self.inner.turn.lock().await;
            self.save_timeline().inspect_err(|_| self.mark_changed())?;
            let plan = self.inner.db.prepare_incremental_checkpoint();
            let plan = plan.inspect_err(|_| self.mark_changed())?;
            (plan, self.inner.by_snapshot.lock().clone())
        };
        // Commits continue from here on. The checkpoint's content is frozen.
        let made = self.make(plan, by_snapshot, log).await;
        // An entry that a quorum has committed may still wait for space in this log. The next checkpoint then covers
        // it.
        let (made, durable) = made.inspect_err(|_| self.mark_changed())?;
        self.settle(durable).await?;
        let durable = self.inner.durable.lock();
        let applied = durable.iter().map(|(id, it)| (*id, it.applied_index()));
        let mut all = BTreeMap::from_iter(applied);
        all.extend(made.applied);
        let made = Checkpoint { applied: all };
        Ok(Some(made))
    }

    /// As [`Self::checkpoint`], but retries temporary errors, such as a full disk, while `wanted` returns true.
    ///
    /// # Errors
    /// As [`Self::checkpoint`].
    pub async fn checkpoint_in_time(
        &self,
        log: &SharedLog<R>,
        wanted: impl Fn() -> bool,
    ) -> Result<(), CheckpointError> {
        loop {
            match self.checkpoint(log).await {
                Err(error) if error.passes() && wanted() => {
                    tracing::info!(%error, "no checkpoint yet");
                    self.inner.runtime.sleep(CHECKPOINT_RETRY).await;
                }
                made => return made.map(drop),
            }
        }
    }

    async fn make(
        &self,
        plan: CheckpointPlan<R::Dir>,
        by_snapshot: SortedMap<GroupId, u64>,
        log: &SharedLog<R>,
    ) -> Result<(Checkpoint, SortedMap<GroupId, ReplicaRecord>), CheckpointError> {
        let mut durable = SortedMap::new();
        for (group, record) in plan.groups() {
            durable.insert(*group, ReplicaRecord::decode(record)?);
        }
        let changed = Vec::from_iter(durable.keys().copied());
        let mut synced = log.synced_through_in(Some(&changed)).await?;
        for (group, index) in by_snapshot {
            let synced = synced.entry(group).or_default();
            *synced = (*synced).max(index);
        }
        let _timer = log.detector().time(DiskWork::Checkpoint);
        let made = self.inner.runtime.blocking(Lane::Checkpoint, move || {
            plan.commit(|group| synced.get(&group).copied().unwrap_or(0))
        });
        let made = made.await?;
        assert!(
            made.applied.keys().eq(durable.keys()),
            "exactly the checkpointed groups are reported as durable"
        );
        Ok((made, durable))
    }

    /// Publishes the records that have become durable, except for replicas that were removed or replaced meanwhile.
    async fn settle(&self, changed: SortedMap<GroupId, ReplicaRecord>) -> Result<(), StoreError> {
        let _turn = self.inner.turn.lock().await;
        for (group, record) in changed {
            let is_current = self
                .record(group)?
                .is_some_and(|it| it.replica == record.replica);
            let mut durable = self.inner.durable.lock();
            match is_current {
                true => durable.insert(group, record),
                false => durable.remove(&group),
            };
        }
        Ok(())
    }
}
