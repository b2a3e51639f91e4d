//! Applies the entries that admit nodes, mark them dead or alive, and tag, drain or remove them.
//!
//! The checks that need no heartbeats are repeated here, because two admin commands may have been checked against the same
//! state.

use alloc::vec::Vec;

use polyfs_collections::CompactCollect as _;
use polyfs_schema::ids::NodeId;
use polyfs_schema::master_rpc::Joiner;
use polyfs_schema::messages::{Action, Cause, Name};
use polyfs_schema::placement::{
    ALL_NODES_MAX, NodeRole, PolicyError, TAGS_MAX, TagReport, Tags, VOTERS_MAX, check_tag,
};
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::time::Timestamp;

use super::{MasterState, Node, OFTEN_AWAY_ABSENCES, RecordId, TABLE_MAX, TEXT_BYTES_MAX};
use crate::entry::Reply;
use crate::events::Topic;
use crate::settings::span;

impl MasterState {
    /// Whether a node has had several long absences in the last week. Placement prefers other nodes.
    #[must_use]
    pub fn is_often_away(&self, node: NodeId) -> bool {
        self.absences
            .get(&node)
            .is_some_and(|ends| ends.len() >= OFTEN_AWAY_ABSENCES)
    }

    /// Whether a node has the tag, if one is required.
    #[must_use]
    pub fn has_tag(&self, node: NodeId, tag: Option<&str>) -> bool {
        tag.is_none_or(|tag| self.tags.get(&node).is_some_and(|it| it.contains(tag)))
    }

    /// Whether a member is to hold only the non-voting copies for `--replicas all`.
    #[must_use]
    pub fn is_copy_only(&self, node: NodeId) -> bool {
        self.copy_only.contains(&node) && self.nodes.contains_key(&node)
    }

