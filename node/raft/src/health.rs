//! Collects a node's disk faults (P10).
//!
//! Code that meets a fault reports it here and fails. A fault concerns either one replica or the whole node. The
//! server's disk fault handler acts on the reports.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_net::notify::Notify;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::time::Instant;
use polyfs_store::disk::DiskError;
use polyfs_store::state::StoreError;
use polyfs_store::wal::LogError;
use thiserror::Error;

/// Why a node stops by itself. It serves nothing more, and its process must exit.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NodeFailure {
    /// A write or sync failed, so the stored state is unknown (P10).
    #[error("the disk failed: {0}. Check the disk; the next start verifies the stored data")]
    Poisoned(String),
    /// Data that belongs to no single replica is damaged.
    #[error(
        "stored data is damaged: {0}; keep the directory, and restart with an empty one to rebuild from the other nodes, or restore a backup if there are none"
    )]
    Corrupt(String),
    /// A group's only voter is damaged.
    #[error(
        "stored data of {group} is damaged: {what}. This node is the group's only voter; keep the directory, and restore it from a backup or use `polyfs salvage --data DIR --to OUT`"
    )]
    OnlyVoter {
        /// The group.
        group: GroupId,
        /// What is damaged.
        what: String,
    },
}

/// A node's fault reports. Cheap to clone.
#[derive(Clone, Default)]
pub struct Health {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    state: Mutex<State>,
    news: Notify,
    over: Notify,
}

/// Why a replica must be retired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The replica's group.
    pub group: GroupId,
    /// What was found.
    pub what: String,
    /// The replica that a leader found to have lost entries; `None` for damage that was found locally.
    pub reported_by_leader: Option<ReplicaId>,
}

/// The most chunks under repair. Further ones are reported again by the next read.
const REPAIRS_MAX: usize = 16;
/// The most chunks that are remembered as lost. A read of another one waits for a further attempt at its repair.
const LOST_MAX: usize = 1024;

/// A damaged chunk that a peer may be able to supply.
struct Repair {
    error: StoreError,
    /// A client has tried to read it here.
    is_needed: bool,
    is_begun: bool,
}

#[derive(Default)]
struct State {
    repairs: SortedMap<(GroupId, Vec<u8>), Repair>,
    /// The chunks whose last repair found no intact copy, latest first.
    lost: VecDeque<(GroupId, Vec<u8>)>,
    damage: SortedMap<(GroupId, Option<ReplicaId>), String>,
    /// Damage that was found while reading a snapshot. No client needs those bytes from this replica.
    snapshot_damage: BTreeMap<GroupId, String>,
    diverged: BTreeMap<(GroupId, Option<ReplicaId>), String>,
    leader_refused: Option<Instant>,
    end: Option<NodeFailure>,
    silent: bool,
}

/// Whether the error concerns only the replica that met it.
fn is_damage(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Corrupt { .. } | StoreError::CorruptExtent(_) | StoreError::ExtentGone(_)
    )
}

impl Health {
    /// Reports that a group's replica here has corrupt data.
    pub fn corrupt(&self, group: GroupId, what: &str) {
        self.damaged((group, None), what.to_owned());
    }

    /// Reports that a replica here lacks an entry that it has acknowledged, according to its leader.
    pub(crate) fn promise_broken(&self, group: GroupId, replica: ReplicaId, index: u64) {
        let what = format!("the log: acknowledged entry {index} is missing");
        self.damaged((group, Some(replica)), what);
    }

    /// A replica has diverged from its group and is to be set aside; `None` means the group's current replica.
    pub fn diverged(&self, group: GroupId, replica: Option<ReplicaId>, reason: String) {
        self.inner
            .state
            .lock()
            .diverged
            .insert((group, replica), reason);
        self.inner.news.notify();
    }

    /// Removes and returns the reports of diverged replicas.
    pub fn take_diverged(&self) -> BTreeMap<(GroupId, Option<ReplicaId>), String> {
        std::mem::take(&mut self.inner.state.lock().diverged)
    }

    /// A replica has refused a leader whose log conflicts with its own.
    pub(crate) fn leader_refused(&self, now: Instant) {
        self.inner.state.lock().leader_refused = Some(now);
    }

    /// When a replica last refused a leader whose log conflicts with its own.
    pub fn last_leader_refusal(&self) -> Option<Instant> {
        self.inner.state.lock().leader_refused
    }

    /// A replica is to be retired.
    pub fn damaged(&self, who: (GroupId, Option<ReplicaId>), what: String) {
        let mut state = self.inner.state.lock();
        state.damage.entry(who).or_insert(what);
        drop(state);
        self.inner.news.notify();
    }

    /// Reports that the node must stop. The first reason is kept.
    pub fn end(&self, why: NodeFailure) {
        let mut state = self.inner.state.lock();
        if state.end.is_none() {
            tracing::warn!(%why, "node is stopping");
            state.end = Some(why);
        }
        drop(state);
        self.inner.news.notify();
    }

    /// Reports that the failed node has stopped and has recorded what it could.
    pub fn silent(&self) {
        self.inner.state.lock().silent = true;
        self.inner.over.notify();
    }

    /// Reports a failure of the state database or data files during a group's work.
    pub fn store_failed(&self, group: GroupId, error: &StoreError) {
        match is_damage(error) {
            true => self.corrupt(group, &error.to_string()),
            false => self.node_failed(error),
        }
    }

