//! Builds the response to `polyfs status` from the replicated state and the heartbeats.
//!
//! It extends the [`health`](super::controller::health) of the groups by that of the disks and the master.

use alloc::vec::Vec;

use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::request::Space;
pub use polyfs_schema::status::{
    ClusterStatus, LevelStatus, MoveLine, MrgStatus, NodeLine, NodeState, RegionCounts, Vitals,
    is_low_on_space,
};
use polyfs_schema::status::{StatusSource, Verdict};
use polyfs_schema::time::Instant;
use polyfs_schema::typed_reasons::TypedStatus;

use super::controller::{Controller, Liveness};
use super::state::MasterState;

/// The most moves that a status lists.
pub const MOVES_SHOWN_MAX: usize = 4096;

/// Whether the log waits for a disk that has space. A node that waits for space reports none as free.
fn is_stalled(vitals: &Vitals) -> bool {
    vitals.log_stalled && (vitals.free_bytes() > 0 || vitals.capacity_bytes == 0)
}

/// The problems of a node's disk.
fn disk_faults(node: NodeId, address: &str, vitals: &Vitals) -> Vec<HealthReason> {
    let mut faults = Vec::new();
    if is_stalled(vitals) {
        let address = address.into();
        faults.push(HealthReason::DiskStalled { node, address });
    }
    if vitals.free_bytes() < vitals.headroom_bytes() {
        let address = address.into();
        faults.push(HealthReason::DiskFull { node, address });
    }
    faults
}

/// Whether a replica that `node` has retired or set aside may be the last of its group. A lost volume with one replica
/// counts only on the nodes that it was placed on.
#[must_use]
pub fn may_be_last_holder(status: &ClusterStatus, reasons: &[HealthReason], node: NodeId) -> bool {
    let is_elsewhere = |reason: &HealthReason| {
        matches!(reason, HealthReason::SoleReplicaUnavailable { nodes, .. }
            if nodes.more == 0 && !nodes.named.contains(&node))
    };
    status.regions.unavailable > 0
        && (status.health == Verdict::Unavailable || !reasons.iter().any(is_elsewhere))
}

impl StatusSource for Controller {
    type State = MasterState;

    fn status(
        &self,
        me: NodeId,
        state: &MasterState,
        commits: bool,
        now: Instant,
    ) -> ClusterStatus {
        self.typed_status(me, state, commits, now).status
    }
}

impl Controller {
    /// The status as the master `me` sees it. `commits` is whether group 0 has just committed an entry.
    #[must_use]
    pub fn typed_status(
        &self,
        me: NodeId,
        state: &MasterState,
        commits: bool,
        now: Instant,
    ) -> TypedStatus {
        let controller = self;
        let (vitals, overview) = (controller.vitals(), controller.overview(now, state));
        let (mut health, mut reasons) = (overview.health, Vec::new());
        let mut is_degraded = false;
        for (id, node) in &state.nodes {
            if let Some(vitals) = vitals.get(id)
                && controller.liveness(now, *id) == Liveness::Alive
            {
                let faults = disk_faults(*id, &node.address, vitals);
                let is_needed = !state.is_copy_only(*id);
                is_degraded |= is_needed && !faults.is_empty();
                reasons.extend(faults);
                if !is_stalled(vitals)
                    && let Some((reason, degrades)) = self.outlier_reason(now, *id, &node.address)
                {
                    is_degraded |= is_needed && degrades;
                    reasons.push(reason);
                }
            }
        }
        if is_degraded {
            health.verdict = health.verdict.max(Verdict::Degraded);
        }
        if !commits {
            health.verdict = Verdict::Unavailable;
            health.unavailable = health.unavailable.max(1);
            reasons.push(HealthReason::MasterCannotCommit);
        }
        let level = controller.level_status(now, state);
        reasons.extend(controller.old_mounts(state, &level));
        reasons.extend(controller.avoided_nodes(state));
        reasons.extend(controller.small_disk(now, state));
        let mut regions = RegionCounts {
            under_replicated: health.under_replicated,
            unavailable: health.unavailable,
            ..RegionCounts::default()
        };
        for (space, _) in state.groups.values().filter_map(|group| group.region) {
            match space {
                Space::Meta => regions.meta += 1,
                Space::Data => regions.data += 1,
            }
        }
        let line = |(id, node): (&NodeId, &super::state::Node)| {
            let heartbeats = vitals.get(id).cloned().unwrap_or_default();
            let known_capacity = if heartbeats.capacity_bytes > 0 {
                heartbeats.capacity_bytes
            } else {
                node.capacity
            };
            let (replicas, leaders) = overview.counts.get(id).copied().unwrap_or_default();
            NodeLine {
                id: *id,
                address: node.address.clone(),
                zone: node.zone.clone(),
                state: match controller.liveness(now, *id) {
                    Liveness::Dead => NodeState::Dead,
                    Liveness::Silent => NodeState::Silent,
                    Liveness::Alive if node.draining => NodeState::Draining,
                    Liveness::Alive if is_stalled(&heartbeats) => NodeState::Stalled,
                    Liveness::Alive => NodeState::Alive,
                },
                version: heartbeats.version,
                used_bytes: heartbeats.used_bytes,
                capacity_bytes: known_capacity,
                replicas,
                leaders,
            }
        };
        let status = ClusterStatus {
            cluster_id: state.header.cluster,
            health: health.verdict,
            why: Vec::new(),
            master: me,
            mrg: MrgStatus {
                members: mrg_members(state, controller, now),
                leader: me,
            },
            nodes: state.nodes.iter().map(line).collect(),
            regions,
            moves: overview.moves,
            level,
        };
        TypedStatus::new(status, [overview.reasons, reasons].concat())
    }
}

