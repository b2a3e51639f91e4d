//! What a node does about a disk that lies or fails (P1, P10).
//!
//! Owns the answers: a damaged replica is retired, durably and for good, its bytes kept, while everything else goes on;
//! where nobody else could serve the node ends instead, as it does after a failed sync. What was verified after one is
//! suspect: it serves, and leaves the votes to others for a while. Deliberately rebuilds nothing: a retired or suspect
//! replica is replaced by another id, on the master's word.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver;
use polyfs_net::log_event::LogEvent;
use polyfs_net::replica::Membership;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_raft::health::{Damage, NodeEnd};
use polyfs_raft::log::GroupLog;
use polyfs_raft::replica::{OpenError, Replica};
use polyfs_raft::retired::{self, Mark, Marked};
use polyfs_raft::sealed_file;
use polyfs_raft::store::Found;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::planted;
use polyfs_store::disk::DiskError;

use super::{Node, NodeError};
use crate::rollback::quarantine;

/// A mark that found no room is written again after this.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// Whether a group can decide nothing without this replica: in one of its memberships, or in a half of a change from one
/// to the next, it votes alone.
fn needs(memberships: &[Membership], id: ReplicaId) -> bool {
    let mut halves = memberships.iter().flat_map(Membership::get_joint_config);
    halves.any(|voters| voters.iter().eq([&id.0]))
}

impl<R: Runtime> Node<R> {
    /// Replicas here that never speak again, and why.
    #[must_use]
    pub fn lost(&self) -> BTreeMap<(GroupId, ReplicaId), String> {
        self.inner.retired.lock().clone()
    }

    pub(super) fn is_retired(&self, group: GroupId, id: ReplicaId) -> bool {
        self.inner.retired.lock().contains_key(&(group, id)) && !planted!("retired_speaks")
    }

    /// Whether a sync failed under a replica: it serves, and is to be replaced.
    #[must_use]
    pub fn is_suspect(&self, group: GroupId, id: ReplicaId) -> bool {
        self.inner.suspect.lock().contains_key(&(group, id))
    }

