//! Machines and links that half work: one of them, or all at once.

use std::time::Duration;

use polyfs_runtime_sim::Machine;

use super::{Cluster, Fault, LONGEST, LONGEST_ALONE};
use crate::cluster::atlas;
use crate::cluster::gray::{Direction, GrayFault, HANGS};

const DIRECTIONS: [Direction; 3] = [Direction::Out, Direction::In, Direction::Both];
const SYNCS: [Duration; 3] = [SLOW, Duration::from_secs(2), Duration::from_secs(5)];
const SLOW: Duration = Duration::from_millis(500);
/// The shortest fault, in milliseconds.
const SHORTEST: u64 = 2_000;
/// From so many milliseconds on, status must have reported the stuck calls.
const LONG_ENOUGH_TO_REPORT: u64 = 13_000;

impl Cluster {
    fn any_of<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Begins or ends a fault on a machine, or on all its links.
    fn set_gray(&self, fault: GrayFault, is_on: bool, machine: &Machine) {
        let all = self.machines.all().chain(&self.machines.guests);
        let peers = Vec::from_iter(all.filter(|it| it.name() != machine.name()));
        fault.set(is_on, &self.world.network(), machine, &peers);
    }

    /// One node half fails, in the way that `kind` names.
    pub(super) async fn half_fail(&self, kind: Fault, number: usize) {
        let (latency, direction) = (self.any_of(&[SLOW, HANGS]), self.any_of(&DIRECTIONS));
        let (fault, mark) = match kind {
            Fault::SlowSyncs => (GrayFault::SlowSyncs(self.any_of(&SYNCS)), "slow syncs"),
            Fault::SlowDataDisk => (GrayFault::SlowDataDisk(latency), "slow data disk"),
            Fault::SlowReads => (GrayFault::SlowReads(latency), "slow reads"),
            Fault::Starved => (GrayFault::Starved, "starved machine"),
            Fault::Lossy => (GrayFault::Lossy(direction), "lossy link"),
            Fault::LargeFramesLost => (GrayFault::DropsLargeFrames(direction), "large frames lost"),
            other => unreachable!("{other:?} is not a gray fault of one node"),
        };
        let node = &self.machines.nodes[number];
        self.note(format!("{fault:?} on node {number}"));
        if matches!(kind, Fault::Starved | Fault::Lossy | Fault::LargeFramesLost) {
            self.disturb(node);
        }
        self.set_gray(fault, true, node);
        self.a_while(SHORTEST, self.longest(number)).await;
        self.set_gray(fault, false, node);
        self.shared.seen.mark(mark);
    }

    /// All nodes are slow, and sometimes one of them is killed meanwhile.
    pub(super) async fn slow_down_all(&self, number: usize) {
        let fault = self.any_of(&[
            GrayFault::SlowSyncs(SYNCS[0]),
            GrayFault::SlowSyncs(SYNCS[1]),
            GrayFault::SlowDataDisk(SLOW),
            GrayFault::Starved,
            GrayFault::Lossy(Direction::Both),
        ]);
        self.set_gray_on_all(fault, true);
        self.a_while(SHORTEST, LONGEST_ALONE).await;
        if self.below(2) == 0 && atlas::keep_majorities(&[number].into(), &self.shared) {
            self.kill(number, LONGEST_ALONE).await;
            self.shared.seen.mark("node killed while all were slow");
        }
        self.set_gray_on_all(fault, false);
        self.shared.seen.mark("all nodes slow");
    }

    /// The data disks of all nodes hang, until just before the calls would time out.
    pub(super) async fn hang_all_data_disks(&self) {
        let fault = self.any_of(&[GrayFault::SlowDataDisk(HANGS), GrayFault::SlowReads(HANGS)]);
        self.set_gray_on_all(fault, true);
        self.a_while(LONG_ENOUGH_TO_REPORT, LONGEST + 3_000).await;
        self.set_gray_on_all(fault, false);
    }

    fn set_gray_on_all(&self, fault: GrayFault, is_on: bool) {
        if is_on {
            self.note(format!("{fault:?} on all nodes"));
        }
        for node in &self.machines.nodes {
            self.set_gray(fault, is_on, node);
        }
    }

    /// One node is full while another is down.
    pub(super) async fn fill_beside_dead(&self, number: usize) {
        let other = (number + 1) % self.plan.nodes;
        if self.plan.nodes < 3 || !atlas::keep_majorities(&[other].into(), &self.shared) {
            return;
        }
        let disk = self.machines.nodes[number].disk();
        disk.leave_free(0);
        self.a_while(1, 3_000).await;
        self.kill(other, LONGEST_ALONE).await;
        disk.set_capacity(1 << 40);
        self.shared.seen.mark("one node full and another down");
    }

    /// Cuts the link between a node and the next one, or a mount. Both still reach every other node.
    pub(super) async fn cut_pair(&self, number: usize) {
        let (began, next) = (self.world.now(), (number + 1) % self.plan.nodes);
        let node = &self.machines.nodes[number];
        let other = match self.machines.mounts.first() {
            Some(mount) if self.plan.nodes == 1 || self.below(3) == 0 => mount,
            _ => &self.machines.nodes[next],
        };
        let fault = GrayFault::Cut(self.any_of(&[
            Direction::Both,
            Direction::Both,
            Direction::Out,
            Direction::In,
        ]));
        self.note(format!(
            "{fault:?} between node {number} and {}",
            other.name()
        ));
        let has_relay =
            self.plan.nodes >= 3 && atlas::keep_majorities(&[number].into(), &self.shared);
        fault.set(true, &self.world.network(), node, &[other]);
        // Beside another fault there may be no relay, and then a mount at either end must still keep its session.
        let is_alone = || {
            let faults = self.shared.story.faults();
            let overlapping = faults.iter().filter(|it| it.to.is_none_or(|to| to > began));
            has_relay && overlapping.count() == 1
        };
        self.a_while(300, LONGEST_ALONE).await;
        if is_alone() {
            self.a_while(1, LONGEST - LONGEST_ALONE).await;
        }
        fault.set(false, &self.world.network(), node, &[other]);
        if is_alone() {
            self.shared.seen.mark("one link cut");
        } else {
            self.disturb(node);
            self.disturb(other);
        }
    }
}
