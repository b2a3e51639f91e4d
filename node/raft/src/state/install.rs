//! Replaces a replica's state with a received snapshot or difference, and deletes the differences that have become void.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_schema::catch_up::StagedDifference;
use polyfs_schema::ids::{Epoch, GroupId};
use polyfs_schema::place::Ino;
use polyfs_schema::records::Inode;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::Space;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Timestamp;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::{GroupState, ReplicaRecord, SetAside, SharedState};
use crate::holding::Holding;
use crate::kv::BatchKv;
use crate::snapshot::Snapshot;
use crate::staging::{self, Merge};
use crate::types::{LogId, SnapshotMeta};

/// The pause between two commits of a merge, in which other groups apply their entries.
const MERGE_PAUSE: Duration = Duration::from_millis(1);
/// A difference with fewer inodes dates each in the timeline, so stale mounts go on trusting the other files.
const DATED_FILES_MAX: usize = 4096;

/// Keeps entries and readers away from a state that is being replaced.
#[derive(Debug, Default)]
pub(crate) struct InstallGate {
    /// The complete difference that openraft is asked to install, and its last entry.
    offered: Mutex<Option<(StagedDifference, Option<LogId>)>>,
    /// Rises before and after each installation, so it is odd while old and new keys are mixed.
    version: AtomicU64,
}

impl InstallGate {
    /// Offers a difference that leads to the entry `last`.
    pub(crate) fn offer(&self, staged: StagedDifference, last: Option<LogId>) {
        *self.offered.lock() = Some((staged, last));
    }

    /// Withdraws a difference, unless openraft has taken it.
    pub(crate) fn withdraw(&self, staged: &StagedDifference) {
        self.offered
            .lock()
            .take_if(|(offered, _)| *offered == *staged);
    }

    /// Whether a difference is offered. No entry may be committed then, since it would change the base.
    pub(crate) fn is_offered(&self) -> bool {
        self.offered.lock().is_some()
    }

    /// `None` while the state is unreadable. A view is valid if this is the same before and after it is taken.
    pub(crate) fn version(&self) -> Option<u64> {
        Some(self.version.load(Ordering::SeqCst)).filter(|it| it.is_multiple_of(2))
    }
}

/// Whether a difference still belongs to a replica's state.
pub(crate) fn is_current(staged: &StagedDifference, record: &ReplicaRecord) -> bool {
    staged.replica == record.replica
        && (staged.is_merging || staged.applied == record.applied.map(|id| id.index()))
}

/// Installs a snapshot durably. One without content stands for the offered difference.
pub(super) async fn install<R: Runtime>(
    state: &GroupState<R>,
    meta: &SnapshotMeta,
    snapshot: Snapshot<R>,
) -> io::Result<()> {
    let mut turn = state.shared.turn().await;
    state.not_ended()?;
    let old = state.holding();
    let (new, staged) = match snapshot.staged() {
        Some(lineage) => (staging::whole(lineage), None),
        None => {
            let staged = take_offer(state, meta)?;
            let new = staging::base_of(&staged).unwrap_or(staging::whole(staged.changes));
            (new, Some(staged))
        }
    };
    state.gate.version.fetch_add(1, Ordering::SeqCst);
    let mut rest = switch(state, meta, new, staged).map_err(|error| state.failed(error))?;
    while let Some(merge) = rest {
        drop(turn);
        state.log.runtime().sleep(MERGE_PAUSE).await;
        let next = merge.clone();
        let prefetch = move |shared: &SharedState<R>| drop(next.prefetch(shared.db()));
        state.shared.warm(Box::new(prefetch)).await;
        turn = state.shared.turn().await;
        // The merge outlives its replica, which may have been set aside, unless the difference was discarded.
        if let Err(ended) = state.not_ended() {
            let all = state.shared.differences().unwrap_or_default();
            if !all
                .iter()
                .any(|it| Some(it.changes) == staged.map(|own| own.changes))
            {
                return Err(ended);
            }
        }
        rest = merge_more(&state.shared, merge).map_err(|error| state.failed(error))?;
    }
    state.inodes.forget();
    state.scale.forget();
    state.gate.version.fetch_add(1, Ordering::SeqCst);
    *state.shape.lock() = None;
    drop(turn);
    if state.not_ended().is_err() {
        // The merge has held these keys against the sweep of a destroyed replica.
        new.lineages().for_each(|it| state.shared.sweep_later(it));
    }
    // openraft purges the log once this returns, so the snapshot must be durable.
    let wanted = || state.not_ended().is_ok() && !state.log.is_leaving();
    let durable = state.shared.checkpoint_in_time(&state.log, wanted).await;
    durable.map_err(io::Error::other)?;
    if new != old {
        old.lineages().for_each(|old| state.shared.sweep_later(old));
    }
    Ok(())
}

/// openraft cannot undo an installation, so a replica whose difference has become void by now is retired.
fn take_offer<R: Runtime>(
    state: &GroupState<R>,
    meta: &SnapshotMeta,
) -> io::Result<StagedDifference> {
    let offer = state.gate.offered.lock().take();
    let offer = offer.filter(|(_, last)| *last == meta.last_log_id);
    let (staged, _) = offer.ok_or_else(|| io::Error::other("the snapshot was not staged here"))?;
    if !is_current(&staged, &state.record()) {
        let what = "its state changed while a difference was installed";
        state.log.health().corrupt(state.group, what);
        return Err(io::Error::other(what));
    }
    Ok(staged)
}

