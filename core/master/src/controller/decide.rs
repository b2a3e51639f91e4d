//! One look, from the survey to the outputs.
//!
//! Owns the order: what is decided first gets the nodes' turns for sending and receiving. Group 0 comes first, then
//! repairs, then drains, then zones and full nodes, and balance last.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use polyfs_schema::ids::{GroupId, NodeId};

use super::survey::{Seen, Survey};
use super::{Directive, Liveness, Output};
use crate::entry::Entry;
use crate::placement::Layout;

/// What has been decided so far in a look.
pub(super) struct Plan<'s, 'a> {
    pub(super) survey: &'s Survey<'a>,
    pub(super) layout: Layout,
    /// Groups that lack a replica and can be given one, by their place in the survey.
    pub(super) lacking: Vec<usize>,
    /// Leaders that are told to hand over, and to which node.
    pub(super) handed: BTreeMap<GroupId, NodeId>,
    outputs: Vec<Output>,
}

impl<'s, 'a> Plan<'s, 'a> {
    pub(super) fn new(survey: &'s Survey<'a>) -> Self {
        Self {
            survey,
            layout: survey.layout(),
            lacking: Vec::new(),
            handed: BTreeMap::new(),
            outputs: Vec::new(),
        }
    }

    pub(super) fn decide(mut self) -> (Vec<Output>, BTreeMap<GroupId, NodeId>) {
        let survey = self.survey;
        self.note_deaths();
        self.destroy_what_is_not_placed();
        self.hand_over();
        // While group 0 grows on living nodes nothing else is placed.
        let mut may_place = true;
        for (index, seen) in survey.groups.iter().enumerate() {
            self.create_unborn(seen);
            let grows = self.step(index, seen);
            if seen.id == GroupId::MASTER {
                may_place = !(self.place_lacking() || grows);
            }
        }
        if may_place {
            self.place_lacking();
            self.begin_moves();
        }
        self.ask_for_splits();
        // Last: they raise a group's version, and what was decided on this one would be refused after them.
        survey.groups.iter().for_each(|seen| self.follow(seen));
        for (group, split) in &survey.controller.splits {
            let (group, split) = (*group, split.clone());
            self.propose(Entry::Split { group, split });
        }
        (self.outputs, self.handed)
    }

    pub(super) fn direct(&mut self, node: NodeId, directive: Directive) {
        self.outputs.push(Output::Direct(node, directive));
    }

    pub(super) fn propose(&mut self, entry: Entry) {
        self.outputs.push(Output::Propose(entry));
    }

    fn note_deaths(&mut self) {
        let Survey { state, nodes, .. } = self.survey;
        for seen in nodes
            .iter()
            .filter(|seen| state.nodes.contains_key(&seen.id))
        {
            let (node, dead) = (seen.id, seen.liveness == Liveness::Dead);
            if dead != state.dead.contains(&node) {
                self.propose(Entry::SetDead { node, dead });
            }
        }
    }

    /// A replica that its node reports, that is not placed there, and that is of a group's past (a lower id was drawn):
    /// a split's new replicas are reported by their nodes before the split is reported here.
    fn destroy_what_is_not_placed(&mut self) {
        let survey = self.survey;
        for node in &survey.nodes {
            let reports = node.reports.unwrap_or_default();
            if !node.is_alive() || node.found == reports.len() {
                continue;
            }
            for report in reports {
                let (group, replica) = (report.group, report.replica);
                let Ok(index) = survey.groups.binary_search_by_key(&group, |seen| seen.id) else {
                    continue;
                };
                let seen = &survey.groups[index];
                let is_placed = seen.group.replicas.contains_key(&replica);
                // During a joint change the old voters alone may have elected a successor, with other members.
                let is_member = seen.leader.is_none_or(|leader| {
                    leader.report.joint
                        || leader.report.members.iter().any(|m| m.replica == replica)
                });
                if !is_placed && !is_member && replica <= survey.state.header.last_replica {
                    self.direct(node.id, Directive::DestroyReplica { group, replica });
                } else if !is_placed && !report.suspect && seen.is_voter(replica) {
                    // Born late, on a disk that was full: it would keep its successor out for ever.
                    let (version, node) = (seen.group.version, node.id);
                    self.propose(Entry::Restore {
                        group,
                        version,
                        replica,
                        node,
                    });
                }
            }
        }
    }

    /// The leader's membership is the truth; the state follows it.
    fn follow(&mut self, seen: &Seen<'_>) {
        if seen.leader.is_none_or(|leader| leader.report.joint) {
            return;
        }
        for held in &seen.held {
            if let Some(member) = held.member.filter(|member| member.role != held.role) {
                let (group, replica, role) = (seen.id, held.replica, member.role);
                self.propose(Entry::SetRole {
                    group,
                    replica,
                    role,
                });
            }
        }
    }
}
