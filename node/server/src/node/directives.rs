//! What the master tells a node to do with its replicas.
//!
//! Owns the carrying out of directives, each idempotent and one at a time for a group, and the end of a replica.
//! Deliberately decides nothing: one that no longer fits is ignored, and comes again while it is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver;
use polyfs_master::controller::Directive;
use polyfs_net::links::Links;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::state::Gone;
use polyfs_raft::state::gone;
use polyfs_raft::store::Found;
use polyfs_schema::ids::{GroupId, Lineage, NodeId, ReplicaId};
use polyfs_schema::limits::{BULK_BYTES_MIN, RAFT_HEARTBEAT};
use polyfs_schema::planted;

use super::{Node, NodeError, Peers};
use crate::heartbeat::leader_report;
use crate::rollback::quarantine;

/// How often it is looked whether a log has been shortened, and how long at most.
const SHORTEN_LOOK: Duration = Duration::from_millis(20);
const SHORTEN_LOOKS: u32 = 100;

/// The group a directive is about.
const fn group_of(directive: &Directive) -> GroupId {
    match directive {
        Directive::CreateReplica { group, .. }
        | Directive::DestroyReplica { group, .. }
        | Directive::AddLearner { group, .. }
        | Directive::ChangeVoters { group, .. }
        | Directive::RemoveLearner { group, .. }
        | Directive::TransferLeader { group, .. }
        | Directive::Split { group, .. }
        | Directive::CreateUnborn { group, .. } => *group,
    }
}

/// A leader that has handed over answers nothing any more, and the master hears of a death a second or two later than the
/// leader: just when that node seems to lead too little.
async fn hand_over<R: Runtime>(links: &Links<R>, leader: &Replica<R>, to: ReplicaId) {
    if leader.misses(to).await && !planted!("dead_heir") {
        tracing::info!(group = %leader.group(), %to, "leadership transfer skipped: the target is unreachable");
        return;
    }
    if is_backlogged(links, leader, to).await {
        tracing::info!(group = %leader.group(), %to, "leadership transfer postponed: the link to the target is backlogged");
        return;
    }
    // The word may be late. A learner never campaigns, and where this is the only voter nobody would.
    if !leader.is_settled_voter(to) && !planted!("learner_heir") {
        return;
    }
    // It comes again while it is needed.
    let _ = leader.raft().trigger().transfer_leader(to.0).await;
}

/// Whether the data queued for a replica's node takes longer than a heartbeat to send. A transfer request would overtake
/// the entries that its target needs, and the group would have no leader until an election.
async fn is_backlogged<R: Runtime>(links: &Links<R>, leader: &Replica<R>, to: ReplicaId) -> bool {
    let stats = || links.stats(links.node_of(leader.group(), to)?);
    let Some(before) = stats().filter(|link| link.queued >= BULK_BYTES_MIN) else {
        return false;
    };
    R::Async::sleep(RAFT_HEARTBEAT).await;
    stats()
        .is_none_or(|link| link.queued as u64 > link.transferred.saturating_sub(before.transferred))
}

impl<R: Runtime> Node<R> {
    /// Begins to carry out directives. A group that is still busy with an earlier one ignores the new one.
    pub fn obey(&self, directives: Vec<Directive>) {
        for directive in directives {
            let group = group_of(&directive);
            if !self.inner.busy.lock().insert(group) {
                continue;
            }
            let node = self.clone();
            self.runtime().spawn(async move {
                tracing::info!(?directive, "executing directive");
                if let Err(error) = node.carry_out(directive).await {
                    tracing::warn!(%group, %error, "directive failed");
                }
                node.inner.busy.lock().remove(&group);
            });
        }
    }

