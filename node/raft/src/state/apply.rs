//! Applies committed entries.
//!
//! Each commit applies its entries in order and atomically. On a full disk apply waits for space, and the replica does
//! not fail (P10).

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::storage::EntryResponder;
use openraft::{EntryPayload, RaftLogReader as _};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::EXTENT_PAYLOAD_BYTES_MIN;
use polyfs_schema::split::Split;
use polyfs_store::disk::DiskError;
use polyfs_store::state::StoreError;

use super::children::{self, ChildRegion};
use super::schedule::Change;
use super::{GroupState, ReplicaRecord};
use crate::kv::BatchKv;
use crate::log::GroupLog;
use crate::types::{Entry, GroupApplied, StoredMembership, TypeConfig, entry_bytes};

/// Why a commit failed. None of its entries was applied.
enum ApplyError {
    /// The disk is full.
    NoSpace(StoreError),
    /// The replica has failed.
    Failed(io::Error),
}

impl From<io::Error> for ApplyError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

/// The retry interval on a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// Marks a group as waiting for disk space, until it is dropped.
struct Wait<'s, R: Runtime>(&'s GroupState<R>);

impl<'s, R: Runtime> Wait<'s, R> {
    fn begin(state: &'s GroupState<R>, index: u64) -> Self {
        state.log.waits_for_disk(state.group, Some(index));
        Self(state)
    }
}

impl<R: Runtime> Drop for Wait<'_, R> {
    fn drop(&mut self) {
        self.0.log.waits_for_disk(self.0.group, None);
    }
}

impl<R: Runtime> GroupState<R> {
    /// Loads the next entry to apply, if the log has deferred it.
    pub(super) async fn loaded(
        &self,
        next: io::Result<EntryResponder<TypeConfig<R>>>,
    ) -> io::Result<EntryResponder<TypeConfig<R>>> {
        let (mut entry, responder) = next?;
        let log = GroupLog::new(self.log.clone(), self.group);
        let loaded = log.load_deferred(&mut entry).await;
        self.not_ended().and(loaded)?;
        Ok((entry, responder))
    }

    /// Applies entries as they enter the log's index. Those in it must not wait for the others, since applying them is
    /// what frees space.
    pub(super) async fn apply_batch(
        &self,
        mut entries: Vec<EntryResponder<TypeConfig<R>>>,
    ) -> io::Result<()> {
        // A follower learns of commits together with new entries. Those are logged first, because the leader waits for
        // them.
        if entries.iter().all(|(_, responder)| responder.is_none()) {
            self.log.runtime().give_way().await;
        }
        while let Some((first, _)) = entries.first() {
            let ended = self.log.entered(self.group, first.log_id.index()).await;
            let before = ended.map_err(io::Error::other)?;
            let count = entries.partition_point(|(entry, _)| entry.log_id.index() < before);
            assert!(
                count > 0,
                "an entry is applied only after it has left the staging area"
            );
            let later = entries.split_off(count);
            for (entry, _) in &mut entries {
                self.find_extent(entry).await?;
            }
            self.apply_entered(entries).await?;
            entries = later;
        }
        Ok(())
    }

    /// An entry that was committed before its payload was stored here was read without its extent. Applying it like
    /// that would write its bytes a second time.
    async fn find_extent(&self, entry: &mut Entry) -> io::Result<()> {
        let EntryPayload::Normal(command) = &entry.payload else {
            return Ok(());
        };
        let lacks = command.extent.is_none() && command.payload.len() >= EXTENT_PAYLOAD_BYTES_MIN;
        if lacks {
            let index = entry.log_id.index();
            let mut log = GroupLog::new(self.log.clone(), self.group);
            let stored = log.try_get_log_entries(index..=index).await?.pop();
            if let Some(stored) = stored.filter(|stored| stored.log_id == entry.log_id) {
                *entry = stored;
            }
        }
        Ok(())
    }

