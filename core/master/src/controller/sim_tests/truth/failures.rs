//! Fails nodes, machines and zones of the model cluster, and reads its volumes.

use std::collections::BTreeSet;
use std::format;

use polyfs_schema::pool::Replicas;

use super::super::super::health::Verdict;
use super::super::super::*;
use super::Cluster;
use super::commands::pick;
use crate::tolerance::{RunningNode, Tolerance};

pub(super) type Nodes = BTreeSet<NodeId>;

/// The failures that a volume survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Survives {
    /// Any so many machines at once.
    machines: usize,
    any_zone: bool,
}

impl Survives {
    pub(super) fn least(self, other: Self) -> Self {
        Self {
            machines: self.machines.min(other.machines),
            any_zone: self.any_zone && other.any_zone,
        }
    }
}

/// Every choice of some of the domains: their number, and their nodes.
fn choices(domains: &[Nodes]) -> impl Iterator<Item = (usize, Nodes)> {
    (0..1_u32 << domains.len()).map(|bits| {
        let chosen = (0..domains.len()).filter(|at| bits >> at & 1 == 1);
        let nodes = chosen.flat_map(|at| domains[at].iter().copied());
        (bits.count_ones() as usize, nodes.collect())
    })
}

fn singletons(nodes: impl IntoIterator<Item = NodeId>) -> Vec<Nodes> {
    nodes.into_iter().map(|it| [it].into()).collect()
}

/// The node of each voter of a group, or `None` for a voter that does not exist.
type Voters = Vec<Option<NodeId>>;

fn keep_quorums(groups: &[Voters], failed: &Nodes) -> bool {
    groups.iter().all(|voters| {
        let left = voters.iter().flatten().filter(|it| !failed.contains(it));
        left.count() * 2 > voters.len()
    })
}

impl Cluster {
    fn voters(&self, groups: Vec<GroupId>) -> Vec<Voters> {
        let node = |replica| Some(self.world.created.get(&replica)?.1);
        let voters = |group| self.world.voters(group).into_iter().map(node).collect();
        groups.into_iter().map(voters).collect()
    }

    fn survives(&self, groups: &[Voters]) -> Survives {
        let fatal = choices(&self.machines).filter(|(_, nodes)| !keep_quorums(groups, nodes));
        Survives {
            machines: fatal.map(|(count, _)| count).min().unwrap_or(0).max(1) - 1,
            any_zone: self.zones.iter().all(|zone| keep_quorums(groups, zone)),
        }
    }

    /// What a volume survives now.
    pub(super) fn tolerance(&self, volume: VolumeId) -> Survives {
        self.survives(&self.voters(self.groups(volume)))
    }

    /// The most that a volume could survive under its own policy.
    pub(super) fn promise(&self, volume: VolumeId) -> Survives {
        let nodes = singletons(self.suitable(volume));
        let voters = match self.policy(volume).replicas {
            Replicas::Count(count) => count.into(),
            _ => self.world.state.chosen().replicas,
        };
        let placements = choices(&nodes).filter(|(count, _)| *count <= voters && count % 2 == 1);
        let survives =
            |(_, nodes): (_, Nodes)| self.survives(&[nodes.into_iter().map(Some).collect()]);
        let best = placements
            .map(survives)
            .max_by_key(|it| (it.machines, it.any_zone));
        best.expect("an accepted policy has nodes")
    }

    /// Whether there is a machine without which all volumes work, apart from those that read from chosen disks or one replica.
    pub(super) fn has_spare_machine(&self) -> bool {
        let is_plain = |id: &VolumeId| {
            let policy = self.world.state.pool_policy(*id);
            policy.is_none_or(|it| it.disks.is_none() && it.replicas > 1)
        };
        let plain = (self.volumes.iter()).filter(|(_, it)| it.writers.iter().all(is_plain));
        let groups = self.voters(plain.flat_map(|(id, _)| self.groups(*id)).collect());
        self.machines.iter().any(|it| keep_quorums(&groups, it))
    }

    /// What `status` and `node ok-to-stop` would compute.
    fn reported_tolerance(&mut self) -> Tolerance {
        let placements = self.placements();
        let (state, now) = (&self.world.state, self.world.now().mono);
        let nodes = state.nodes.iter();
        let running = nodes.map(|(id, it)| RunningNode::new(*id, &it.address, &it.zone, None));
        let quorums = Vec::from_iter(self.world.controller.quorums(now, state));
        let mut tolerance = Tolerance::new(running.collect(), quorums, false);
        for volume in placements.into_values() {
            tolerance.add_unreplicated(volume.name, &volume.depends_on);
        }
        tolerance
    }

    /// Fails everything that status allows to fail, in turn, and reads every volume.
    pub(super) fn check_allowed_failures(&mut self) -> Result<(), String> {
        let status = self.reported_tolerance();
        let nodes = singletons(self.world.state.nodes.keys().copied());
        let mut allowed = Vec::from_iter(choices(&nodes).map(|(_, nodes)| nodes));
        allowed.retain(|it| status.check(&Vec::from_iter(it.iter().copied())).is_ok());
        for (reported, real, mark) in [
            (
                status.machines(),
                &self.machines,
                "a machine with several disks may fail",
            ),
            (status.zones(), &self.zones, "a zone may fail"),
        ] {
            for domain in reported.iter().filter(|it| it.may_fail) {
                let real = real.iter().find(|it| it.contains(&domain.nodes[0]));
                self.marks.extend((domain.nodes.len() > 1).then_some(mark));
                allowed.push(real.expect("it was drawn").clone());
            }
        }
        let failures = status.failures();
        self.marks
            .extend((failures > 1).then_some("two machines may fail"));
        for id in self.volumes.keys() {
            let groups = self.voters(self.groups(*id));
            if let Some(failed) = allowed.iter().find(|it| !keep_quorums(&groups, it)) {
                return Err(format!("{failed:?} may fail, but {id:?} needs {groups:?}"));
            }
            let is_excepted = status
                .unreplicated()
                .iter()
                .any(|it| it.0 == self.name(*id));
            if !is_excepted && self.survives(&groups).machines < failures {
                return Err(format!(
                    "{failures} machines may fail, but {id:?} needs {groups:?}"
                ));
            }
        }
        Ok(())
    }

    /// Stops some machines. Status must call exactly those volumes unavailable whose data cannot be read.
    pub(super) fn check_outage(&mut self) -> Result<(), String> {
        let mut failed = Nodes::new();
        for _ in 0..=self.world.rng.below(2) {
            failed.extend(pick(&mut self.world.rng, &self.machines));
        }
        self.world.down = failed.iter().map(|it| (*it, u64::MAX)).collect();
        (0..10).for_each(|_| self.world.step());
        for (id, shown) in self.placements() {
            let has_leader = |group: &GroupId| self.world.groups[group].leader.is_some();
            let is_readable = self.regions(id).iter().all(has_leader);
            self.marks
                .extend((!is_readable).then_some("a volume is unavailable"));
            if is_readable == (shown.health == Verdict::Unavailable) {
                return Err(format!(
                    "a volume is misreported without {failed:?}: {shown:?}"
                ));
            }
        }
        Ok(())
    }
}
