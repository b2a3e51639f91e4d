//! What lies between machines: cut, lossy or slow ways, machines that stand still, and clocks.

use std::ops::Range;
use std::time::Duration;

use polyfs_net::runtime::Lane;
use polyfs_runtime_sim::{LinkSettings, Machine};
use polyfs_schema::limits::CLOCK_DRIFT_PPM;

use super::{Cluster, LONGEST_ALONE};
use crate::cluster::draw_disk_latency;

impl Cluster {
    /// Opens every way to and from a machine.
    pub(in crate::cluster) fn reconnect(&self, machine: &Machine) {
        for other in self.machines.all().chain(&self.machines.guests) {
            self.world.network().heal_between(machine, other);
        }
    }

    /// Nothing gets to or from a machine, for so many milliseconds.
    pub(super) async fn isolate(&self, machine: &Machine, millis: Range<u64>) {
        self.note(format!("{} is cut off", machine.name()));
        self.disturb(machine);
        self.world.network().isolate(machine);
        self.a_while(millis.start, millis.end).await;
        self.reconnect(machine);
    }

    pub(super) async fn one_way(&self, number: usize) {
        let node = &self.machines.nodes[number];
        self.disturb(node);
        let network = self.world.network();
        let hears = self.below(2) == 0;
        for other in self
            .machines
            .all()
            .filter(|other| other.name() != node.name())
        {
            match hears {
                true => network.one_way(node, other),
                false => network.one_way(other, node),
            }
        }
        self.a_while(300, self.longest(number)).await;
        self.reconnect(node);
    }

    /// Every machine is on one of two sides.
    pub(super) async fn part(&self) {
        let sides = self.world.random();
        let all = self.machines.all().enumerate();
        let (one, other): (Vec<_>, Vec<_>) = all.partition(|(at, _)| sides >> at & 1 == 1);
        let side = |side: Vec<(usize, _)>| -> Vec<&Machine> {
            side.into_iter().map(|(_, machine)| machine).collect()
        };
        let (one, other) = (side(one), side(other));
        for machine in self.machines.all() {
            self.disturb(machine);
        }
        self.world.network().partition(&one, &other);
        self.a_while(300, LONGEST_ALONE).await;
        self.world.network().heal();
    }

    pub(super) async fn pause(&self, machine: &Machine, longest: u64) {
        self.note(format!("{} stands still", machine.name()));
        self.disturb(machine);
        machine.pause();
        self.a_while(300, longest).await;
        machine.resume();
    }

    pub(super) async fn weather(&self) {
        let most = 5 + self.world.random() % 60;
        self.world.network().set_all(LinkSettings {
            delay: Duration::from_millis(1)..Duration::from_millis(most),
            slow_per_million: 20_000,
            breaks_per_million: 1_000,
            damage_per_million: 500,
            ..LinkSettings::default()
        });
        self.a_while(2_000, LONGEST_ALONE).await;
        self.world.network().set_all(self.plan.ways());
    }

    /// Too quick to be taken for dead, too slow to be of much use.
    pub(super) async fn slow(&self, number: usize) {
        let node = &self.machines.nodes[number];
        let (ways, disk) = (self.world.random() % 120, self.world.random() % 150);
        let settings = LinkSettings {
            delay: Duration::from_millis(ways / 2)..Duration::from_millis(ways + 1),
            ..LinkSettings::default()
        };
        for other in self.machines.all() {
            let network = self.world.network();
            network.set_link(node, other, settings.clone());
            network.set_link(other, node, settings.clone());
        }
        let late = Duration::from_millis(disk / 4 + 1)..Duration::from_millis(disk + 2);
        for lane in [Lane::Log, Lane::Checkpoint, Lane::Read] {
            node.disk().set_delay(lane, late.clone());
        }
        self.a_while(2_000, 15_000).await;
        self.world.network().set_all(self.plan.ways());
        draw_disk_latency(&self.world, node);
    }

    /// Any two clocks stay within the bound (P8).
    pub(super) fn clocks(&self) {
        let bound = i32::try_from(CLOCK_DRIFT_PPM / 2).expect("below a million");
        for machine in self.machines.all() {
            let drawn = self.below(usize::try_from(2 * bound + 1).expect("positive"));
            let drift = i32::try_from(drawn).expect("below a million") - bound;
            machine.clock().set_drift_ppm(drift);
            let skew = i64::try_from(self.below(20_000)).expect("seconds") - 10_000;
            machine.clock().set_wall_skew(skew * 1_000_000);
        }
    }
}
