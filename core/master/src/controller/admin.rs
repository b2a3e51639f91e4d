//! Decides whether an admin command is safe.
//!
//! These are the checks that need heartbeats. The result is the entry to propose, or the reasons for a refusal.

use alloc::vec::Vec;

use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::messages::{AdminRefusal, RefusalReason};
use polyfs_schema::time::Instant;

use super::survey::{GroupSurvey, ReplicaSurvey, Survey, target_voter_count};
use super::volume_health::{lacks_domains, nodes_needed, volume_names};
use super::{Controller, Liveness, abridged};
use crate::domains::Topology;
use crate::entry::{Entry, Role};
use crate::operator::Order;
use crate::settings;
use crate::state::MasterState;

impl Controller {
    /// The entry that carries out an admin command, and its warnings. Those of a forced command include what it loses.
    ///
    /// # Errors
    /// All reasons for refusing the command.
    pub fn check_command(
        &self,
        now: Instant,
        state: &MasterState,
        order: &Order,
    ) -> Result<(Entry, Vec<RefusalReason>), AdminRefusal> {
        let known = |node: &NodeId| {
            let known = state.nodes.get(node);
            known.ok_or(RefusalReason::UnknownNode { node: *node })
        };
        let mut warning = None;
        let (entry, mut losses, force) = match order {
            Order::Set { name, value } => {
                let value = settings::check(name, value).map_err(RefusalReason::Other)?;
                if name == settings::REPLICAS
                    && let Ok(replicas) = value.parse()
                {
                    warning = Survey::new(self, now, state, None).lowers_metadata(replicas);
                }
                let name = name.clone();
                (Entry::Set { name, value }, Vec::new(), false)
            }
            Order::MarkDead { node } => {
                known(node)?;
                self.check_mark_dead(now, *node)?;
                (Entry::MarkDead(*node), Vec::new(), false)
            }
            Order::Undrain { node } => {
                let (node, draining) = known(node).map(|_| (*node, false))?;
                (Entry::SetDraining { node, draining }, Vec::new(), false)
            }
            Order::Drain { node, force } if known(node)?.draining => {
                let (node, others_min) = (*node, 0);
                (Entry::Drain { node, others_min }, Vec::new(), *force)
            }
            Order::Drain { node, force } => {
                let survey = Survey::new(self, now, state, Some(*node));
                let awaited = survey.awaited_replacements();
                warning =
                    awaited.map(|(groups, nodes)| RefusalReason::NoReplacement { groups, nodes });
                let is_free = *force || state.is_copy_only(*node);
                let others_min = if is_free { 1 } else { survey.settings.replicas };
                let (node, others_min) = (
                    *node,
                    u8::try_from(others_min).expect("the count has a small bound"),
                );
                (
                    Entry::Drain { node, others_min },
                    survey.lost_by_drain(node)?,
                    *force,
                )
            }
            Order::Remove { node, force } if state.removed.contains_key(node) => {
                (Entry::Remove { node: *node }, Vec::new(), *force)
            }
            Order::Remove { node, force } => {
                known(node)?;
                let survey = Survey::new(self, now, state, None);
                let losses = survey.lost_by_removal(*node)?;
                warning = survey.shrinks_without_dead(*node);
                (Entry::Remove { node: *node }, losses, *force)
            }
        };
        if force || losses.is_empty() {
            losses.extend(warning);
            return Ok((entry, losses));
        }
        losses.push(RefusalReason::ForceRequired);
        Err(AdminRefusal(losses))
    }

    fn check_mark_dead(&self, now: Instant, node: NodeId) -> Result<(), RefusalReason> {
        match self.liveness(now, node) {
            Liveness::Alive => Err(RefusalReason::NodeRunning { node }),
            Liveness::Silent | Liveness::Dead => Ok(()),
        }
    }

    /// Whether this master can check an admin command: it has a heartbeat of every node, or has waited long enough for one.
    #[must_use]
    pub fn can_judge(&self, now: Instant, state: &MasterState) -> bool {
        let is_settled = now.since(self.since) >= super::ALIVE_WITHIN;
        // A node that was added more recently may still send its first heartbeat. Without it, a drain could be wrongly
        // refused.
        let is_known = |node: &NodeId| {
            self.liveness(now, *node) != Liveness::Silent
                || is_settled && self.silence(now, *node) >= super::ALIVE_WITHIN
        };
        state.nodes.keys().all(is_known)
    }
}

