//! Responds to corruption and to failures of the disk (P1, P10).
//!
//! Damaged pages are repaired from peers if possible.
//!
//! Otherwise the replica is retired permanently and its data is kept, while the other replicas keep running. The node stops
//! instead if the replica is the only voter of a group outside the pools, or if a sync has failed. Replicas that pass
//! verification after a failed sync are suspect: they serve, but abstain from elections for a while. The master replaces
//! retired and suspect replicas under new IDs.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::replica::{Membership, ReplicaRecord};
use polyfs_net::runtime::Runtime;
use polyfs_raft::health::{Damage, NodeFailure};
use polyfs_raft::log::GroupLog;
use polyfs_raft::replica::{OpenError, Replica};
use polyfs_raft::store::Found;
use polyfs_schema::ids::GroupId;
use polyfs_store::disk::DiskError;

use crate::context::Context;
use crate::error::NodeError;
use crate::groups::Groups;
use crate::replicas::chunk_repair::ChunkRepairs;
use crate::replicas::marks::ReplicaMarks;
use crate::replicas::replica_gc::ReplicaGc;
use crate::replicas::shutdown;
use crate::replicas::sole_voter::{is_only_voter, pool_of};
use crate::rollback::{Monitor, quarantine};

/// The pause before a mark is written again on a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// Responds to the disk faults that replicas report.
pub(crate) struct DiskFaults<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    marks: Arc<ReplicaMarks<R>>,
    rollback: Arc<Monitor<R>>,
    gc: Arc<ReplicaGc<R>>,
}

