//! Creates, starts and destroys replicas. The ID of a destroyed replica is never used again (P1).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime as _;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::state::{Gone, Machine, gone};
use polyfs_raft::store::Found;
use polyfs_schema::ids::{GroupId, Lineage, ReplicaId};
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::limits::RAFT_HEARTBEAT;
use polyfs_schema::stored::Stored as _;
use polyfs_store::wal::Record;

use crate::context::Context;
use crate::error::NodeError;
use crate::group::{Group, GroupServices};
use crate::groups::Groups;
use crate::replicas::marks::ReplicaMarks;
use crate::rollback::{Monitor, quarantine};

/// How long a Raft core gets to stop before its worker is ended. On a full disk it may wait for the log for seconds.
const CORE_STOP_MAX: Duration = Duration::from_secs(10);

/// Selects the state machine of a group.
pub type Machines = Arc<dyn Fn(GroupId) -> Arc<dyn Machine> + Send + Sync>;

/// Creates and destroys the replicas of a node.
pub(crate) struct Lifecycle<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    marks: Arc<ReplicaMarks<R>>,
    rollback: Arc<Monitor<R>>,
    machines: Machines,
    services: GroupServices<R>,
}

impl<R: Runtime> Lifecycle<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        marks: &Arc<ReplicaMarks<R>>,
        rollback: &Arc<Monitor<R>>,
        machines: Machines,
        services: GroupServices<R>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            marks: Arc::clone(marks),
            rollback: Arc::clone(rollback),
            machines,
            services,
        })
    }

    /// The state machine of a group.
    pub(super) fn machine(&self, group: GroupId) -> Arc<dyn Machine> {
        (self.machines)(group)
    }

    /// Starts the group of an open replica, and adds it to the table.
    pub(super) fn start_group(&self, replica: Replica<R>, machine: Arc<dyn Machine>) {
        let id = replica.group();
        let group = Group::start(
            self.context.runtime(),
            replica,
            machine,
            self.services.clone(),
        );
        let mut table = self.groups.lock();
        if self.context.is_stopped() {
            // The shutdown has emptied the table, so nothing else would close this replica.
            group.stop();
            self.context
                .runtime()
                .spawn(async move { group.replica().close().await });
        } else {
            table.insert(id, group);
        }
    }

    /// [`Self::start_group`] for the child of a split.
    pub(super) fn start_child(
        &self,
        parent: GroupId,
        replica: Replica<R>,
        machine: Arc<dyn Machine>,
    ) {
        self.rollback.note_child(parent, &replica);
        self.start_group(replica, machine);
    }

    /// Creates a replica durably. Only a bootstrap, a split or a directive does that, never a Raft message (P1). `fill`
    /// writes its initial state, which must be equal on all replicas of a bootstrap.
    pub(crate) async fn create_replica(
        &self,
        group: GroupId,
        id: ReplicaId,
        fill: impl FnOnce(&mut dyn Kv) -> Result<(), KvError> + Send,
    ) -> Result<Replica<R>, NodeError> {
        self.create_from(group, id, |lineage| ReplicaRecord::blank(id, lineage), fill)
            .await
    }

    /// [`Self::create_replica`] with any first record.
    pub(super) async fn create_from(
        &self,
        group: GroupId,
        id: ReplicaId,
        record: impl FnOnce(Lineage) -> ReplicaRecord + Send,
        fill: impl FnOnce(&mut dyn Kv) -> Result<(), KvError> + Send,
    ) -> Result<Replica<R>, NodeError> {
        if self.groups.replica(group).is_some() {
            return Err(NodeError::Exists(group));
        }
        self.marks.prepare_to_create(group, id).await?;
        // The history of the master that ordered the replica must become durable with it.
        self.rollback.save().await?;
        let replicas = self.context.replica_context();
        let record = record(Lineage(self.context.runtime().random()));
        replicas.state.create(group, &record, fill).await?;
        let bytes: Bytes = record.replica.to_stored().into();
        replicas
            .log
            .push_durably(Record::Create { group, bytes })
            .await?;
        replicas.state.checkpoint(&replicas.log).await?;
        let machine = self.machine(group);
        let replica = Replica::open(replicas, group, record, Arc::clone(&machine), true).await?;
        self.start_group(replica.clone(), machine);
        Ok(replica)
    }

    /// Creates an empty replica, unless that ID was destroyed here (P1): the directive may be late.
    pub(super) async fn create_blank(
        self: &Arc<Self>,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), NodeError> {
        if self.was_destroyed(group, replica)? {
            return Ok(());
        }
        self.replace_suspect(group, replica).await?;
        if self.groups.replica(group).is_some()
            || self.context.state().pending_children().has(group)
        {
            return Ok(());
        }
        self.create_replica(group, replica, |_| Ok(())).await?;
        Ok(())
    }

    /// P10: destroys a suspect replica whose successor is to be created here.
    async fn replace_suspect(
        self: &Arc<Self>,
        group: GroupId,
        to: ReplicaId,
    ) -> Result<(), NodeError> {
        let Some(held) = self.groups.replica(group).map(|held| held.id()) else {
            return Ok(());
        };
        if held >= to || !self.marks.is_suspect(group, held) {
            return Ok(());
        }
        self.destroy_replica(group, held).await?;
        self.marks.clear_suspect(group, held).await
    }

    /// Destroys a replica: its state and log are deleted, and its ID is never used again (P1). After a crash, the next
    /// start completes the deletion.
    pub(crate) async fn destroy_replica(
        self: &Arc<Self>,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), NodeError> {
        let held = {
            let mut groups = self.groups.lock();
            match groups.get(&group) {
                Some(held) if held.replica().id() == replica => groups.remove(&group),
                Some(_) | None => None,
            }
        };
        let Some(held) = held else { return Ok(()) };
        held.stop();
        // A leader may still be sending to it. openraft must first respond to what it has received, or it logs errors.
        held.replica().fall_silent();
        self.context.runtime().sleep(RAFT_HEARTBEAT).await;
        // Ending the state stops openraft's worker, which a running core reports as fatal. So the core stops first,
        // unless it waits for that worker.
        let mut closing = Box::pin(held.replica().close());
        let closed = R::Async::timeout(CORE_STOP_MAX, &mut closing).await;
        held.replica().state().end();
        if closed.is_err() {
            closing.await;
        }
        held.replica().drop_staged().await;
        quarantine::keep_if_unverified(&self.rollback, held.replica()).await?;
        self.erase(group, &held.replica().state().record()).await
    }

    /// Deletes the state and the log of a closed replica.
    pub(super) async fn erase(
        self: &Arc<Self>,
        group: GroupId,
        ended: &ReplicaRecord,
    ) -> Result<(), NodeError> {
        let replicas = self.context.replica_context();
        replicas.lull.forget(group);
        let (replica, holding) = (ended.replica, ended.holding());
        let note = |gone: &mut Gone| {
            gone.replicas.insert(group, replica);
            gone.lineages.extend(holding.lineages());
        };
        replicas
            .state
            .remove(group, Gone::NAME, gone::changed(note))
            .await?;
        // The state goes first, because a state without its log would have forgotten its vote. Nothing retries an
        // abandoned deletion, so this waits for space.
        let wanted = || !self.context.is_stopped();
        replicas
            .state
            .checkpoint_in_time(&replicas.log, wanted)
            .await?;
        replicas.log.forget_group_durably(group).await?;
        for lineage in holding.lineages() {
            self.context
                .runtime()
                .spawn(Arc::clone(self).delete_lineage(lineage));
        }
        Ok(())
    }

    /// Whether a replica, or a later one of its group, was destroyed here.
    pub(crate) fn was_destroyed(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<bool, NodeError> {
        Ok(self.tombstones()?.has(group, replica))
    }

    /// Removes the tombstone of a group that no longer exists. Recovery needs those of retired replicas, to avoid their IDs.
    pub(super) async fn forget_tombstone(&self, group: GroupId) -> Result<(), NodeError> {
        if self.marks.lost().keys().any(|(of, _)| *of == group) {
            return Ok(());
        }
        let forget = |gone: &mut Gone| {
            gone.replicas.remove(&group);
        };
        self.context
            .state()
            .update_node(Gone::NAME, gone::changed(forget))
            .await?;
        Ok(())
    }

    fn tombstones(&self) -> Result<Gone, NodeError> {
        Ok(gone::decode(self.context.state().get_node(Gone::NAME)?)?)
    }

    async fn delete_lineage(self: Arc<Self>, lineage: Lineage) {
        let replicas = self.context.replica_context();
        if !replicas.state.sweep(lineage).await {
            return;
        }
        let forget = |gone: &mut Gone| {
            gone.lineages.remove(&lineage);
        };
        if let Err(error) = replicas
            .state
            .update_node(Gone::NAME, gone::changed(forget))
            .await
        {
            tracing::warn!(%error, "cannot remove the record of a deleted lineage");
        }
    }

    /// The lineages that no replica here uses: those of incoming snapshots, and those being deleted.
    pub(crate) fn unused_lineages(&self) -> Result<BTreeSet<Lineage>, NodeError> {
        Ok(self.context.state().unused_lineages()?)
    }

    /// Resumes the deletions that a crash interrupted.
    pub(super) fn resume_deletions(self: &Arc<Self>, found: &Found) -> Result<(), NodeError> {
        let gone = self.tombstones()?;
        let state = self.context.state();
        for lineage in self.unused_lineages()? {
            // A damaged lineage is kept, since the extents that it refers to are unknown.
            if !gone.lineages.contains(&lineage) && !found.lineages.contains_key(&lineage) {
                tracing::info!(%lineage, "removing state left by a crash");
                state.sweep_later(lineage);
            }
        }
        let shared = state.shared_lineages()?.into_iter();
        for lineage in shared.filter(|lineage| !found.lineages.contains_key(lineage)) {
            state.sweep_later(lineage);
        }
        let lost = self.marks.lost();
        for group in gone.replicas.keys() {
            // A retired replica's log is kept, even if an earlier replica of the group was destroyed.
            let keeps = lost.keys().any(|(of, _)| of == group);
            if self.groups.replica(*group).is_none() && !keeps {
                self.context.log().forget_group(*group)?;
            }
        }
        for lineage in gone.lineages {
            self.context
                .runtime()
                .spawn(Arc::clone(self).delete_lineage(lineage));
        }
        Ok(())
    }
}