    async fn carry_out(&self, directive: Directive) -> Result<(), NodeError> {
        if let Some(replica) = self.replica(group_of(&directive)) {
            replica.rouse().await;
        }
        match directive {
            Directive::CreateReplica { group, replica } => self.create_blank(group, replica).await,
            Directive::DestroyReplica { group, replica } => {
                self.destroy_replica(group, replica).await
            }
            Directive::AddLearner {
                group,
                replica,
                node,
            } => self.add_learner(group, replica, node).await,
            Directive::ChangeVoters {
                group,
                from,
                voters,
            } => {
                self.change_voters(group, &from, &voters).await;
                Ok(())
            }
            Directive::RemoveLearner { group, replica } => {
                if let Some(leader) = self.replica(group) {
                    let gone = BTreeSet::from([replica.0]);
                    let change = ChangeMembers::RemoveNodes(gone);
                    let changed = leader.raft().change_membership(change, false).await;
                    // It comes again while it is needed.
                    drop(
                        changed.inspect_err(
                            |error| tracing::info!(%group, %error, "directive deferred"),
                        ),
                    );
                }
                Ok(())
            }
            Directive::Split {
                group,
                epoch,
                by,
                births,
            } => {
                self.split(group, epoch, by, births).await;
                Ok(())
            }
            Directive::CreateUnborn {
                group,
                replica,
                region,
            } => self.create_unborn(group, replica, region).await,
            Directive::TransferLeader { group, to } => {
                if let Some(leader) = self.replica(group) {
                    hand_over(self.links(), &leader, to).await;
                }
                Ok(())
            }
        }
    }

    /// A replica that waits for its leader, unless it was destroyed here before (P1): the directive may be late.
    pub(super) async fn create_blank(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), NodeError> {
        if self.was_destroyed(group, replica)? && !planted!("destroyed_replica_created_again") {
            return Ok(());
        }
        self.give_way(group, replica).await?;
        if self.replica(group).is_some() || self.inner.ground.state.pending_children().has(group) {
            return Ok(());
        }
        self.create_replica(group, replica, |_| Ok(())).await?;
        Ok(())
    }

    async fn add_learner(
        &self,
        group: GroupId,
        replica: ReplicaId,
        node: NodeId,
    ) -> Result<(), NodeError> {
        let Some(leader) = self.replica(group) else {
            return Ok(());
        };
        let replicas = BTreeMap::from([((group, replica), node)]);
        self.learn(&Peers {
            replicas,
            ..Peers::default()
        })
        .await?;
        if !self.give_by_snapshot(&leader).await? {
            return Ok(());
        }
        let added = leader.raft().add_learner(replica.0, (), false).await;
        // It comes again while it is needed.
        drop(added.inspect_err(|error| tracing::info!(%group, %error, "directive deferred")));
        Ok(())
    }

    /// What a founding wrote is in no log: a blank replica must begin with a snapshot, so the log's first entries go
    /// before one is added. Whether they are gone.
    async fn give_by_snapshot(&self, leader: &Replica<R>) -> Result<bool, NodeError> {
        let is_purged = || {
            let metrics = leader.metrics();
            metrics.borrow_watched().purged.is_some()
        };
        if is_purged() || planted!("blank_replica_fed_by_log") {
            return Ok(true);
        }
        self.checkpoint().await?;
        let applied = leader.metrics().borrow_watched().last_applied;
        let Some(applied) = applied.map(|id| id.index()) else {
            return Ok(false);
        };
        // A replica that is stopping needs no shorter log.
        let _ = leader.raft().trigger().snapshot().await;
        for _ in 0..SHORTEN_LOOKS {
            if is_purged() {
                return Ok(true);
            }
            let snapshot = leader.metrics().borrow_watched().snapshot;
            if let Some(snapshot) = snapshot {
                let upto = snapshot.index().min(applied);
                let _ = leader.raft().trigger().purge_log(upto).await;
            }
            self.runtime().sleep(SHORTEN_LOOK).await;
        }
        Ok(is_purged())
    }

    /// One joint change, if it still fits; a joint change left behind is finished.
    async fn change_voters(
        &self,
        group: GroupId,
        from: &BTreeSet<ReplicaId>,
        voters: &BTreeSet<ReplicaId>,
    ) {
        let Some(leader) = self.replica(group) else {
            return;
        };
        if !leader_report(&leader).is_some_and(|report| report.may_change(from, voters)) {
            return;
        }
        let goal: BTreeSet<u64> = voters.iter().map(|replica| replica.0).collect();
        // The master's news are seconds old, and a change that can't be finished stops the group.
        if 2 * goal.intersection(&leader.answering()).count() <= goal.len() {
            return;
        }
        let changed = leader.raft().change_membership(goal, false).await;
        if let Err(error) = changed {
            tracing::info!(%group, %error, "membership change is not complete");
        }
    }