/// The commit that decides an installation. It also merges a small difference whole, and returns the rest of a large one.
fn switch<R: Runtime>(
    state: &GroupState<R>,
    meta: &SnapshotMeta,
    new: Holding,
    staged: Option<StagedDifference>,
) -> Result<Option<Merge>, StoreError> {
    let (db, mut record, mut rest) = (state.shared.db(), state.record(), None);
    let (view, mut batch) = (db.view()?, db.begin()?);
    let remnants = state.remnants_after_install(&view, &mut batch, new, staged.as_ref())?;
    (record.lineage, record.share) = (new.lineage, new.share);
    record.applied = meta.last_log_id;
    record.membership = meta.last_membership.clone();
    batch.set_group(state.group, record.applied_index(), &record.encode())?;
    if let Some(mut staged) = staged {
        let mut merge = Merge::new(staged);
        if !merge.step(&view, &mut batch)? {
            (staged.is_merging, rest) = (true, Some(merge));
            staging::set(&mut batch, staged.changes, Some(staged))?;
        }
    }
    if state.group != GroupId::MASTER {
        let now = state.log.runtime().now().mono;
        let kv = BatchKv::new(batch.lineage(new.lineage)?, new);
        let data = polyfs_region::descriptor(&kv).ok();
        let data = data.filter(|it| it.space == Space::Data);
        let (files, is_data) = (
            staged.and_then(|it| changed_files(&view, &it)),
            data.is_some(),
        );
        let child = data.filter(|it| it.epoch > Epoch(1) && state.record().applied.is_none());
        let parent = child.and_then(|it| state.shared.former_holder(&view, it.places));
        let mut timeline = state.shared.timeline();
        if let Some(parent) = parent {
            timeline.note_split(parent, (state.group, record.replica));
        }
        timeline.note_files(files.as_deref().unwrap_or_default(), now);
        timeline.note_snapshot(is_data || files.is_some(), now);
    }
    state
        .shared
        .commit_with_remnants(batch, remnants, Some((state.group, record.replica)))?;
    let mut by_snapshot = state.shared.inner.by_snapshot.lock();
    by_snapshot.insert(state.group, record.applied_index());
    *state.record.lock() = record;
    state.shared.mark_changed();
    Ok(rest)
}

/// The files with chunks whose inodes a difference changes, and their ctimes. `None` if any file may have changed.
fn changed_files<D: Dir>(
    view: &StateView<D>,
    staged: &StagedDifference,
) -> Option<Vec<(Ino, Timestamp)>> {
    staged.base?;
    let (from, to) = key::all_of(Kind::Inode);
    let inodes = view.scan(staged.changes, &from, Some(&to), DATED_FILES_MAX);
    let mut files = Vec::new();
    for (key, value) in inodes.ok().filter(|it| it.len() < DATED_FILES_MAX)? {
        let inode = Inode::from_stored(&value).ok()?;
        if inode.mapped > 0 {
            files.push((Ino(key::number(&key, 0)?), inode.ctime));
        }
    }
    Some(files)
}

fn merge_more<R: Runtime>(
    shared: &SharedState<R>,
    mut merge: Merge,
) -> Result<Option<Merge>, StoreError> {
    let mut batch = shared.db().begin()?;
    let is_complete = merge.step(&shared.db().view()?, &mut batch)?;
    batch.commit()?;
    shared.mark_changed();
    Ok((!is_complete).then_some(merge))
}

impl<R: Runtime> SharedState<R> {
    /// The differences that this node's replicas are receiving or merging, oldest first.
    pub(crate) fn differences(&self) -> Result<Vec<StagedDifference>, StoreError> {
        staging::list(&self.db().view()?)
    }

    /// Deletes a difference, unless a replica that is set aside needs its merge. The caller holds the commit lock.
    pub(crate) fn discard(&self, staged: &StagedDifference) -> Result<(), StoreError> {
        let is_owner =
            |it: &SetAside| (it.group, it.record.replica) == (staged.group, staged.replica);
        if staged.is_merging && SetAside::all(self)?.iter().any(is_owner) {
            return Ok(());
        }
        let mut batch = self.db().begin()?;
        staging::set(&mut batch, staged.changes, None)?;
        batch.commit()?;
        self.mark_changed();
        for lineage in staging::holdings(staged)
            .into_iter()
            .flat_map(Holding::lineages)
        {
            self.sweep_later(lineage);
        }
        Ok(())
    }

    /// Deletes the differences of replicas that are gone or have caught up from a log.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn discard_void_differences(&self) -> Result<(), StoreError> {
        // Not `turn()`, which may pause for a checkpoint: the caller makes them.
        let _turn = self.inner.turn.lock().await;
        for staged in self.differences()? {
            if !self
                .record(staged.group)?
                .is_some_and(|it| is_current(&staged, &it))
            {
                self.discard(&staged)?;
            }
        }
        Ok(())
    }
}
