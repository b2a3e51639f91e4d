//! Applies the entries that mark nodes dead or alive, and tag, drain or remove them.
//!
//! The checks that need no heartbeats are repeated here, because two admin commands may have been checked against the same
//! state.

use alloc::vec::Vec;

use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::{Action, Cause, Name};
use polyfs_schema::placement::{
    ALL_NODES_MAX, PolicyError, TAGS_MAX, TagReport, VOTERS_MAX, check_tag,
};
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::time::Timestamp;

use super::{MasterState, OFTEN_AWAY_ABSENCES};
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

    /// Checks that the nodes that are not draining could meet a policy, and returns its number of voters.
    ///
    /// # Errors
    /// If the policy is invalid, or the cluster lacks the nodes. The default replicas without a tag are always possible.
    pub fn check_policy(&self, policy: &Policy) -> Result<usize, PolicyError> {
        let tag = policy.disks.as_deref();
        tag.map_or(Ok(()), check_tag)?;
        let enrolled = self.nodes.iter().filter(|(_, it)| !it.draining);
        let all = enrolled.clone().count().max(1);
        let needed = match policy.replicas {
            Replicas::Count(count) if count > VOTERS_MAX || count.is_multiple_of(2) => {
                return Err(PolicyError::InvalidCount(count));
            }
            Replicas::Count(count) => usize::from(count),
            Replicas::All if all > ALL_NODES_MAX => return Err(PolicyError::TooManyNodes(all)),
            Replicas::Default | Replicas::All => self.chosen().replicas.min((all - 1) | 1),
        };
        let found = enrolled.filter(|(id, _)| self.has_tag(**id, tag)).count();
        match policy.disks.clone() {
            Some(tag) if found < needed => Err(PolicyError::TooFewTagged { tag, needed, found }),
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

    pub(super) fn set_draining(&mut self, id: NodeId, draining: bool) -> Reply {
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
        let others = self.nodes.iter();
        let others =
            others.filter(|(id, other)| **id != node && !other.draining && !self.dead.contains(id));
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
        let Some(node) = self.nodes.remove(&id) else {
            return Reply::NotFound;
        };
        self.removed.insert(id, node.store);
        self.dead.remove(&id);
        self.absences.remove(&id);
        self.tags.remove(&id);
        self.header.map_version += 1;
        self.record_admin_event(&Action::NodeRemoved {
            node: id,
            address: node.address,
        });
        Reply::Done
    }
}