    /// Ends a replica for good: its state and log go, its id never comes back (P1). Whatever a crash leaves is cleared
    /// away at the next start.
    ///
    /// # Errors
    /// Failures of log and state.
    pub async fn destroy_replica(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<(), NodeError> {
        let held = {
            let mut groups = self.inner.groups.lock();
            match groups.get(&group) {
                Some(held) if held.replica().id() == replica => groups.remove(&group),
                Some(_) | None => None,
            }
        };
        let Some(held) = held else { return Ok(()) };
        held.stop();
        // A leader may still be feeding it: what consensus has taken in it answers first, or it logs errors.
        held.replica().fall_silent();
        self.runtime().sleep(RAFT_HEARTBEAT).await;
        held.replica().state().end();
        held.replica().close().await;
        held.replica().drop_staged().await;
        quarantine::keep_if_unverified(self, held.replica()).await?;
        self.erase(group, &held.replica().state().record()).await
    }

    /// Deletes state and log of a replica that has ended.
    pub(super) async fn erase(
        &self,
        group: GroupId,
        ended: &ReplicaRecord,
    ) -> Result<(), NodeError> {
        let ground = &self.inner.ground;
        let (replica, holding) = (ended.replica, ended.holding());
        let note = |gone: &mut Gone| {
            gone.replicas.insert(group, replica);
            gone.lineages.extend(holding.lineages());
        };
        ground
            .state
            .remove(group, Gone::NAME, gone::changed(note))
            .await?;
        // The state first: a state without its log would have forgotten its vote.
        // Nobody takes up again what was given up here.
        let wanted = || !self.is_stopped();
        ground.state.checkpoint_in_time(&ground.log, wanted).await?;
        ground.log.forget_group_durably(group).await?;
        for lineage in holding.lineages() {
            self.runtime().spawn(self.clone().delete_lineage(lineage));
        }
        Ok(())
    }

    /// Whether a replica, or a later one of its group, was destroyed here.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn was_destroyed(&self, group: GroupId, replica: ReplicaId) -> Result<bool, NodeError> {
        Ok(self.gone()?.has(group, replica))
    }

    fn gone(&self) -> Result<Gone, NodeError> {
        Ok(gone::decode(self.inner.ground.state.get_node(Gone::NAME)?)?)
    }

    async fn delete_lineage(self, lineage: Lineage) {
        let ground = &self.inner.ground;
        if !ground.state.sweep(lineage).await {
            return;
        }
        let forget = |gone: &mut Gone| {
            gone.lineages.remove(&lineage);
        };
        if let Err(error) = ground
            .state
            .update_node(Gone::NAME, gone::changed(forget))
            .await
        {
            tracing::warn!(%error, "cannot remove the record of a deleted lineage");
        }
    }

    /// Lineages that no replica here stands on: of snapshots on their way in, and what is being deleted.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn unused_lineages(&self) -> Result<BTreeSet<Lineage>, NodeError> {
        Ok(self.inner.ground.state.unused_lineages()?)
    }

    /// Goes on with what a crash interrupted.
    pub(super) fn clear_away(&self, found: &Found) -> Result<(), NodeError> {
        let gone = self.gone()?;
        let state = &self.inner.ground.state;
        for lineage in self.unused_lineages()? {
            // Of a damaged one it can't be told what it refers to: its bytes are kept.
            if !gone.lineages.contains(&lineage) && !found.lineages.contains_key(&lineage) {
                tracing::info!(%lineage, "removing state left by a crash");
                state.sweep_later(lineage);
            }
        }
        let shared = state.shared_lineages()?.into_iter();
        for lineage in shared.filter(|lineage| !found.lineages.contains_key(lineage)) {
            state.sweep_later(lineage);
        }
        let lost = self.lost();
        for group in gone.replicas.keys() {
            // What a retired replica has is kept, an earlier one's end or not.
            let keeps = lost.keys().any(|(of, _)| of == group);
            if self.replica(*group).is_none() && !keeps {
                self.inner.ground.log.forget_group(*group)?;
            }
        }
        for lineage in gone.lineages {
            self.runtime().spawn(self.clone().delete_lineage(lineage));
        }
        Ok(())
    }
}