    async fn apply_entered(&self, entries: Vec<EntryResponder<TypeConfig<R>>>) -> io::Result<()> {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
        self.prefetch(&entries).await;
        let mut responders = responders.into_iter();
        let (mut next, mut count, mut wait) = (0, entries.len(), None);
        while next < entries.len() {
            match self.apply_at_once(&entries[next..next + count]).await {
                Ok(answers) => {
                    assert_eq!(answers.len(), count, "every applied entry has one response");
                    (next, count) = (next + count, entries.len() - next - count);
                    for (applied, responder) in answers.into_iter().zip(&mut responders) {
                        if let Some(responder) = responder {
                            responder.send(applied);
                        }
                    }
                }
                // The earlier entries may free the space that a later one needs.
                Err(ApplyError::NoSpace(_)) if count > 1 => count /= 2,
                // Committed entries are applied once there is space again: a full disk fails no replica (P10).
                Err(ApplyError::NoSpace(_)) if self.may_wait() => {
                    wait.get_or_insert_with(|| Wait::begin(self, entries[next].log_id.index()));
                    self.log.runtime().sleep(FULL_PAUSE).await;
                }
                Err(ApplyError::NoSpace(error)) => {
                    self.lacks_space.store(true, Ordering::Release);
                    return Err(io::Error::other(error));
                }
                Err(ApplyError::Failed(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Whether apply may wait for space: not before the replica is open, when nothing can free any, and not during
    /// shutdown.
    fn may_wait(&self) -> bool {
        let is = |flag: &AtomicBool| flag.load(Ordering::Acquire);
        is(&self.in_use) && !is(&self.ended) && !self.log.is_leaving()
    }

    async fn apply_at_once(&self, entries: &[Entry]) -> Result<Vec<GroupApplied>, ApplyError> {
        let _turn = self.shared.turn().await;
        self.not_ended()?;
        let mut record = self.record();
        let (before, members) = (record.applied, *record.membership.log_id());
        let answers = self.commit(entries, &mut record)?;
        assert_eq!(
            record.applied,
            entries.last().map(|entry| entry.log_id),
            "a commit records its last entry as applied"
        );
        // A start that has lost its log relies on the stored memberships, and a recovery on the master's state.
        let is_urgent = self.group == GroupId::MASTER
            || before.is_none()
            || *record.membership.log_id() != members;
        let replaced = std::mem::replace(&mut *self.record.lock(), record);
        assert_eq!(
            replaced.applied, before,
            "only the holder of the commit lock advances the applied entry"
        );
        let (entries, bytes) = (entries.len(), entries.iter().map(entry_bytes).sum());
        self.shared.note_change(match is_urgent {
            true => Change::Urgent,
            false => Change::Logged { entries, bytes },
        });
        Ok(answers)
    }

    /// Commits some entries, together with the applied ID and the membership.
    fn commit(
        &self,
        entries: &[Entry],
        record: &mut ReplicaRecord,
    ) -> Result<Vec<GroupApplied>, ApplyError> {
        let failed = |error| match error {
            StoreError::Disk(DiskError::Full) => ApplyError::NoSpace(error),
            error => ApplyError::Failed(self.failed(error)),
        };
        let mut batch = self.shared.db().begin().map_err(failed)?;
        let state = batch.lineage(record.lineage).map_err(failed)?;
        let mut kv = BatchKv::new(state, record.holding());
        let mut due = Vec::new();
        let mut answers = Vec::with_capacity(entries.len());
        for entry in entries {
            let applied = self.apply_one(&mut kv, entry, record, &mut due);
            if let Some(failure) = kv.failure() {
                // Damage that the state machine ignored must not reach a response.
                return Err(failed(failure));
            }
            answers.push(applied?);
        }
        let inodes = kv.inodes();
        let now = self.log.runtime().now().mono;
        self.shared.timeline().note_files(kv.files(), now);
        drop(kv);
        let born = due
            .iter()
            .map(|due| self.create_child(&mut batch, record, due));
        let born = born.collect::<Result<Vec<_>, _>>().map_err(failed)?;
        let bytes = record.encode();
        let set = batch.set_group(self.group, record.applied_index(), &bytes);
        set.map_err(failed)?;
        batch.commit().map_err(failed)?;
        self.inodes.changed(&inodes);
        self.scale.note(entries.iter().map(entry_bytes).sum());
        for (due, is_created) in due.into_iter().zip(born) {
            self.publish_child(record, due, is_created);
        }
        Ok(answers)
    }

    /// Reduces the replica to its part of a split, and returns the child regions.
    fn split(
        &self,
        kv: &mut BatchKv<'_, R::Dir>,
        split: &Split,
        record: &mut ReplicaRecord,
    ) -> io::Result<Vec<ChildRegion>> {
        let members = record.membership.membership();
        if !children::fits(split, members) {
            return Ok(Vec::new());
        }
        let Some(pieces) = self.machine.split(kv, split).map_err(io::Error::other)? else {
            return Ok(Vec::new());
        };
        record.share = kv.cut_to(pieces.kept).share;
        let due = |newborn| ChildRegion {
            newborn,
            members: members.clone(),
        };
        Ok(pieces.born.into_iter().map(due).collect())
    }

    fn apply_one(
        &self,
        kv: &mut BatchKv<'_, R::Dir>,
        entry: &Entry,
        record: &mut ReplicaRecord,
        due: &mut Vec<ChildRegion>,
    ) -> io::Result<GroupApplied> {
        assert!(
            record
                .applied
                .is_none_or(|applied| applied.index() < entry.log_id.index()),
            "an entry is applied once, in order"
        );
        let previous = record.applied.replace(entry.log_id);
        match &entry.payload {
            EntryPayload::Blank => Ok(GroupApplied::Nothing),
            EntryPayload::Normal(command) => {
                if let Some(split) = command.split().map_err(io::Error::other)? {
                    due.extend(self.split(kv, &split, record)?);
                    return Ok(GroupApplied::Nothing);
                }
                kv.next_entry(self.group, entry.log_id.index(), command.extent);
                let applied = self
                    .machine
                    .apply_after(kv, command, previous, entry.log_id);
                applied.map_err(io::Error::other)
            }
            EntryPayload::Membership(membership) => {
                record.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                Ok(GroupApplied::Nothing)
            }
        }
    }
}