    /// Reports a failure to read a chunk's pages. `is_needed` is set if a client waits for them.
    pub(crate) fn chunk_failed(
        &self,
        group: GroupId,
        key: &[u8],
        error: &StoreError,
        is_needed: bool,
    ) {
        let StoreError::Corrupt { what, .. } = error else {
            return self.store_failed(group, error);
        };
        let mut state = self.inner.state.lock();
        if state.repairs.len() < REPAIRS_MAX {
            let repair = state
                .repairs
                .entry((group, key.to_vec()))
                .or_insert_with(|| {
                    tracing::warn!(%group, %what, "found corrupt file data; asking peers for a copy");
                    Repair {
                        error: error.clone(),
                        is_needed,
                        is_begun: false,
                    }
                });
            repair.is_needed |= is_needed;
        }
        drop(state);
        self.inner.news.notify();
    }

    /// Returns the damaged chunks that were reported since the last call. Each needs an [`Self::end_repair`].
    pub fn begin_repairs(&self) -> Vec<(GroupId, Vec<u8>)> {
        let mut new = Vec::new();
        for (chunk, repair) in &mut self.inner.state.lock().repairs {
            if !std::mem::replace(&mut repair.is_begun, true) {
                new.push(chunk.clone());
            }
        }
        new
    }

    /// Records whether a chunk under repair has no intact copy. Returns whether a client has tried to read it.
    pub fn set_lost(&self, group: GroupId, key: &[u8], is_lost: bool) -> bool {
        let (mut state, chunk) = (self.inner.state.lock(), (group, key.to_vec()));
        let is_needed = state.repairs.get(&chunk).is_some_and(|it| it.is_needed);
        state.lost.retain(|it| *it != chunk);
        if is_lost {
            state.lost.push_front(chunk);
            state.lost.truncate(LOST_MAX);
        }
        is_needed
    }

    pub(crate) fn is_lost(&self, group: GroupId, key: &[u8]) -> bool {
        let state = self.inner.state.lock();
        state.lost.iter().any(|it| it.0 == group && it.1 == key)
    }

    /// Ends a chunk's repair. If it has failed, the whole replica counts as damaged.
    pub fn end_repair(&self, group: GroupId, key: Vec<u8>, is_repaired: bool) {
        let repair = self.inner.state.lock().repairs.remove(&(group, key));
        match repair.filter(|_| !is_repaired) {
            Some(repair) if repair.is_needed => self.store_failed(group, &repair.error),
            Some(repair) => self.source_failed(group, &repair.error),
            None => {}
        }
    }

    /// Reports a failed read that no client waits for, as of a snapshot. The group may need this replica's vote.
    pub fn source_failed(&self, group: GroupId, error: &StoreError) {
        if !is_damage(error) {
            return self.node_failed(error);
        }
        self.inner
            .state
            .lock()
            .snapshot_damage
            .insert(group, error.to_string());
        self.inner.news.notify();
    }

    /// Removes and returns the damage that was found while reading snapshots.
    pub fn take_snapshot_damage(&self) -> BTreeMap<GroupId, String> {
        std::mem::take(&mut self.inner.state.lock().snapshot_damage)
    }

    /// Reports a failure of the state database or data files that concerns the whole node.
    pub fn node_failed(&self, error: &StoreError) {
        match error {
            StoreError::CorruptDatabase(what) => {
                self.end(NodeFailure::Corrupt(format!("the state database: {what}")));
            }
            StoreError::Corrupt { .. }
            | StoreError::CorruptExtent(_)
            | StoreError::ExtentGone(_)
            | StoreError::CorruptRecord(_) => self.end(NodeFailure::Corrupt(error.to_string())),
            StoreError::Poisoned(why) => self.end(NodeFailure::Poisoned(why.clone())),
            StoreError::Disk(DiskError::Full) => {}
            StoreError::Disk(error) => self.end(NodeFailure::Poisoned(error.to_string())),
            StoreError::CheckpointAheadOfLog { .. }
            | StoreError::BatchFailed
            | StoreError::DataShort
            | StoreError::Database(_)
            | StoreError::Decode(_) => {}
        }
    }

    /// Reports a failure of the log during a group's work.
    pub fn log_failed(&self, group: GroupId, error: &LogError) {
        match error {
            LogError::Damaged { .. } => self.corrupt(group, &format!("the log: {error}")),
            // A replica that cannot read its log has stopped, and would keep the log from being purged for all others.
            LogError::Disk(_) => self.end(NodeFailure::Poisoned(format!("the log: {error}"))),
            LogError::Poisoned
            | LogError::Full
            | LogError::TooLarge { .. }
            | LogError::NotFound { .. }
            | LogError::BootBehind { .. }
            | LogError::Corrupt
            | LogError::Newer { .. }
            | LogError::Config(_) => {}
        }
    }

    /// Why the node is stopping, if it is.
    #[must_use]
    pub fn ended(&self) -> Option<NodeFailure> {
        self.inner.state.lock().end.clone()
    }

    /// Removes and returns the reports of replicas that must be retired.
    pub fn take_damage(&self) -> Vec<Damage> {
        let damage = std::mem::take(&mut self.inner.state.lock().damage);
        // A leader's reports come first, since they are more reliable than the local state.
        let reports = damage.into_iter().rev();
        reports
            .map(|((group, reported_by_leader), what)| Damage {
                group,
                what,
                reported_by_leader,
            })
            .collect()
    }

    /// Removes and returns the damage of a group whose replica could not be opened.
    pub fn take_damage_of(&self, group: GroupId) -> Option<String> {
        self.inner.state.lock().damage.remove(&(group, None))
    }

    /// Waits for new reports. Only one task may wait.
    pub async fn news(&self) {
        self.inner.news.notified().await;
    }

    /// Waits until the node has stopped after a fault and its process may exit. Only one task may wait.
    pub async fn over(&self) -> NodeFailure {
        loop {
            let end = {
                let state = self.inner.state.lock();
                state.end.clone().filter(|_| state.silent)
            };
            if let Some(end) = end {
                return end;
            }
            self.inner.over.notified().await;
        }
    }
}