    /// Retires what this start found damaged; an error where nobody else could serve.
    pub(super) async fn retire_found(&self, found: &Found) -> Result<(), NodeError> {
        for (group, record) in self.inner.ground.state.records()? {
            if self.is_retired(group, record.replica) {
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

    /// Retires a replica before it is in use; an error where nobody else could serve.
    async fn retire_unopened(
        &self,
        group: GroupId,
        record: &ReplicaRecord,
        what: &str,
    ) -> Result<(), NodeError> {
        let memberships = self.in_force(group, record).await;
        let nobody = memberships.iter().all(|one| one.voter_ids().count() == 0);
        if nobody || needs(&memberships, record.replica) {
            let what = what.to_owned();
            return Err(NodeEnd::OnlyVoter { group, what }.into());
        }
        self.retire(group, record.replica, what).await
    }

    /// The memberships of a group that may be in force. The applied state may be older than its log.
    async fn in_force(&self, group: GroupId, record: &ReplicaRecord) -> Vec<Membership> {
        let log = GroupLog::new(self.inner.ground.log.clone(), group);
        match log.in_force(&record.membership).await {
            Ok(memberships) if !planted!("old_state_says_who_votes") => memberships,
            Ok(_) => vec![record.membership.membership().clone()],
            Err(error) => {
                tracing::warn!(%group, %error, "the log has no membership entry; using the stored membership");
                vec![record.membership.membership().clone()]
            }
        }
    }

    /// A replica does not open. Where that is for damage which was met only now, it is retired like others, and the node
    /// goes on without it.
    pub(super) async fn does_not_open(
        &self,
        group: GroupId,
        error: OpenError,
    ) -> Result<(), NodeError> {
        let damage = self.health().take_damage_of(group);
        let state = &self.inner.ground.state;
        // Some of its log may have been applied before.
        let (Some(what), Some(record)) = (damage, state.record(group)?) else {
            return Err(error.into());
        };
        if planted!("damaged_replica_prevents_start") {
            return Err(error.into());
        }
        self.retire_unopened(group, &record, &what).await?;
        state.keep_as_is(group, &record);
        self.clear_when_whole(group, record);
        Ok(())
    }

    /// Writes down, for good, that a replica never speaks again.
    async fn retire(&self, group: GroupId, id: ReplicaId, what: &str) -> Result<(), NodeError> {
        tracing::warn!(name: LogEvent::ReplicaRetired.name(), %group, replica = %id, what, "replica is damaged and was retired; its data is kept, and the other replicas serve until it is replaced");
        let who = (group, id);
        self.inner.retired.lock().insert(who, what.to_owned());
        self.write_retired().await
    }

    async fn write_retired(&self) -> Result<(), NodeError> {
        let node = self.clone();
        let written = self.runtime().blocking(Lane::Checkpoint, move || {
            // Looked at in the lane's order: an older list must not come last.
            let mark = node.inner.retired.lock().clone();
            let reserve = node.inner.ground.state.reserve();
            let write = || retired::write(&*node.inner.dir, Mark::Retired, &mark);
            sealed_file::with_reserve(reserve, write)
        });
        Ok(written.await?)
    }

    /// Whether a replica that was opened is suspect: a sync failed under it.
    pub(super) fn suspects(&self, opened: &Replica<R>, found: &Found) -> bool {
        let (group, replica) = (opened.group(), opened.id());
        let mut suspect = self.inner.suspect.lock();
        if let Some(why) = &found.poisoned
            && !planted!("poison_forgotten")
        {
            tracing::warn!(name: LogEvent::ReplicaSuspected.name(), %group, %replica, why, "a sync failed before this start; the replica passed verification and serves until it is replaced");
            suspect.insert((group, replica), why.clone());
        }
        suspect.contains_key(&(group, replica))
    }

    /// Everything was verified: who is suspect is written down, and then the poison is forgotten.
    pub(super) async fn note_suspects(&self, found: &Found) -> Result<(), NodeError> {
        let held: BTreeSet<_> = {
            let records = self.inner.ground.state.records()?;
            let held = records.into_iter();
            held.map(|(group, record)| (group, record.replica))
                .collect()
        };
        let suspect = {
            let mut suspect = self.inner.suspect.lock();
            suspect.retain(|id, _| held.contains(id));
            suspect.clone()
        };
        // After poison in any case: the list may have been damaged.
        if found.poisoned.is_some() || suspect != found.suspect {
            self.write_suspects(suspect).await?;
        }
        if let Some(why) = &found.poisoned {
            tracing::info!(
                why,
                "a sync failed before this start; everything here was verified"
            );
            retired::clear_poison(&*self.inner.dir)?;
        }
        Ok(())
    }

    /// What a split gives birth to stands on the same bytes as its parent.
    pub(super) async fn inherit_suspicion(
        &self,
        parent: GroupId,
        born: (GroupId, ReplicaId),
    ) -> Result<(), NodeError> {
        let why = self.replica(parent).and_then(|held| {
            let suspect = self.inner.suspect.lock();
            suspect.get(&(parent, held.id())).cloned()
        });
        match why {
            Some(why) => self.suspect(born, why).await,
            None => Ok(()),
        }
    }

    /// A replica serves on, and is to be replaced.
    pub(super) async fn suspect(
        &self,
        who: (GroupId, ReplicaId),
        why: String,
    ) -> Result<(), NodeError> {
        let all = {
            let mut suspect = self.inner.suspect.lock();
            suspect.insert(who, why);
            suspect.clone()
        };
        self.write_suspects(all).await
    }

    async fn write_suspects(&self, suspect: Marked) -> Result<(), NodeError> {
        let node = self.clone();
        let written = self.runtime().blocking(Lane::Checkpoint, move || {
            let reserve = node.inner.ground.state.reserve();
            let write = || retired::write(&*node.inner.dir, Mark::Suspect, &suspect);
            sealed_file::with_reserve(reserve, write)
        });
        Ok(written.await?)
    }

    /// P10: a suspect replica ends when another is to take its place here.
    pub(super) async fn give_way(&self, group: GroupId, to: ReplicaId) -> Result<(), NodeError> {
        let Some(held) = self.replica(group).map(|held| held.id()) else {
            return Ok(());
        };
        if held >= to || !self.is_suspect(group, held) {
            return Ok(());
        }
        self.destroy_replica(group, held).await?;
        let left = {
            let mut suspect = self.inner.suspect.lock();
            suspect.remove(&(group, held));
            suspect.clone()
        };
        self.write_suspects(left).await
    }

    /// P1: a retired id is not made again; what the log still says of its group goes before another comes.
    pub(super) async fn make_way(&self, group: GroupId, id: ReplicaId) -> Result<(), NodeError> {
        let lost = self.lost();
        if lost.contains_key(&(group, id)) {
            return Err(NodeError::Retired(group, id));
        }
        if lost.keys().any(|(of, _)| *of == group) {
            self.write_retired().await?;
        }
        // Also of one whose destruction was broken off: no replica, so nothing in the log counts.
        self.inner.ground.log.forget_group(group)?;
        Ok(())
    }

    /// Waits for what groups report of the disk, and acts on it.
    pub(super) async fn watch_health(self) {
        while !self.is_stopped() {
            self.health().news().await;
            for ((group, id), reason) in self.health().take_diverged() {
                self.runtime()
                    .spawn(quarantine::set_aside(self.clone(), group, id, reason));
            }
            for damage in self.health().take_damage() {
                self.lose(damage).await;
            }
            for (group, what) in self.health().take_flaws() {
                self.cannot_be_source(group, what).await;
            }
            if let Some(end) = self.health().ended() {
                return self.fall_silent(&end).await;
            }
        }
    }

    /// A leader has met damage in its snapshot. It is suspect, as after a scrub: the master moves leadership, and then replaces it.
    async fn cannot_be_source(&self, group: GroupId, what: String) {
        let held = self.replica(group).map(|held| held.id());
        let Some(replica) = held.filter(|id| !self.is_suspect(group, *id)) else {
            return;
        };
        tracing::warn!(%group, %replica, what, "found damage while sending a snapshot; this replica will be replaced from its peers");
        if let Err(error) = self.suspect((group, replica), what).await {
            tracing::warn!(%group, %error, "cannot record that the replica is suspect");
        }
    }

    /// A replica has met damage: it goes, unless nobody else could serve.
    async fn lose(&self, damage: Damage) {
        let Damage {
            group,
            told_of,
            what,
        } = damage;
        let Some(ailing) = self.group(group) else {
            return;
        };
        let replica = ailing.replica();
        if told_of.is_some_and(|id| id != replica.id()) {
            // Another has taken its place meanwhile.
            return;
        }
        // Where somebody else leads it is not alone, whatever is left of its log says.
        let takes_itself_for_alone = planted!("broken_takes_itself_for_alone");
        if told_of.is_none() || takes_itself_for_alone {
            let applied = replica.state().record().membership.membership().clone();
            let metrics = replica.metrics();
            let newest = metrics
                .borrow_watched()
                .membership_config
                .membership()
                .clone();
            let memberships = [applied, newest];
            let nobody = memberships.iter().all(|one| one.voter_ids().count() == 0);
            if needs(&memberships, replica.id()) || (nobody && takes_itself_for_alone) {
                return self.health().end(NodeEnd::OnlyVoter { group, what });
            }
        }
        // Silent first: the mark may take long on such a disk.
        replica.fall_silent();
        if planted!("ailing_leaves_early") {
            self.inner.groups.lock().remove(&group);
        }
        ailing.stop();
        replica.state().end();
        replica.close().await;
        replica.drop_staged().await;
        self.leave_place(replica, &what);
        match self.retire(group, replica.id(), &what).await {
            Ok(()) => {}
            Err(NodeError::Disk(DiskError::Full)) => {
                self.runtime()
                    .spawn(self.clone().retire_when_there_is_room());
            }
            Err(error) => self.health().end(NodeEnd::Poisoned(error.to_string())),
        }
    }

    /// Only one that has ended leaves its place to another, and only when it is known that its id never comes back (P1).
    fn leave_place(&self, ended: &Replica<R>, what: &str) {
        let (group, id) = (ended.group(), ended.id());
        self.inner.retired.lock().insert((group, id), what.into());
        let mut groups = self.inner.groups.lock();
        let held = groups.get(&group).map(|held| held.replica().id());
        // Else it was destroyed meanwhile, and what is here of the group is another's.
        if held == Some(id) {
            let record = ended.state().record();
            self.inner.ground.state.keep_as_is(group, &record);
            self.inner.ground.log.give_up(group);
            groups.remove(&group);
            self.clear_when_whole(group, record);
        }
    }

    /// A full disk is no failed one. Until the mark is written the replica is silent in this process; the next finds out
    /// again what this one did.
    async fn retire_when_there_is_room(self) {
        while !self.is_stopped() {
            self.runtime().sleep(FULL_PAUSE).await;
            match self.write_retired().await {
                Ok(()) => return,
                Err(NodeError::Disk(DiskError::Full)) => {}
                Err(error) => return self.health().end(NodeEnd::Poisoned(error.to_string())),
            }
        }
    }

    /// P10: a failed sync poisons the node: it answers nothing more, and says so to the next start.
    pub(super) async fn fall_silent(&self, end: &NodeEnd) {
        self.links().stop();
        self.inner.ground.log.leave();
        for group in self.groups() {
            group.stop();
            group.replica().close().await;
        }
        if let NodeEnd::Poisoned(why) = end {
            let (dir, why) = (Arc::clone(&self.inner.dir), why.clone());
            let written = self
                .runtime()
                .blocking(Lane::Checkpoint, move || retired::write_poison(&*dir, &why));
            if let Err(error) = written.await {
                tracing::warn!(%error, "cannot write the POISON file");
            }
        }
        self.stop().await;
        self.health().silent();
    }

    /// A replica that never speaks again keeps its bytes, but not at the price of a log without room: its state stays,
    /// its records go.
    pub(super) async fn drop_lost_logs(&self) {
        let lost = |group: &GroupId| {
            self.group(*group).is_none() && self.lost().keys().any(|(of, _)| of == group)
        };
        let holders = self.inner.ground.log.holders().into_iter();
        let lost: Vec<_> = holders.filter(lost).collect();
        // A start that finds no records and no mark would take the rest for a sound replica (P1).
        if !lost.is_empty() && self.write_retired().await.is_ok() {
            for group in lost {
                tracing::warn!(%group, "log is short of space; dropping a lost replica's records and keeping its state");
                // A log that has failed needs no room.
                let _ = self.inner.ground.log.forget_group(group);
            }
        }
    }

    /// Any failure of a checkpoint but a full disk ends the node, sooner or later by itself: then now.
    pub(super) fn checkpoint_failed(&self, error: &NodeError) {
        tracing::warn!(%error, "checkpoint failed");
        if let NodeError::State(error)
        | NodeError::Checkpoint(polyfs_raft::state::CheckpointError::Store(error)) = error
        {
            self.health().node_failed(error);
        }
        if let Some(why) = self.inner.ground.state.poisoned() {
            self.health().end(NodeEnd::Poisoned(why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// While a change is under way a majority of both halves decides.
    #[test]
    fn a_group_needs_who_votes_alone_in_a_half_of_a_change() {
        let all = || BTreeSet::from([1, 2, 3]);
        let growing = Membership::new_with_defaults(vec![BTreeSet::from([1]), all()], []);
        let grown = Membership::new_with_defaults(vec![all()], []);
        let both = [growing, grown];
        assert!(needs(&both[..1], ReplicaId(1)));
        assert!(!needs(&both[..1], ReplicaId(2)));
        assert!(needs(&both, ReplicaId(1)));
        assert!(!needs(&both[1..], ReplicaId(1)));
    }
}