    /// Whether a member is to hold no file data, except for what is in the metadata.
    #[must_use]
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.witnesses.contains(&node) && self.nodes.contains_key(&node)
    }

    /// Those members.
    pub fn witnesses(&self) -> impl Iterator<Item = NodeId> {
        self.witnesses
            .iter()
            .copied()
            .filter(|id| self.is_witness(*id))
    }

    /// Whether there is a witness that is not draining.
    pub(crate) fn has_enrolled_witness(&self) -> bool {
        self.witnesses().any(|id| !self.nodes[&id].draining)
    }

    /// The members that may vote.
    pub fn voting_nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> + Clone {
        let nodes = self.nodes.iter().map(|(id, node)| (*id, node));
        nodes.filter(|(id, _)| !self.is_copy_only(*id))
    }

    /// Those of them that are not draining and have the tag, if one is required.
    pub(crate) fn enrolled_nodes(&self, tag: Option<&str>) -> impl Iterator<Item = NodeId> {
        let nodes = self.voting_nodes().filter(|(_, it)| !it.draining);
        nodes
            .map(|it| it.0)
            .filter(move |id| self.has_tag(*id, tag))
    }

    /// Those of them that may hold file data.
    pub(crate) fn storage_nodes(&self, tag: Option<&str>) -> impl Iterator<Item = NodeId> {
        self.enrolled_nodes(tag).filter(|id| !self.is_witness(*id))
    }

    /// Checks that the nodes that are not draining could meet a policy, and returns its number of voters with data.
    ///
    /// # Errors
    /// If the policy is invalid, or the cluster lacks the nodes. The default replicas without a tag are always possible.
    pub fn check_policy(&self, policy: &Policy) -> Result<usize, PolicyError> {
        let tag = policy.disks.as_deref();
        tag.map_or(Ok(()), check_tag)?;
        let all = self.storage_nodes(None).count().max(1);
        let members = self.nodes.values().filter(|it| !it.draining).count();
        let needed = match policy.replicas {
            Replicas::Count(count) if count > VOTERS_MAX || count.is_multiple_of(2) => {
                return Err(PolicyError::InvalidCount(count));
            }
            Replicas::Count(count) => usize::from(count),
            Replicas::All if members > ALL_NODES_MAX => {
                return Err(PolicyError::TooManyNodes(members));
            }
            Replicas::Default | Replicas::All
                if (all, self.chosen().replicas) == (2, 3) && self.has_enrolled_witness() =>
            {
                2
            }
            Replicas::Default | Replicas::All => self.chosen().replicas.min((all - 1) | 1),
        };
        let found = self.storage_nodes(tag).count();
        match policy.disks.clone() {
            Some(tag) if found < needed => {
                let enrolled = self.storage_nodes(None);
                let tags = enrolled.filter_map(|id| self.tags.get(&id)).flatten();
                let known = Vec::from_iter(tags.cloned().compact_collect::<Tags>());
                Err(PolicyError::TooFewTagged {
                    tag,
                    needed,
                    found,
                    known,
                })
            }
            None if all < needed => Err(PolicyError::TooFewNodes { needed, found }),
            Some(_) | None => Ok(needed),
        }
    }

    pub(super) fn set_tags(&mut self, TagReport { node, boot, tags }: TagReport) -> Reply {
        if self.nodes.get(&node).is_none_or(|it| it.boot > boot) {
            return Reply::NotFound;
        }
        if tags.len() > TAGS_MAX || tags.iter().any(|it| check_tag(it).is_err()) {
            return Reply::TooLarge;
        }
        self.will_change(RecordId::Tags(node));
        match tags.is_empty() {
            true => self.tags.remove(&node),
            false => self.tags.insert(node, tags),
        };
        Reply::Done
    }

    pub(super) fn set_absences(&mut self, node: NodeId, ends: Vec<Timestamp>) -> Reply {
        if ends.is_empty() || !self.nodes.contains_key(&node) {
            self.absences.remove(&node);
        } else {
            self.absences.insert(node, ends);
        }
        Reply::Done
    }

    /// P1: a known store keeps its node ID. An older boot number, or a second process with the same one, reveals a copy of the
    /// store.
    pub(super) fn join(&mut self, new: Node) -> Reply {
        if let Some(other) = self.header.dissolved {
            return Reply::Dissolved(other);
        }
        if new.address.len() > TEXT_BYTES_MAX || new.zone.len() > TEXT_BYTES_MAX {
            return Reply::TooLarge;
        }
        if self.removed.values().any(|store| *store == new.store) {
            return Reply::Removed;
        }
        let known = self.nodes.iter().find(|(_, node)| node.store == new.store);
        let Some((id, node)) = known else {
            if self.nodes.len() >= TABLE_MAX {
                return Reply::TooLarge;
            }
            self.header.last_node.0 += 1;
            self.header.map_version += 1;
            let (node, address) = (self.header.last_node, new.address.clone());
            self.record_event(
                Topic::Node,
                &Action::NodeJoined { node, address },
                &Cause::JoinRequest,
            );
            self.will_change(RecordId::Node(node));
            self.nodes.insert(self.header.last_node, new);
            return Reply::Joined(self.header.last_node);
        };
        let is_copy =
            new.boot < node.boot || (new.boot == node.boot && new.process != node.process);
        if is_copy {
            return Reply::ComeBackEmpty;
        }
        let id = *id;
        // A repeated request of the same start may arrive after the one that gave the node its role.
        if new.boot > node.boot {
            self.copy_only.remove(&id);
            self.witnesses.remove(&id);
        }
        let (has_moved, draining) = (node.address != new.address, node.draining);
        self.will_change(RecordId::Node(id));
        self.nodes.insert(id, Node { draining, ..new });
        if has_moved {
            self.header.map_version += 1;
        }
        Reply::Joined(id)
    }

    /// One entry admits and marks the node, so that no pass of the controller takes it for an ordinary one.
    pub(super) fn join_as(&mut self, joiner: Joiner, role: NodeRole) -> Reply {
        let reply = self.join(Node {
            store: joiner.store,
            boot: joiner.boot,
            process: joiner.process,
            address: joiner.address,
            zone: joiner.zone,
            capacity: joiner.capacity,
            draining: false,
        });
        if let Reply::Joined(id) = reply {
            match role {
                NodeRole::Storage => {}
                NodeRole::Witness => drop(self.witnesses.insert(id)),
                NodeRole::CopyOnly => drop(self.copy_only.insert(id)),
            }
        }
        reply
    }

    pub(super) fn set_dead(&mut self, node: NodeId, dead: bool) -> Reply {
        if !self.nodes.contains_key(&node) {
            return Reply::NotFound;
        }
        if dead && self.dead.insert(node) {
            let duration = Name(span(self.chosen().dead_after));
            self.record_event(
                Topic::Node,
                &Action::NodeDead { node },
                &Cause::NoHeartbeat { duration },
            );
        } else if !dead && self.dead.remove(&node) {
            self.record_event(
                Topic::Node,
                &Action::NodeReturned { node },
                &Cause::HeartbeatsResumed,
            );
        }
        Reply::Done
    }

    pub(super) fn mark_dead(&mut self, node: NodeId) -> Reply {
        if !self.nodes.contains_key(&node) {
            return Reply::NotFound;
        }
        if self.dead.insert(node) {
            self.record_admin_event(&Action::NodeDead { node });
        }
        Reply::Done
    }

    pub(super) fn set_draining(&mut self, id: NodeId, draining: bool) -> Reply {
        self.will_change(RecordId::Node(id));
        let Some(node) = self.nodes.get_mut(&id) else {
            return Reply::NotFound;
        };
        if core::mem::replace(&mut node.draining, draining) != draining {
            self.record_admin_event(&match draining {
                true => Action::DrainStarted { node: id },
                false => Action::DrainCancelled { node: id },
            });
        }
        Reply::Done
    }

    pub(super) fn drain(&mut self, node: NodeId, others_min: u8) -> Reply {
        let others = self.voting_nodes();
        let others =
            others.filter(|(id, other)| *id != node && !other.draining && !self.dead.contains(id));
        if others.count() < usize::from(others_min) {
            return Reply::InUse;
        }
        self.set_draining(node, true)
    }

    /// The node's replicas stay placed until they are replaced, like those of a dead node.
    pub(super) fn remove(&mut self, id: NodeId) -> Reply {
        if self.removed.contains_key(&id) {
            return Reply::Done;
        }
        if self.nodes.keys().eq([&id]) {
            return Reply::InUse;
        }
        self.will_change(RecordId::Node(id));
        self.will_change(RecordId::Tags(id));
        let Some(node) = self.nodes.remove(&id) else {
            return Reply::NotFound;
        };
        self.removed.insert(id, node.store);
        self.dead.remove(&id);
        self.absences.remove(&id);
        self.tags.remove(&id);
        self.copy_only.remove(&id);
        self.witnesses.remove(&id);
        self.header.map_version += 1;
        self.record_admin_event(&Action::NodeRemoved {
            node: id,
            address: node.address,
        });
        Reply::Done
    }
}
