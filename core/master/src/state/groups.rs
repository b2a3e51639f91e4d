//! Applies the entries that place, move and unplace replicas and split regions.
//!
//! A decision applies only to the version of the group that it was made on, so those of two masters, or delayed ones, never
//! mix.

use alloc::vec::Vec;

use polyfs_collections::CompactCollect as _;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, ReplicaId};
use polyfs_schema::messages::{Action, Cause};
use polyfs_schema::planted;
use polyfs_schema::split::Measure;
use polyfs_schema::split::{Birth, Seat, Split};

use super::encryption::holds_metadata;
use super::{Group, MasterState, Move, RecordId, Replica};
use crate::entry::{Reply, Role, Why};
use crate::events::Topic;

/// The most child regions of one split.
pub const SPLIT_CHILDREN_MAX: usize = 16;

impl MasterState {
    /// Gives a group the next version of the map.
    fn touch(&mut self, id: GroupId) -> &mut Group {
        self.will_change(RecordId::Group(id));
        self.header.map_version += 1;
        let group = self
            .groups
            .get_mut(&id)
            .expect("the caller has looked the group up");
        group.version = self.header.map_version;
        group
    }

    pub(super) fn place(&mut self, group: GroupId, node: NodeId) -> Reply {
        let known = self.groups.get(&group);
        let Some(known) = known.filter(|_| self.nodes.contains_key(&node)) else {
            return Reply::NotFound;
        };
        let mut placed = known.replicas.iter();
        if let Some((replica, _)) = placed.find(|(_, placed)| placed.node == node) {
            return Reply::Placed(*replica);
        }
        let is_witness = !holds_metadata(known) && self.is_witness(node);
        let (replica, role) = (self.header.last_replica.issue(is_witness), Role::Learner);
        let replicas = &mut self.touch(group).replicas;
        replicas.insert(replica, Replica { node, role });
        Reply::Placed(replica)
    }

    pub(super) fn set_role(&mut self, group: GroupId, replica: ReplicaId, role: Role) -> Reply {
        self.will_change(RecordId::Group(group));
        let known = self.groups.get_mut(&group);
        let Some(placed) = known.and_then(|known| known.replicas.get_mut(&replica)) else {
            return Reply::NotFound;
        };
        placed.role = role;
        self.touch(group);
        Reply::Done
    }

    pub(super) fn unplace(&mut self, group: GroupId, replica: ReplicaId, decided_on: u64) -> Reply {
        self.will_change(RecordId::Group(group));
        let Some(known) = self.groups.get_mut(&group) else {
            return Reply::NotFound;
        };
        let is_last = known.replicas.len() == 1;
        let is_late = known.version != decided_on;
        if is_last || is_late || known.replicas.remove(&replica).is_none() {
            return Reply::NotFound;
        }
        self.touch(group);
        let moving = self.moves.get(&group);
        if moving.is_some_and(|moving| [moving.from, moving.to].contains(&replica)) {
            self.moves.remove(&group);
        }
        Reply::Done
    }

    pub(super) fn add(
        &mut self,
        group: GroupId,
        decided_on: u64,
        node: NodeId,
        instead_of: Option<ReplicaId>,
        why: Why,
    ) -> Reply {
        let Some(known) = self.groups.get(&group) else {
            return Reply::NotFound;
        };
        let is_late = known.version != decided_on && !planted!("late_move_applied");
        let leaves = instead_of.and_then(|from| Some((from, known.replicas.get(&from)?.node)));
        let has_replica = known.replicas.values().any(|placed| placed.node == node);
        let is_barred = holds_metadata(known) && !self.has_tag(node, self.metadata_tag());
        if is_late || has_replica || is_barred || instead_of.is_some() != leaves.is_some() {
            return Reply::NotFound;
        }
        let Reply::Placed(to) = self.place(group, node) else {
            return Reply::NotFound;
        };
        let action = match leaves {
            Some((from, left)) => {
                self.moves.insert(group, Move { from, to, why });
                Action::MoveStarted {
                    group,
                    from: left,
                    to: node,
                }
            }
            None => Action::ReplicaAdded { group, node },
        };
        let topic = match why {
            Why::Growth | Why::Repair => Topic::Repair,
            Why::Drain | Why::Zone | Why::Full | Why::Balance | Why::Disks | Why::Locality => {
                Topic::Move
            }
        };
        self.record_event(topic, &action, why.cause());
        Reply::Placed(to)
    }

