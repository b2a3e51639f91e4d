//! Turns a survey into the outputs of one pass.
//!
//! The order matters, because earlier decisions use up the nodes' limits on concurrent moves: the master group, repairs,
//! drains, zones and full nodes, and balancing last.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId};

use super::survey::{GroupSurvey, Survey};
use super::{Directive, Liveness, Output};
use crate::entry::Entry;
use crate::placement::Layout;

/// The decisions of a pass so far.
pub(super) struct Plan<'s, 'a> {
    pub(super) survey: &'s Survey<'a>,
    pub(super) layout: Layout,
    /// The survey indexes of the groups that lack a replica and can be given one.
    pub(super) lacking: Vec<usize>,
    /// The leadership transfers requested in this pass, with their targets.
    pub(super) transferred: SortedMap<GroupId, NodeId>,
    outputs: Vec<Output>,
}

impl<'s, 'a> Plan<'s, 'a> {
    pub(super) fn new(survey: &'s Survey<'a>) -> Self {
        Self {
            survey,
            layout: survey.layout(),
            lacking: Vec::new(),
            transferred: SortedMap::new(),
            outputs: Vec::new(),
        }
    }

    pub(super) fn decide(mut self) -> (Vec<Output>, SortedMap<GroupId, NodeId>) {
        let survey = self.survey;
        self.propose_liveness_changes();
        if let Some(entry) = survey.end_of_plain_metadata() {
            self.propose(entry);
        }
        self.destroy_unplaced_replicas();
        self.plan_transfers();
        // Nothing else is placed while the master group grows on live nodes.
        let mut may_place = true;
        for (index, info) in survey.groups.iter().enumerate() {
            self.create_missing_children(info);
            let grows = self.step(index, info);
            if info.id == GroupId::MASTER {
                may_place = !(self.place_lacking() || grows);
            }
        }
        if may_place {
            self.place_lacking();
            self.begin_moves();
            self.place_copies();
            self.replace_misfits();
        }
        self.request_splits();
        // These come last: they raise a group's version, which invalidates the decisions made on the current one.
        survey.groups.iter().for_each(|info| self.sync_roles(info));
        for (group, split) in &survey.controller.splits {
            let (group, split) = (*group, split.clone());
            self.propose(Entry::Split { group, split });
        }
        (self.outputs, self.transferred)
    }

    pub(super) fn direct(&mut self, node: NodeId, directive: Directive) {
        self.outputs.push(Output::Direct(node, directive));
    }

    pub(super) fn propose(&mut self, entry: Entry) {
        self.outputs.push(Output::Propose(entry));
    }

    fn propose_liveness_changes(&mut self) {
        let Survey { state, nodes, .. } = self.survey;
        for info in nodes
            .iter()
            .filter(|info| state.nodes.contains_key(&info.id))
        {
            let (node, controller) = (info.id, self.survey.controller);
            let dead =
                info.liveness == Liveness::Dead && controller.has_timed_out(self.survey.now, node);
            if dead != state.dead.contains(&node) {
                self.propose(Entry::SetDead { node, dead });
            }
        }
    }

    /// Destroys reported replicas that are neither placed nor members. Their node decides if the group is unknown, because
    /// nodes report a split's children before the master has recorded the split.
    fn destroy_unplaced_replicas(&mut self) {
        let survey = self.survey;
        for node in &survey.nodes {
            let reports = node.reports.unwrap_or_default();
            if !node.is_alive() || node.found == reports.len() {
                continue;
            }
            for report in reports {
                let (group, replica) = (report.group, report.replica);
                let Ok(index) = survey.groups.binary_search_by_key(&group, |info| info.id) else {
                    if survey.state.header.last_volume.follows_a_pool()
                        && survey.state.is_unmapped(group)
                    {
                        self.direct(node.id, Directive::DestroyUnmapped { group, replica });
                    }
                    continue;
                };
                let info = &survey.groups[index];
                let is_placed = info.group.replicas.contains_key(&replica);
                // During a joint change the old voters alone may have elected a successor, with other members.
                let is_member = info.leader.is_none_or(|leader| {
                    leader.report.joint
                        || leader.report.members.iter().any(|m| m.replica == replica)
                });
                if !is_placed && !is_member && replica <= survey.state.header.last_replica {
                    self.direct(node.id, Directive::DestroyReplica { group, replica });
                } else if !is_placed && !report.suspect && info.is_voter(replica) {
                    // A split's child that was created late, on a full disk. It would block its successor forever.
                    let (version, node) = (info.group.version, node.id);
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

    /// Updates the roles in the state from the leader's membership, which is authoritative.
    fn sync_roles(&mut self, info: &GroupSurvey<'_>) {
        if info.leader.is_none_or(|leader| leader.report.joint) {
            return;
        }
        for held in &info.replicas {
            if let Some(member) = held.member.filter(|member| member.role != held.role) {
                let (group, replica, role) = (info.id, held.replica, member.role);
                self.propose(Entry::SetRole {
                    group,
                    replica,
                    role,
                });
            }
        }
    }
}