impl<R: Runtime> DiskFaults<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        marks: &Arc<ReplicaMarks<R>>,
        rollback: &Arc<Monitor<R>>,
        gc: &Arc<ReplicaGc<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            marks: Arc::clone(marks),
            rollback: Arc::clone(rollback),
            gc: Arc::clone(gc),
        })
    }

    /// Retires the replicas that this start found damaged. Fails if one is the only voter of a group outside the pools.
    pub(super) async fn retire_found(&self, found: &Found) -> Result<(), NodeError> {
        for (group, record) in self.context.state().records()? {
            if self.marks.is_retired(group, record.replica) {
                let memberships = self.possible_memberships(group, &record).await;
                self.note_if_lost(group, &record, &memberships);
                continue;
            }
            let what = found.logs.get(&group);
            let mut lineages = record.holding().lineages();
            let Some(what) = what.or_else(|| lineages.find_map(|of| found.lineages.get(&of)))
            else {
                continue;
            };
            self.retire_unopened(group, &record, what).await?;
        }
        Ok(())
    }

    /// Retires a replica that is not open. Fails if it is the only voter of a group outside the pools.
    async fn retire_unopened(
        &self,
        group: GroupId,
        record: &ReplicaRecord,
        what: &str,
    ) -> Result<(), NodeError> {
        let memberships = self.possible_memberships(group, record).await;
        let has_no_voters = memberships.iter().all(|one| one.voter_ids().count() == 0);
        let is_sole = has_no_voters || is_only_voter(&memberships, record.replica);
        if is_sole && pool_of(self.context.state(), record).is_none() {
            let what = what.to_owned();
            return Err(NodeFailure::OnlyVoter { group, what }.into());
        }
        self.note_if_lost(group, record, &memberships);
        self.marks.retire(group, record.replica, what).await
    }

    /// Makes the calls for a pool's region fail, if no membership that may be in effect has another voter.
    fn note_if_lost(&self, group: GroupId, record: &ReplicaRecord, memberships: &[Membership]) {
        let is_alone = |it: &Membership| it.voter_ids().eq([record.replica.0]);
        if memberships.iter().all(is_alone) && pool_of(self.context.state(), record).is_some() {
            self.groups.note_lost(group);
        }
    }

    /// The memberships that may be in effect. The applied state may lag the log.
    async fn possible_memberships(
        &self,
        group: GroupId,
        record: &ReplicaRecord,
    ) -> Vec<Membership> {
        let log = GroupLog::new(self.context.log().clone(), group);
        match log.in_force(&record.membership).await {
            Ok(memberships) => memberships,
            Err(error) => {
                tracing::warn!(%group, %error, "the log has no membership entry; using the stored membership");
                vec![record.membership.membership().clone()]
            }
        }
    }

    /// Handles a replica that cannot be opened. If newly found damage is the cause, the replica is retired and the node
    /// continues.
    pub(super) async fn on_open_failure(
        &self,
        group: GroupId,
        error: OpenError,
    ) -> Result<(), NodeError> {
        let damage = self.context.health().take_damage_of(group);
        let state = self.context.state();
        // Part of its log may have been applied during the attempt.
        let (Some(what), Some(record)) = (damage, state.record(group)?) else {
            return Err(error.into());
        };
        self.retire_unopened(group, &record, &what).await?;
        state.keep_as_is(group, &record);
        self.gc.schedule(group, record);
        Ok(())
    }

    /// Handles the faults that replicas report, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let repairs = ChunkRepairs::new(&self.context, &self.groups, &self.marks);
        while !self.context.is_stopped() {
            if self
                .context
                .until_stopped(self.context.health().news())
                .await
                .is_none()
            {
                return;
            }
            for ((group, id), reason) in self.context.health().take_diverged() {
                self.context.runtime().spawn(quarantine::set_aside(
                    Arc::clone(&self.rollback),
                    group,
                    id,
                    reason,
                ));
            }
            repairs.start();
            for damage in self.context.health().take_damage() {
                self.on_damage(damage).await;
            }
            for (group, what) in self.context.health().take_snapshot_damage() {
                self.on_snapshot_damage(group, what).await;
            }
            if let Some(end) = self.context.health().ended() {
                return shutdown::halt(&self.context, &self.groups, &end).await;
            }
        }
    }

    /// Marks a leader as suspect that found damage in its snapshot. The master transfers the leadership, and then
    /// replaces it.
    async fn on_snapshot_damage(&self, group: GroupId, what: String) {
        let held = self.groups.replica(group).map(|held| held.id());
        let Some(replica) = held.filter(|id| !self.marks.is_suspect(group, *id)) else {
            return;
        };
        tracing::warn!(%group, %replica, what, "found damage that cannot be repaired; this replica will be replaced from its peers");
        if let Err(error) = self.marks.mark_suspect((group, replica), what).await {
            tracing::warn!(%group, %error, "cannot record that the replica is suspect");
        }
    }

    /// Retires a damaged replica, or stops the node if it is the only voter of a group outside the pools.
    async fn on_damage(self: &Arc<Self>, damage: Damage) {
        let Damage {
            group,
            reported_by_leader,
            what,
        } = damage;
        let Some(damaged) = self.groups.group(group) else {
            return;
        };
        let replica = damaged.replica();
        if reported_by_leader.is_some_and(|id| id != replica.id()) {
            // The replica has been replaced meanwhile.
            return;
        }
        // A replica with another leader is not the only voter, whatever the rest of its log says.
        let mut is_sole = false;
        if reported_by_leader.is_none() {
            let applied = replica.state().record().membership.membership().clone();
            let metrics = replica.metrics();
            let newest = metrics
                .borrow_watched()
                .membership_config
                .membership()
                .clone();
            let memberships = [applied, newest];
            is_sole = is_only_voter(&memberships, replica.id());
            if is_sole && pool_of(self.context.state(), &replica.state().record()).is_none() {
                return self
                    .context
                    .health()
                    .end(NodeFailure::OnlyVoter { group, what });
            }
            self.note_if_lost(group, &replica.state().record(), &memberships);
        }
        // Stop responding first, since writing the mark may take long on a failing disk.
        replica.fall_silent();
        damaged.stop();
        replica.state().end();
        replica.close().await;
        replica.drop_staged().await;
        self.remove_retired(replica, &what);
        if is_sole {
            // Nothing can replace it, so the next start may try it again. The mark is written before its log is dropped.
            tracing::warn!(%group, what, "the only replica of a volume's region is damaged and was closed; its data is kept for `polyfs salvage`");
            return;
        }
        match self.marks.retire(group, replica.id(), &what).await {
            Ok(()) => {}
            Err(NodeError::Disk(DiskError::Full)) => {
                self.context
                    .runtime()
                    .spawn(Arc::clone(self).retry_write_retired());
            }
            Err(error) => self
                .context
                .health()
                .end(NodeFailure::Poisoned(error.to_string())),
        }
    }

    /// Frees the group's slot for a successor. The replica must be closed, and is marked as retired first (P1).
    fn remove_retired(&self, ended: &Replica<R>, what: &str) {
        let (group, id) = (ended.group(), ended.id());
        self.marks.add_retired([((group, id), what.into())]);
        let mut groups = self.groups.lock();
        let held = groups.get(&group).map(|held| held.replica().id());
        // Otherwise it was destroyed meanwhile, and the group's data belongs to its successor.
        if held == Some(id) {
            let record = ended.state().record();
            self.context.state().keep_as_is(group, &record);
            self.context.log().give_up(group);
            groups.remove(&group);
            self.gc.schedule(group, record);
        }
    }

    /// A full disk is not a failure. Until the mark is written the replica stays closed, and a restart finds the damage
    /// again.
    async fn retry_write_retired(self: Arc<Self>) {
        while !self.context.is_stopped() {
            self.context.runtime().sleep(FULL_PAUSE).await;
            match self.marks.write_retired().await {
                Ok(()) => return,
                Err(NodeError::Disk(DiskError::Full)) => {}
                Err(error) => {
                    return self
                        .context
                        .health()
                        .end(NodeFailure::Poisoned(error.to_string()));
                }
            }
        }
    }
}
