//! What status says: is everything served, and does everything have its copies?
//!
//! A group without a living majority of its voters, or whose leader is not heard, is unavailable. A group with fewer
//! living voters than it should have, the setting `replicas` at the least, is under-replicated, also in a cluster that has not
//! so many nodes: a cluster of one node is `degraded: one copy` by design, and says so. A node that is not heard degrades,
//! until it is dead and holds nothing. A replica that its own node does not report (retired) is no living copy; one whose
//! disk failed a sync (suspect) serves, and is no copy to rely on.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::ids::NodeId;
use polyfs_schema::status::MoveLine;
pub use polyfs_schema::status::{Health, Verdict};
use polyfs_schema::time::Instant;

use super::survey::{Held, Survey};
use super::{Ailment, Controller, Liveness, MasterState, NAMED_MAX, abridged};
use crate::entry::Role;

/// What one survey tells status.
pub(crate) struct Overview {
    pub(crate) health: Health,
    /// Replicas placed on each node, and regions led by it.
    pub(crate) counts: BTreeMap<NodeId, (usize, usize)>,
    pub(crate) moves: Vec<MoveLine>,
}

impl Controller {
    pub(crate) fn overview(&self, now: Instant, state: &MasterState) -> Overview {
        let survey = Survey::new(self, now, state, None);
        let nodes = survey.nodes.iter();
        Overview {
            health: survey.health(),
            counts: nodes
                .map(|node| (node.id, (node.placed, node.leads)))
                .collect(),
            moves: survey.move_lines(),
        }
    }

    /// The health of the cluster as this master sees it; a new master sees little until the nodes have reported.
    #[must_use]
    pub fn health(&self, now: Instant, state: &MasterState) -> Health {
        Survey::new(self, now, state, None).health()
    }
}

impl Survey<'_> {
    /// Names each node that holds the only voter of some group, unless it is the only node.
    fn single_voter_disks(&self) -> Vec<String> {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for seen in self.groups.iter().filter(|_| self.state.nodes.len() > 1) {
            let mut voters = seen.held.iter().filter(|held| match seen.leader {
                Some(leader) => held.votes() && leader.voter_count() == 1,
                None => held.role == Role::Voter,
            });
            if let (Some(only), None) = (voters.next(), voters.next()) {
                *counts.entry(only.node).or_default() += 1;
            }
        }
        let named = counts.iter().take(NAMED_MAX).filter_map(|(id, count)| {
            let (address, all) = (&self.state.nodes.get(id)?.address, self.groups.len());
            Some(format!(
                "{count} of {all} groups depend on the disk of node {id} at {address}, their only voter"
            ))
        });
        let more = counts.len().saturating_sub(NAMED_MAX);
        let more =
            (more > 0).then(|| format!("{more} more nodes each hold the only voter of a group"));
        named.chain(more).collect()
    }

    /// Explains why voters stay on dead or draining nodes, if groups have more voters than there are usable nodes.
    pub(super) fn awaited_replacements(&self) -> Option<String> {
        let waiting = self.groups.iter().filter(|seen| seen.seats > self.usable);
        let waiting: Vec<_> = waiting.map(|seen| seen.id).collect();
        let dead = self
            .nodes
            .iter()
            .filter(|node| node.is_enrolled && !node.is_usable);
        let dead: Vec<_> = dead.map(|node| node.id).collect();
        (!waiting.is_empty() && !dead.is_empty()).then(|| {
            let (waiting, dead) = (abridged(&waiting), abridged(&dead));
            format!(
                "no node is free to replace the dead or draining voters of {waiting}: add a node, restart {dead}, or accept fewer voters with `polyfs node remove`"
            )
        })
    }

    pub(super) fn health(&self) -> Health {
        let state = self.state;
        let (mut under_replicated, mut unavailable, mut single_vote, mut suspect) = (0, 0, 0, 0);
        for seen in &self.groups {
            let Some(leader) = seen.leader else {
                unavailable += 1;
                continue;
            };
            let living = || {
                seen.held
                    .iter()
                    .filter(|held| held.votes() && held.serves())
            };
            let is_suspect = |held: &&Held<'_>| held.ailment == Some(Ailment::Suspect);
            let (living, unsound) = (living().count(), living().filter(is_suspect).count());
            let all = leader.voter_count();
            suspect += unsound;
            unavailable += usize::from(living * 2 <= all);
            let should = seen
                .seats
                .max(self.goal(seen.id).min(self.settings.replicas));
            under_replicated += usize::from(living - unsound < should);
            single_vote += usize::from(all == 1 && should > 1 && state.nodes.len() > 1);
        }
        let mut why = Vec::new();
        if unavailable > 0 {
            why.push(format!(
                "{unavailable} groups have no leader or no living majority"
            ));
        }
        if under_replicated > 0 && state.nodes.len() == 1 {
            why.push("one copy: add two nodes to survive the loss of one".into());
        } else if under_replicated > 0 {
            why.push(format!(
                "{under_replicated} groups have fewer living copies than they should"
            ));
        }
        if suspect > 0 {
            why.push(format!(
                "{suspect} replicas are damaged, or on a disk that failed a sync (the logs of the nodes say which): they serve, and are replaced once others can do without them"
            ));
        }
        if single_vote > 0 {
            why.push(format!(
                "one disk holds the only vote of {single_vote} groups"
            ));
        }
        why.extend(self.single_voter_disks());
        why.extend(self.awaited_replacements());
        let mut all_heard = true;
        for seen in &self.nodes {
            let is_past = seen.liveness == Liveness::Dead && seen.placed == 0;
            let node = state.nodes.get(&seen.id);
            let Some(node) = node.filter(|_| seen.liveness != Liveness::Alive && !is_past) else {
                continue;
            };
            why.push(format!("node {} at {} is not heard", seen.id, node.address));
            all_heard = false;
        }
        let verdict = if unavailable > 0 {
            why.push(polyfs_schema::recovery::HINT.into());
            Verdict::Unavailable
        } else if under_replicated > 0 || !all_heard {
            Verdict::Degraded
        } else {
            Verdict::Ok
        };
        Health {
            verdict,
            why,
            under_replicated,
            unavailable,
        }
    }
}
