//! The durable marks on replicas whose disk has failed (P1, P10).
//!
//! A retired replica never serves again. A suspect replica serves until the master replaces it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::CompactCollect as _;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_raft::replica::Replica;
use polyfs_raft::retired::{Mark, Marked};
use polyfs_raft::store::Found;
use polyfs_raft::{checksummed_file, retired};
use polyfs_schema::ids::{GroupId, ReplicaId};

use crate::context::Context;
use crate::error::NodeError;
use crate::groups::Groups;

/// The retired and the suspect replicas of a node.
pub(crate) struct ReplicaMarks<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    retired: Mutex<Marked>,
    /// Replicas under which a sync failed, or in which a scrub found damage.
    suspect: Mutex<Marked>,
}

impl<R: Runtime> ReplicaMarks<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        found: &Found,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            retired: Mutex::new(found.retired.clone()),
            suspect: Mutex::new(found.suspect.clone()),
        })
    }

    /// Retires replicas in memory only.
    pub(super) fn add_retired(
        &self,
        replicas: impl IntoIterator<Item = ((GroupId, ReplicaId), String)>,
    ) {
        self.retired.lock().extend(replicas);
    }

    /// Removes the mark of a suspect replica that was destroyed.
    pub(super) async fn clear_suspect(
        self: &Arc<Self>,
        group: GroupId,
        id: ReplicaId,
    ) -> Result<(), NodeError> {
        let left = {
            let mut suspect = self.suspect.lock();
            suspect.remove(&(group, id));
            suspect.clone()
        };
        self.write_suspects(left).await
    }

    /// The retired replicas, each with the reason.
    pub(crate) fn lost(&self) -> BTreeMap<(GroupId, ReplicaId), String> {
        self.retired.lock().clone()
    }

    pub(super) fn is_retired(&self, group: GroupId, id: ReplicaId) -> bool {
        self.retired.lock().contains_key(&(group, id))
    }

    /// Whether a replica is suspect: it serves, but must be replaced.
    pub(crate) fn is_suspect(&self, group: GroupId, id: ReplicaId) -> bool {
        self.suspect.lock().contains_key(&(group, id))
    }

    /// Retires a replica durably and permanently.
    pub(super) async fn retire(
        self: &Arc<Self>,
        group: GroupId,
        id: ReplicaId,
        what: &str,
    ) -> Result<(), NodeError> {
        tracing::warn!(name: LogEvent::ReplicaRetired.name(), %group, replica = %id, what, "replica is damaged and was retired; its data is kept, and any other replicas serve until it is replaced");
        let who = (group, id);
        self.retired.lock().insert(who, what.to_owned());
        self.write_retired().await
    }

    pub(super) async fn write_retired(self: &Arc<Self>) -> Result<(), NodeError> {
        let node = Arc::clone(self);
        let written = self.context.runtime().blocking(Lane::Checkpoint, move || {
            // Read on the lane, so that an older list cannot overwrite a newer one.
            let mark = node.retired.lock().clone();
            let reserve = node.context.state().reserve();
            let write = || retired::write(&*node.context.dir(), Mark::Retired, &mark);
            checksummed_file::with_reserve(reserve, write)
        });
        Ok(written.await?)
    }

    /// Marks an opened replica as suspect if a sync failed before this start. Returns whether it is suspect.
    pub(super) fn check_suspect(&self, opened: &Replica<R>, found: &Found) -> bool {
        let (group, replica) = (opened.group(), opened.id());
        let mut suspect = self.suspect.lock();
        if let Some(why) = &found.poisoned {
            tracing::warn!(name: LogEvent::ReplicaSuspected.name(), %group, %replica, why, "a sync failed before this start; the replica passed verification and serves until it is replaced");
            suspect.insert((group, replica), why.clone());
        }
        suspect.contains_key(&(group, replica))
    }

    /// Saves the suspect replicas after verification, and then removes the POISON file.
    pub(super) async fn save_suspects(self: &Arc<Self>, found: &Found) -> Result<(), NodeError> {
        let held: BTreeSet<_> = {
            let records = self.context.state().records()?;
            let held = records.into_iter();
            held.map(|(group, record)| (group, record.replica))
                .compact_collect()
        };
        let suspect = {
            let mut suspect = self.suspect.lock();
            suspect.retain(|id, _| held.contains(id));
            suspect.clone()
        };
        // Always written after a failed sync, since the list may be damaged.
        if found.poisoned.is_some() || suspect != found.suspect {
            self.write_suspects(suspect).await?;
        }
        if let Some(why) = &found.poisoned {
            tracing::info!(
                why,
                "a sync failed before this start; everything here was verified"
            );
            retired::clear_poison(&*self.context.dir())?;
        }
        Ok(())
    }

    /// The child of a split shares its parent's data, so it is suspect if the parent is.
    pub(super) async fn inherit_suspicion(
        self: &Arc<Self>,
        parent: GroupId,
        born: (GroupId, ReplicaId),
    ) -> Result<(), NodeError> {
        let why = self.groups.replica(parent).and_then(|held| {
            let suspect = self.suspect.lock();
            suspect.get(&(parent, held.id())).cloned()
        });
        match why {
            Some(why) => self.mark_suspect(born, why).await,
            None => Ok(()),
        }
    }

    /// Marks a replica as suspect: it serves, but must be replaced.
    pub(super) async fn mark_suspect(
        self: &Arc<Self>,
        who: (GroupId, ReplicaId),
        why: String,
    ) -> Result<(), NodeError> {
        let all = {
            let mut suspect = self.suspect.lock();
            suspect.insert(who, why);
            suspect.clone()
        };
        self.write_suspects(all).await
    }

    async fn write_suspects(self: &Arc<Self>, suspect: Marked) -> Result<(), NodeError> {
        let node = Arc::clone(self);
        let written = self.context.runtime().blocking(Lane::Checkpoint, move || {
            let reserve = node.context.state().reserve();
            let write = || retired::write(&*node.context.dir(), Mark::Suspect, &suspect);
            checksummed_file::with_reserve(reserve, write)
        });
        Ok(written.await?)
    }

    /// P1: refuses a retired ID, and drops the group's old log records before a new replica is created.
    pub(super) async fn prepare_to_create(
        self: &Arc<Self>,
        group: GroupId,
        id: ReplicaId,
    ) -> Result<(), NodeError> {
        let lost = self.lost();
        if lost.contains_key(&(group, id)) {
            return Err(NodeError::Retired(group, id));
        }
        if lost.keys().any(|(of, _)| *of == group) {
            self.write_retired().await?;
        }
        // This also covers an interrupted destruction: without a replica, the group's records are void.
        self.context.log().forget_group(group)?;
        Ok(())
    }

    /// Drops the log records of retired replicas when the log is short of space. Their state is kept.
    pub(super) async fn drop_lost_logs(self: &Arc<Self>) {
        let lost = |group: &GroupId| {
            self.groups.group(*group).is_none() && self.lost().keys().any(|(of, _)| of == group)
        };
        let holders = self.context.log().holders().into_iter();
        let lost: Vec<_> = holders.filter(lost).collect();
        // The mark comes first: a start that found neither records nor a mark would treat the state as sound (P1).
        if !lost.is_empty() && self.write_retired().await.is_ok() {
            for group in lost {
                tracing::warn!(%group, "log is short of space; dropping a lost replica's records and keeping its state");
                // A failed log needs no space.
                let _ = self.context.log().forget_group(group);
            }
        }
    }
}