    pub(super) fn restore(
        &mut self,
        id: GroupId,
        decided_on: u64,
        replica: ReplicaId,
        node: NodeId,
    ) -> Reply {
        let version = self.groups.get(&id).map(|known| known.version);
        if version != Some(decided_on) || !self.nodes.contains_key(&node) {
            return Reply::NotFound;
        }
        self.moves.remove(&id);
        let (replicas, role) = (&mut self.touch(id).replicas, Role::Voter);
        replicas.retain(|_, placed| placed.node != node);
        replicas.insert(replica, Replica { node, role });
        let action = Action::ReplicaKept { group: id, node };
        self.record_event(Topic::Repair, &action, &Cause::ReplicaReappeared);
        Reply::Done
    }

    pub(super) fn cancel_move(&mut self, group: GroupId, decided_on: u64) -> Reply {
        let version = self.groups.get(&group).map(|known| known.version);
        if version != Some(decided_on) || self.moves.remove(&group).is_none() {
            return Reply::NotFound;
        }
        self.touch(group);
        self.record_event(
            Topic::Move,
            &Action::MoveCancelled { group },
            &Cause::MoveBlocked,
        );
        Reply::Done
    }

    pub(super) fn reserve_split(
        &mut self,
        id: GroupId,
        epoch: Epoch,
        count: u8,
        by: Measure,
    ) -> Reply {
        let known = self.groups.get(&id);
        let Some(known) = known.filter(|known| known.region.is_some() && known.epoch == epoch)
        else {
            return Reply::NotFound;
        };
        if known.is_split_drawn() {
            return Reply::SplitDrawn(known.split.clone());
        }
        let parent_replicas = known.replicas.clone();
        let mut births = Vec::new();
        for _ in 0..usize::from(count).clamp(1, SPLIT_CHILDREN_MAX) {
            self.header.last_group.0 += 1;
            let group = self.header.last_group;
            let seats = parent_replicas.iter().map(|(old, placed)| Seat {
                old: *old,
                new: self.header.last_replica.issue(old.is_witness()),
                node: placed.node,
            });
            let seats = seats.collect();
            births.push(Birth { group, seats });
        }
        self.will_change(RecordId::Group(id));
        let known = self
            .groups
            .get_mut(&id)
            .expect("the caller has looked the group up");
        known.split.clone_from(&births);
        let cause = match by {
            Measure::Size => Cause::RegionSize,
            Measure::Load => Cause::RegionLoad,
        };
        self.record_event(Topic::Split, &Action::SplitRequested { group: id }, &cause);
        Reply::SplitDrawn(births)
    }

    /// Relies only on the report: since the split, other IDs may have been reserved and the replicas may have changed.
    pub(super) fn split(&mut self, id: GroupId, split: &Split) -> Reply {
        let Some(parent) = self.groups.get(&id).cloned() else {
            return Reply::NotFound;
        };
        if split.epoch < parent.epoch {
            return Reply::Done;
        }
        let region = parent.region.filter(|_| split.epoch == parent.epoch);
        let pieces = region.and_then(|(space, places)| Some((space, split.pieces(places)?)));
        let Some((space, (kept, children))) = pieces else {
            return Reply::NotFound;
        };
        let is_new = |birth: &Birth| !self.groups.contains_key(&birth.group);
        if !children
            .iter()
            .all(|(_, birth)| is_new(birth) && !birth.seats.is_empty())
        {
            return Reply::NotFound;
        }
        let cut = self.touch(id);
        (cut.region, cut.epoch) = (Some((space, kept)), split.next_epoch());
        cut.split.clear();
        let seated = |seat: &Seat| {
            let old = parent.replicas.get(&seat.old);
            let (node, role) = (seat.node, old.map_or(Role::Voter, |old| old.role));
            (seat.new, Replica { node, role })
        };
        for (places, birth) in &children {
            let child = Group {
                region: Some((space, *places)),
                epoch: split.next_epoch(),
                replicas: birth.seats.iter().map(seated).compact_collect(),
                version: self.header.map_version,
                split: Vec::new(),
            };
            self.will_change(RecordId::Group(birth.group));
            self.groups.insert(birth.group, child);
        }
        let action = Action::RegionSplit {
            group: id,
            count: children.len() + 1,
        };
        self.record_event(Topic::Split, &action, &Cause::MasterRequest);
        Reply::Done
    }
}
