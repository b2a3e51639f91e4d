//! Creates the child replicas of a split, in the commit that applies it (P5).
//!
//! They are then listed until the node opens them. Nothing else knows of them before a checkpoint has made them
//! durable: after a crash the split is applied again.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_region::split;
use polyfs_schema::ids::{GroupId, Lineage, ReplicaId};
use polyfs_schema::planted;
use polyfs_schema::pool::FirstRegion;
use polyfs_schema::split::{Birth, Split};
use polyfs_store::state::{RegionKv as _, StateBatch, StoreError};

use super::{Gone, GroupState, ReplicaRecord, SharedState};
use crate::holding::Share;
use crate::state::gone;
use crate::types::{Membership, StoredMembership, log_id};

/// A child's log begins after this entry of term 0, which stands for its inherited state. A replica that lacks it gets
/// a snapshot.
pub(super) const INHERITED: u64 = 1;

/// The record of a voter in a pool's first region. As in a child, its initial state precedes its log.
#[must_use]
pub fn first_voter(region: &FirstRegion, replica: ReplicaId, lineage: Lineage) -> ReplicaRecord {
    let voters = || region.voters.keys().map(|id| id.0);
    let members = Membership::new_with_defaults(vec![voters().collect()], voters());
    let applied = Some(log_id(0, INHERITED));
    ReplicaRecord {
        applied,
        membership: StoredMembership::new(applied, members),
        ..ReplicaRecord::blank(replica, lineage)
    }
}

/// A child replica that has its state, and is not open yet.
#[derive(Clone, Debug)]
pub struct PendingChild {
    /// The group that was split.
    pub parent: GroupId,
    /// Its own group, and the other members.
    pub birth: Birth,
}

/// The child replicas that wait to be opened.
#[derive(Debug, Default)]
pub struct PendingChildren {
    waiting: Mutex<SortedMap<GroupId, PendingChild>>,
    notify: Notify,
}

impl PendingChildren {
    /// Waits until a split has been applied. Only one task may wait.
    pub async fn news(&self) {
        self.notify.notified().await;
    }

    /// The children that have yet to be opened.
    pub fn waiting(&self) -> Vec<PendingChild> {
        self.waiting.lock().values().cloned().collect()
    }

    /// Whether a child of this group has yet to be opened.
    pub fn has(&self, group: GroupId) -> bool {
        self.waiting.lock().contains_key(&group)
    }

    /// Removes a child that is open, or never will be.
    pub fn dismiss(&self, group: GroupId) {
        self.waiting.lock().remove(&group);
    }
}

/// Whether a split names exactly the members, which are not being changed.
pub(super) fn fits(split: &Split, membership: &Membership) -> bool {
    let members: BTreeSet<u64> = membership.nodes().map(|(id, ())| *id).collect();
    let seats_all = |birth: &Birth| {
        let old: BTreeSet<u64> = birth.seats.iter().map(|seat| seat.old.0).collect();
        let new: BTreeSet<u64> = birth.seats.iter().map(|seat| seat.new.0).collect();
        old == members && new.len() == members.len() && birth.seats.len() == members.len()
    };
    membership.get_joint_config().len() == 1 && split.cuts.iter().all(|(_, birth)| seats_all(birth))
}

/// A child region, and the members of its parent at the split.
pub(super) struct ChildRegion {
    pub(super) newborn: split::ChildRegion,
    pub(super) members: Membership,
}

impl ChildRegion {
    /// Writes the first state of the child replica; see [`GroupState::create_child`].
    pub(super) fn create<D: polyfs_store::disk::Dir>(
        &self,
        batch: &mut StateBatch<'_, D>,
        parent: &ReplicaRecord,
        draw_lineage: impl FnOnce() -> Lineage,
    ) -> Result<bool, StoreError> {
        let (group, places) = (self.newborn.birth.group, self.newborn.places);
        let Some(replica) = self.seat_of(parent.replica.0) else {
            return Ok(false);
        };
        let is_late = batch.get_group(group)?.is_some()
            || gone::decode(batch.get_node(Gone::NAME)?)?.has(group, replica);
        if is_late && !planted!("late_birth_overwrites") {
            return Ok(false);
        }
        let own = draw_lineage();
        let mut state = batch.lineage(own)?;
        for (key, value) in &self.newborn.records {
            state.put(key, value)?;
        }
        let record = ReplicaRecord {
            replica,
            lineage: parent.lineage,
            applied: Some(log_id(0, INHERITED)),
            membership: self.membership(),
            share: Some(Share { places, own }),
        };
        batch.set_group(group, INHERITED, &record.encode())?;
        Ok(true)
    }

    fn seat_of(&self, old: u64) -> Option<ReplicaId> {
        let mut seats = self.newborn.birth.seats.iter();
        seats.find(|seat| seat.old.0 == old).map(|seat| seat.new)
    }

    /// The parent's voters are the child's voters.
    fn membership(&self) -> StoredMembership {
        let new = |old| self.seat_of(old).map(|id| id.0);
        let voters = self.members.voter_ids().filter_map(new).collect();
        let all = self.members.nodes().filter_map(|(old, ())| new(*old));
        let members = Membership::new_with_defaults(vec![voters], all);
        StoredMembership::new(Some(log_id(0, INHERITED)), members)
    }
}

impl<R: Runtime> GroupState<R> {
    /// Writes a child replica's initial state. Returns false if its group has, or had, another replica here: that one
    /// was created from a snapshot while `parent` lagged, and is ahead.
    pub(super) fn create_child(
        &self,
        batch: &mut StateBatch<'_, R::Dir>,
        parent: &ReplicaRecord,
        due: &ChildRegion,
    ) -> Result<bool, StoreError> {
        due.create(batch, parent, || Lineage(self.log.runtime().random()))
    }

    /// Publishes a split's result after its commit, under the commit lock. `is_created` is set if the child was created.
    pub(super) fn publish_child(&self, parent: &ReplicaRecord, due: ChildRegion, is_created: bool) {
        if let Some(child) = due.seat_of(parent.replica.0).filter(|_| is_created) {
            let child = (due.newborn.birth.group, child);
            self.shared
                .timeline()
                .note_split((self.group, parent.replica), child);
        }
        if !is_created && let Err(error) = self.keep_for_empty_child(parent, &due.newborn) {
            let group = due.newborn.birth.group;
            tracing::warn!(%group, %error, "cannot keep the state of a split's child");
        }
        let (shared, birth) = (&self.shared, due.newborn.birth);
        self.inodes.forget();
        self.scale.forget();
        if is_created {
            shared
                .inner
                .by_snapshot
                .lock()
                .insert(birth.group, INHERITED);
            let (group, parent) = (birth.group, self.group);
            let mut waiting = shared.pending_children().waiting.lock();
            waiting.insert(group, PendingChild { parent, birth });
        } else {
            shared.sweep_later(parent.lineage);
        }
        shared.pending_children().notify.notify();
    }
}

impl<R: Runtime> SharedState<R> {
    /// The child replicas of splits that are not open yet.
    pub fn pending_children(&self) -> &PendingChildren {
        &self.inner.pending_children
    }
}