impl Survey<'_> {
    /// The risks of a drain, found by a trial placement of the node's replicas. The survey must treat the node as draining.
    fn lost_by_drain(&self, node: NodeId) -> Result<Vec<RefusalReason>, RefusalReason> {
        let mut held = self.groups.iter().flat_map(|info| &info.replicas);
        if self.state.is_copy_only(node) && !held.any(|it| it.node == node && it.may_vote()) {
            return Ok(Vec::new());
        }
        if self.usable == 0 {
            return Err(RefusalReason::LastUsableNode { node });
        }
        let mut losses = Vec::from_iter(self.too_few_without(node));
        let here = self
            .groups
            .iter()
            .filter(|info| info.replicas.iter().any(|held| held.node == node));
        let unmet = here
            .map(|info| info.goal)
            .filter(|goal| nodes_needed(self, *goal).is_some() || lacks_domains(self, *goal));
        let broken = volume_names(self.state, unmet.filter_map(|it| it.pool))
            .map(|volumes| RefusalReason::BreaksPolicy { node, volumes });
        let narrowed = self.narrowed_by_drain(node);
        let narrowed = narrowed.filter(|it| Some(it) != broken.as_ref());
        losses.extend(broken.into_iter().chain(narrowed));
        let mut layout = self.layout();
        layout.rules.pace = usize::MAX;
        let mut unplaceable = Vec::new();
        for (load, info) in self.groups.iter().enumerate() {
            let has_replica = info.replicas.iter().any(|held| held.node == node);
            // A voter that waits for a dead node only causes a warning.
            let placeable = self.placeable(info.goal);
            if has_replica && info.leader.is_some() && info.staying() < placeable {
                match layout.pick(load, None) {
                    Some(to) => layout.add(load, to),
                    None => unplaceable.push(info.id),
                }
            }
        }
        if !unplaceable.is_empty() {
            let groups = abridged(unplaceable);
            losses.push(RefusalReason::NoSpace { groups, node });
        }
        Ok(losses)
    }

    /// A warning if choosing this number of replicas takes away the further metadata voters of a large cluster.
    fn lowers_metadata(&self, replicas: usize) -> Option<RefusalReason> {
        let mut goals = self.groups.iter().map(|info| info.goal);
        let voters = goals.find(|goal| goal.is_raised)?.voters;
        (replicas < voters).then(|| {
            RefusalReason::Other(alloc::format!(
                "this also lowers the replicas of metadata from {voters} to {replicas}; to undo that, run `polyfs settings set replicas default`"
            ))
        })
    }

    /// The risk if fewer nodes than the setting `replicas` would remain.
    fn too_few_without(&self, node: NodeId) -> Option<RefusalReason> {
        let others = self.nodes.iter().filter(|info| info.id != node);
        let usable = others.filter(|info| info.is_usable);
        let (witnesses, storage): (Vec<_>, Vec<_>) = usable.partition(|info| info.is_witness);
        // One witness stands in for a third storage machine, and for no other.
        let machines = Topology::new(storage.iter().map(|info| info.domain)).machines;
        let stands_in = storage.len() == machines && machines <= 2 && !witnesses.is_empty();
        let others = storage.len() + usize::from(stands_in);
        let replicas = self.settings.replicas;
        (others < replicas).then_some(match others {
            ..3 => RefusalReason::NoRedundancy {
                node,
                others,
                replicas,
            },
            3.. => RefusalReason::FewerReplicas {
                node,
                others,
                replicas,
            },
        })
    }

    /// A warning if removing a dead node leaves groups with fewer voters than the setting `replicas`.
    fn shrinks_without_dead(&self, node: NodeId) -> Option<RefusalReason> {
        let removed = &self.nodes[self.site(node)?];
        let shrinks = |info: &GroupSurvey<'_>| {
            info.target_voters > target_voter_count(info.goal.voters, self.enrolled - 1)
        };
        let warns = removed.is_enrolled && !removed.is_usable && self.groups.iter().any(shrinks);
        self.too_few_without(node).filter(|_| warns)
    }

    fn lost_by_removal(&self, node: NodeId) -> Result<Vec<RefusalReason>, RefusalReason> {
        if self.state.nodes.len() == 1 {
            return Err(RefusalReason::OnlyNode { node });
        }
        let has_replica = |info: &&GroupSurvey<'_>| {
            let mut here = info.replicas.iter().filter(|held| held.node == node);
            here.any(|held| !self.is_optional(held)) && !info.is_written_off()
        };
        let there: Vec<&GroupSurvey<'_>> = self.groups.iter().filter(has_replica).collect();
        let mut losses = Vec::new();
        if !there.is_empty() && self.controller.liveness(self.now, node) == Liveness::Alive {
            let count = there.len();
            losses.push(RefusalReason::HoldsReplicas { node, count });
        }
        // A dead or draining node is already not counted.
        let is_counted = self
            .site(node)
            .is_some_and(|site| self.nodes[site].is_usable);
        losses.extend(self.too_few_without(node).filter(|_| is_counted));
        let dependent = there.iter().filter(|info| info.needs(node));
        let volumes = volume_names(
            self.state,
            dependent.clone().filter_map(|info| info.goal.pool),
        );
        losses.extend(volumes.map(|volumes| RefusalReason::LosesVolumes { node, volumes }));
        let dependent: Vec<GroupId> = dependent
            .filter(|info| !info.is_sole)
            .map(|info| info.id)
            .collect();
        if let Some(first) = dependent.first().copied() {
            let groups = abridged(dependent);
            losses.push(match first == GroupId::MASTER {
                true => RefusalReason::LosesMasterQuorum { node, groups },
                false => RefusalReason::LosesQuorum { node, groups },
            });
        }
        Ok(losses)
    }
}

impl GroupSurvey<'_> {
    /// Whether `node` has a voter, and the live voters on other nodes are not a quorum.
    fn needs(&self, node: NodeId) -> bool {
        let votes = |held: &&ReplicaSurvey<'_>| match self.leader {
            Some(_) => held.votes(),
            None => held.role == Role::Voter,
        };
        let voters = || self.replicas.iter().filter(votes);
        let all = self
            .leader
            .map_or(voters().count(), |leader| leader.voter_count());
        let others = voters().filter(|held| held.node != node && held.serves());
        // A storage replica and a witness are no quorum while the witness is ahead. Without a leader, it may be.
        let may_be_sole_copy = voters().any(|held| held.replica.is_witness() && held.node != node)
            && self
                .leader
                .is_none_or(|leader| leader.node == node && voters().any(|held| held.is_outrun));
        voters().any(|held| held.node == node) && (others.count() * 2 <= all || may_be_sole_copy)
    }
}
