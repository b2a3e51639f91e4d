//! Barriers, and other ways to wait for the log.
//!
//! Two checks keep a replica safe while appends are staged: no entry is acknowledged before it is durable, and none is
//! applied before it is in the index.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::channel::oneshot;
use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_store::wal::{LogError, Standing};

use super::{FULL_PAUSE, LogState, SharedLog, Waiter};
use crate::types::{LogId, log_id};

/// Receives the result of a wait.
type Completion = oneshot::Receiver<Result<(), LogError>>;

impl<R: Runtime> SharedLog<R> {
    /// Waits until all earlier appends are durable (rule 4), except those that wait for space.
    ///
    /// # Errors
    /// If the log has failed. `Full` if it has just run out of space: retry.
    pub async fn barrier(&self) -> Result<(), LogError> {
        let completion = self.log_state().barrier()?;
        self.inner.work.notify();
        self.inner.bulk_work.notify();
        completion.await.unwrap_or(Err(LogError::Poisoned))
    }

    /// The last index of each group, through which its log is durable when this returns (rule 4). Entries that wait for
    /// space are left out, since it takes a checkpoint to free it.
    ///
    /// # Errors
    /// As [`Self::barrier`].
    pub async fn synced_through(&self) -> Result<BTreeMap<GroupId, u64>, LogError> {
        self.synced_through_in(None).await
    }

    /// As [`Self::synced_through`], for some groups or all.
    pub(crate) async fn synced_through_in(
        &self,
        groups: Option<&[GroupId]>,
    ) -> Result<BTreeMap<GroupId, u64>, LogError> {
        let (last, completion) = {
            // Under one lock, so that the barrier covers exactly these indexes.
            let mut log_state = self.log_state();
            (log_state.last_indexes(groups), log_state.barrier()?)
        };
        self.inner.work.notify();
        self.inner.bulk_work.notify();
        completion.await.unwrap_or(Err(LogError::Poisoned))?;
        Ok(last)
    }

    /// Waits until an entry and all before it are durable here. Returns false if it is not in the log. A follower
    /// checks this before it acknowledges: openraft takes a flushed vote for a flush of all earlier appends, but a vote
    /// overtakes appends that wait for space.
    ///
    /// # Errors
    /// When the log has failed.
    pub async fn is_durable(&self, group: GroupId, id: LogId) -> Result<bool, LogError> {
        loop {
            let completion = {
                let mut log_state = self.log_state();
                if let Some(failure) = &log_state.failure {
                    return Err(failure.clone());
                }
                let term = id.committed_leader_id().term;
                match log_state.index.standing(group, id.index(), term) {
                    Standing::Durable => return Ok(true),
                    Standing::Queued(ticket) => {
                        let (sender, completion) = oneshot::channel();
                        log_state.wait(ticket, Waiter::Oneshot(sender));
                        Some(completion)
                    }
                    Standing::Unknown if !log_state.is_staged(group, id.index(), term) => {
                        return Ok(false);
                    }
                    Standing::Unknown => log_state.behind_staged()?,
                }
            };
            self.wait_for_staged(completion).await?;
        }
    }

    /// Waits until a group's entries up to `index` are in the index, and returns the first one that is not. State that
    /// is ahead of the log cannot be checkpointed (rule 4), and only checkpoints free space in the log.
    ///
    /// # Errors
    /// When the log has failed.
    pub(crate) async fn entered(&self, group: GroupId, index: u64) -> Result<u64, LogError> {
        loop {
            let completion = {
                let mut log_state = self.log_state();
                let first = log_state.staged_entries.get(&group);
                let first = first.and_then(|staged| staged.first_key_value());
                let before = first.map_or(u64::MAX, |(first, _)| *first);
                if before > index {
                    return Ok(before);
                }
                log_state.behind_staged()?
            };
            self.wait_for_staged(completion).await?;
        }
    }

    /// Limits a leader's commit index to the entries in the index; a later heartbeat commits the rest. An apply that
    /// waits for space would block openraft's purges, and the installation of a snapshot.
    pub(crate) fn to_apply(&self, group: GroupId, committed: Option<LogId>) -> Option<LogId> {
        let term = committed?.committed_leader_id().term;
        let entries = self
            .log_state()
            .index
            .group(group)
            .and_then(|log| log.entries);
        // Of two entries of one term the earlier is in every log that has the later (Raft's log matching property).
        match entries.filter(|entries| entries.last_term == term) {
            Some(entries) => committed.min(Some(log_id(term, entries.last))),
            None => committed,
        }
    }

    async fn wait_for_staged(&self, completion: Option<Completion>) -> Result<(), LogError> {
        self.inner.work.notify();
        self.inner.bulk_work.notify();
        if self.inner.stopped.load(Ordering::Acquire) {
            return Err(LogError::Poisoned);
        }
        if let Some(completion) = completion {
            match completion.await.unwrap_or(Err(LogError::Poisoned)) {
                Ok(()) => return Ok(()),
                Err(LogError::Full) => {}
                Err(error) => return Err(error),
            }
        }
        self.runtime().sleep(FULL_PAUSE).await;
        Ok(())
    }
}

impl<R: Runtime> LogState<R> {
    fn is_staged(&self, group: GroupId, index: u64, term: u64) -> bool {
        let entry = self
            .staged_entries
            .get(&group)
            .and_then(|here| here.get(&index));
        entry.is_some_and(|entry| entry.term == term)
    }

    /// A barrier after the staged appends; `None` if they wait for space.
    fn behind_staged(&mut self) -> Result<Option<Completion>, LogError> {
        if self.is_out_of_space {
            return Ok(None);
        }
        self.barrier().map(Some)
    }

    pub(super) fn barrier(&mut self) -> Result<Completion, LogError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        debug_assert!(
            self.staged_entries
                .values()
                .all(|entries| !entries.is_empty()),
            "only groups with staged entries are listed"
        );
        let (sender, completion) = oneshot::channel();
        if self.staged_entries.is_empty() || self.is_out_of_space {
            self.wait(self.last_ticket, Waiter::Oneshot(sender));
        } else {
            // An empty append, which follows all staged ones.
            self.stage(GroupId::MASTER, Vec::new(), Waiter::Oneshot(sender));
        }
        Ok(completion)
    }

    /// The last index of each group that [`Self::barrier`] waits for.
    fn last_indexes(&self, groups: Option<&[GroupId]>) -> BTreeMap<GroupId, u64> {
        let last = |group: GroupId| {
            let state = self.index.group(group)?;
            let entries = state.entries.map(|entries| entries.last);
            let staged = self.staged_entries.get(&group);
            let staged = staged
                .filter(|_| !self.is_out_of_space)
                .and_then(|staged| staged.last_key_value())
                .map(|(last, _)| *last);
            let purged = state.purged.map(|(index, _)| index);
            Some((group, staged.or(entries).or(purged)?))
        };
        let groups = groups.map_or_else(|| self.index.group_ids().collect(), <[_]>::to_vec);
        groups.into_iter().filter_map(last).compact_collect()
    }

    /// Fails the waiting barriers with `Full`, because one may belong to the checkpoint that frees space.
    pub(super) fn refuse_barriers(&mut self) {
        let staged = self.staged.iter_mut();
        let ready = self.ready.iter_mut().map(|stored| &mut stored.append);
        let barriers = staged.chain(ready).filter(|one| one.entries.is_empty());
        let waiters: Vec<_> = barriers.filter_map(|one| one.waiter.take()).collect();
        for waiter in waiters {
            waiter.complete(Err(LogError::Full));
        }
    }
}