/// The nodes with a voter of the master group, as its leader reported them, or else as the state has them.
fn mrg_members(state: &MasterState, controller: &Controller, now: Instant) -> Vec<NodeId> {
    let Some(group) = state.groups.get(&GroupId::MASTER) else {
        return Vec::new();
    };
    let reported = controller.leader(now, GroupId::MASTER);
    let voters = reported.map(|(_, _, leader)| leader.voters());
    let votes = |replica, role| {
        voters
            .as_ref()
            .map_or(role == super::entry::Role::Voter, |voters| {
                voters.contains(&replica)
            })
    };
    let members = group.replicas.iter();
    members
        .filter(|(id, placed)| votes(**id, placed.role))
        .map(|(_, placed)| placed.node)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::{Input, NodeReport};
    use crate::state::BootstrapNode;
    use alloc::string::String;
    use polyfs_schema::ids::StoreId;
    use polyfs_schema::ids::{BootNumber, ClusterId};
    use polyfs_schema::place::Ino;
    use polyfs_schema::time::Now;

    /// A write fails if two of three replicas are full, or one of two.
    #[test]
    fn mounts_are_warned_before_half_of_a_regions_replicas_can_be_full() {
        let with_free = |free| Vitals {
            capacity_bytes: free,
            ..Vitals::default()
        };
        let (low, roomy) = (with_free(500 << 20), with_free(50 << 30));
        let warned = |low_nodes: usize, roomy_nodes: usize| {
            let low = core::iter::repeat_n(&low, low_nodes);
            is_low_on_space(low.chain(core::iter::repeat_n(&roomy, roomy_nodes)), 3)
        };
        assert!(warned(0, 0) && warned(1, 0) && warned(1, 1) && warned(2, 1) && warned(2, 9));
        assert!(!warned(0, 1) && !warned(1, 2) && !warned(1, 9));
    }

    #[test]
    fn a_master_that_cannot_commit_is_unavailable_and_disk_faults_are_named() {
        let first_node = BootstrapNode {
            store: StoreId(1),
            boot: BootNumber(1),
            process: 1,
            address: "a:1".into(),
            zone: String::new(),
            capacity: 0,
        };
        let state = MasterState::found(ClusterId(1), first_node, Ino(1 << 32));
        let now = Now::default();
        let mut controller = Controller::new(now);
        let report = NodeReport {
            node: NodeId(1),
            replicas: Vec::new(),
        };
        controller.handle_input(now, &state, Input::Report(report));
        let mut status = |vitals: Vitals, commits| {
            controller.handle_input(now, &state, Input::Vitals(NodeId(1), vitals));
            ClusterStatus::new(NodeId(1), &state, &controller, commits, now.mono)
        };
        let says = |status: &ClusterStatus, what: &str| {
            status.why.iter().filter(|why| why.contains(what)).count()
        };
        assert_eq!(says(&status(Vitals::default(), true), "commit"), 0);
        let stuck = status(Vitals::default(), false);
        assert_eq!(stuck.health, Verdict::Unavailable);
        assert_eq!(says(&stuck, "can't commit"), 1);
        assert!(stuck.regions.unavailable > 0);
        let stalled = Vitals {
            log_stalled: true,
            ..Vitals::default()
        };
        let stalled = status(stalled, true);
        assert!(stalled.health >= Verdict::Degraded);
        assert_eq!(says(&stalled, "a:1 keeps its log waiting"), 1);
        let of = |used_bytes, capacity_bytes| Vitals {
            used_bytes,
            capacity_bytes,
            ..Vitals::default()
        };
        let waiting = Vitals {
            log_stalled: true,
            ..of(300 << 20, 300 << 20)
        };
        let waiting = status(waiting, true);
        assert_eq!(
            (says(&waiting, "is full"), says(&waiting, "log waiting")),
            (1, 0)
        );
        assert_eq!(waiting.nodes[0].state, NodeState::Alive);
        let full = status(of(296 << 20, 300 << 20), true);
        assert!(full.health >= Verdict::Degraded);
        assert_eq!(says(&full, "node n1 at a:1 is full"), 1);
        assert_eq!(says(&status(of(200 << 20, 300 << 20), true), "full"), 0);
    }
}
