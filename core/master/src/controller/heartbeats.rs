//! Turns a heartbeat into the controller's inputs, and completes a [delta](crate::heartbeat_deltas) from the previous one.

use polyfs_schema::heartbeat::{Heard, Heartbeat};
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::ids::{BootNumber, NodeId};
use polyfs_schema::time::Now;

use super::{Controller, Input, ReplicaReport, ReplicaTerms};
use crate::peers::PeerIndex;
use crate::state::MasterState;

/// A node's last heartbeat, if a delta may follow it.
#[derive(Clone, Copy)]
pub(super) struct DeltaBase {
    boot: BootNumber,
    sequence: u64,
    /// It has a split that the state may lack. That must be proposed again, even if the report stays the same.
    has_pending_split: bool,
}

impl Controller {
    /// Handles a heartbeat at the master `me`, and returns the response. `None` refuses a delta that does not follow the
    /// node's last heartbeat here, and changes nothing.
    pub fn handle_heartbeat(
        &mut self,
        now: Now,
        (me, state): (NodeId, &MasterState),
        peers: &mut PeerIndex,
        mut heartbeat: Heartbeat,
        mut extras: HeartbeatExtras,
    ) -> Option<Heard> {
        let (node, boot) = (heartbeat.report.node, heartbeat.vitals.boot);
        let mut is_unchanged = false;
        if extras.is_delta {
            let base = self.delta_bases.get(&node)?;
            if (base.boot, base.sequence) != (boot, extras.sequence?.checked_sub(1)?) {
                return None;
            }
            // An update of the peer map depends on all the node's groups.
            is_unchanged = heartbeat.report.replicas.is_empty()
                && extras.terms.as_ref().is_none_or(ReplicaTerms::is_empty)
                && !base.has_pending_split
                && heartbeat.knows == state.header.map_version;
            if !is_unchanged {
                self.complete(&mut heartbeat, &mut extras)?;
            }
        }
        let update = peers.update_for(state, &heartbeat.report, heartbeat.knows);
        let has_pending_split = has_pending_split(state, &heartbeat.report.replicas);

        if let Some(rate) = extras.slow_uplink {
            self.handle_input(now, state, Input::SlowUplink(node, rate));
        }
        if let Some(condition) = extras.condition {
            self.record_condition(now.mono, node, condition);
        }
        self.handle_input(now, state, Input::Vitals(node, heartbeat.vitals));
        if let Some(shortage) = extras.shortage {
            self.handle_input(now, state, Input::Shortage(node, shortage));
        }
        if !is_unchanged {
            if let Some(terms) = extras.terms {
                self.handle_input(now, state, Input::Terms(node, terms));
            }
            self.handle_input(now, state, Input::Report(heartbeat.report));
        } else if let Some((at, _)) = self.heartbeats.get_mut(&node) {
            *at = now.mono;
        }
        if let Some(sequence) = extras.sequence.filter(|_| state.nodes.contains_key(&node)) {
            let base = DeltaBase {
                boot,
                sequence,
                has_pending_split,
            };
            self.delta_bases.insert(node, base);
        }
        Some(Heard {
            master: Some(me),
            version: state.header.map_version,
            peers: update,
            move_rate: Some(state.chosen().move_rate),
            is_removed: state.removed.contains_key(&node),
            level: Some(state.level),
        })
    }

    /// Adds the unchanged replicas and terms to a delta. `None` if it names a replica that the last heartbeat lacks.
    fn complete(&self, heartbeat: &mut Heartbeat, extras: &mut HeartbeatExtras) -> Option<()> {
        let report = &mut heartbeat.report;
        let mut replicas = self.heartbeats.get(&report.node)?.1.to_vec();
        for changed in report.replicas.drain(..) {
            let first = replicas.partition_point(|held| held.group < changed.group);
            let mut rest = replicas[first..].iter_mut();
            let held =
                rest.find(|it| (it.group, it.replica) == (changed.group, changed.replica))?;
            *held = changed;
        }
        report.replicas = replicas;
        if let Some(changed) = extras.terms.take().filter(|it| !it.is_empty()) {
            let mut terms = ReplicaTerms::clone(self.replica_terms.get(&report.node)?);
            for (replica, term) in changed {
                *terms.get_mut(&replica)? = term;
            }
            extras.terms = Some(terms);
        }
        Some(())
    }
}

fn has_pending_split(state: &MasterState, replicas: &[ReplicaReport]) -> bool {
    replicas.iter().any(|held| {
        held.split.as_ref().is_some_and(|split| {
            let group = state.groups.get(&held.group);
            group.is_none_or(|group| group.epoch <= split.epoch)
        })
    })
}

#[cfg(test)]
mod tests;
