//! Machines that lose their power, and processes that are killed.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;

use super::Cluster;

/// How the names of the log's files begin.
const LOG: &str = "log-";
/// Of how many operations the power may fail in the middle.
const OPERATIONS: u64 = 60;
/// ... and of a start: more than it takes.
const OPERATIONS_OF_A_START: u64 = 120;

impl Cluster {
    /// A node's process, for so many milliseconds at most.
    pub(super) async fn kill(&self, number: usize, longest: u64) {
        let node = &self.machines.nodes[number];
        node.kill();
        self.shared.nodes.lock().remove(&number);
        self.a_while(1, longest).await;
        node.restart();
    }

    pub(in crate::cluster) fn power_off(&self, number: usize) {
        self.machines.nodes[number].crash();
        self.shared.nodes.lock().remove(&number);
    }

    /// The power fails in the middle of some write or sync, if there are as many in time.
    async fn cut_power_in_operation(&self, number: usize, operations: u64) {
        let machine = &self.machines.nodes[number];
        match self.below(3) {
            0 => machine.disk().power_fails_in_sync_of(LOG),
            _ => machine
                .disk()
                .power_fails_after(self.world.random() % operations),
        }
        let patience = self.world.now() + Duration::from_secs(5);
        while machine.is_running() && self.world.now() < patience {
            self.world.sleep(Duration::from_millis(1)).await;
        }
        let was_up = self.shared.nodes.lock().contains_key(&number);
        if !machine.is_running() && !was_up {
            self.shared.seen.mark("power cut during a start");
        }
        self.power_off(number);
    }

    /// Now, or in the middle of some write or sync.
    pub(super) async fn cut_power(&self, number: usize) {
        if self.world.random().is_multiple_of(2) {
            self.cut_power_in_operation(number, OPERATIONS).await;
        }
        self.power_off(number);
        self.a_while(1, 6_000).await;
        self.machines.nodes[number].restart();
    }

    /// What a start has begun to mend, the next one finds half mended.
    pub(super) async fn cut_power_at_start(&self, number: usize) {
        self.power_off(number);
        for _ in 0..1 + self.below(3) {
            self.a_while(1, 500).await;
            self.machines.nodes[number].restart();
            self.cut_power_in_operation(number, OPERATIONS_OF_A_START)
                .await;
        }
        self.a_while(1, 500).await;
        self.machines.nodes[number].restart();
    }

    /// Of a node that has granted a vote: what it promised it must not forget.
    pub(super) async fn cut_power_of_voter(&self, leader: usize) {
        if self.plan.nodes == 1 {
            return self.cut_power(leader).await;
        }
        self.shared.laws.take_voter();
        let leader = &self.machines.nodes[leader];
        leader.pause();
        let patience = self.world.now() + Duration::from_secs(5);
        while self.world.now() < patience {
            if let Some(voter) = self.shared.laws.take_voter() {
                self.power_off(voter);
                self.a_while(1, 1_500).await;
                self.machines.nodes[voter].restart();
                break;
            }
            self.world.sleep(Duration::from_micros(200)).await;
        }
        self.a_while(1, 1_500).await;
        leader.resume();
    }

    /// Most nodes, now and then all.
    pub(super) fn most_nodes(&self) -> BTreeSet<usize> {
        let (count, first) = (self.plan.nodes, self.below(self.plan.nodes));
        let dark = match self.below(2) {
            0 => count,
            _ => count / 2 + 1,
        };
        (0..dark).map(|step| (first + step) % count).collect()
    }

    /// The power of several nodes fails, not quite at once; mounts go on and keep their sessions. When they move, they come
    /// back at each other's addresses or at new ones.
    pub(in crate::cluster) async fn black_out(&self, dark: &BTreeSet<usize>, they_move: bool) {
        self.cut_power_of_all(dark).await;
        if they_move {
            self.move_nodes();
        }
        self.a_while(1, 3_000).await;
        let starts = dark.iter().map(|number| async {
            self.a_while(1, 1_500).await;
            self.machines.nodes[*number].restart();
        });
        join_all(starts).await;
    }

    /// Not quite at once, and if possible each in the middle of writing its log: what none of them had synced yet, all may
    /// have lost.
    pub(in crate::cluster) async fn cut_power_of_all(&self, dark: &BTreeSet<usize>) {
        for number in dark {
            self.machines.nodes[*number]
                .disk()
                .power_fails_in_sync_of(LOG);
        }
        let cuts = dark.iter().map(|number| async {
            self.a_while(1, 800).await;
            self.power_off(*number);
        });
        join_all(cuts).await;
    }

    /// Each gets the address of the next, or one that nobody had.
    fn move_nodes(&self) {
        let mut addresses = self.shared.addresses.lock();
        match self.below(2) {
            0 => addresses.rotate_left(1),
            _ => {
                let moves = self.machines.nodes.iter().map(|node| node.starts()).sum();
                *addresses = super::programs::addresses(self.plan.nodes, moves);
            }
        }
        let network = self.world.network();
        // Two can't have one address, not even for a moment.
        for (number, node) in self.machines.nodes.iter().enumerate() {
            network.set_address(node, super::programs::nowhere(number));
        }
        for (node, address) in self.machines.nodes.iter().zip(addresses.iter()) {
            network.set_address(node, *address);
        }
    }
}
