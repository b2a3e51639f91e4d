//! Disks that stand still, fail or are full.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use polyfs_runtime_sim::{Fails, Survivors};
use polyfs_schema::ids::GroupId;

use super::Cluster;
use crate::cluster::atlas::keep_majorities;
use crate::cluster::programs;

/// So long after a node has noticed that its disk stands still (something waits for a sync for 1 s) it leads no group with
/// other voters: they begin an election 1.6 s later at most, and hear each other. Votes may be split, hardly three times.
const LEADS_WITHOUT_DISK: Duration = Duration::from_millis(6_500);
/// The longest that a disk stands still, in milliseconds.
const LONGEST_STALL: u64 = 11_000;
/// A full disk has less than this left: about what is kept in reserve.
const LEFT_BYTES: u64 = 2 << 20;
/// How the names of a node's files begin.
const KINDS: [&str; 3] = ["log-", "state.", "data-"];
/// Who starts with a data directory of before is told so within this.
const REFUSED_AFTER: Duration = Duration::from_secs(10);

impl Cluster {
    /// A disk stands still, now and then for so long that its node must lead no more (P2).
    pub(super) async fn stall(&self, number: usize) {
        let disk = self.machines.nodes[number].disk();
        let span = Duration::from_millis(300 + self.world.random() % LONGEST_STALL);
        disk.stall(span);
        let over = self.world.now() + span;
        let mut noticed = None;
        while self.world.now() < over {
            self.world.sleep(Duration::from_millis(100)).await;
            if !self.shared.is_stalled(number) {
                noticed = None;
                continue;
            }
            let since = *noticed.get_or_insert(self.world.now());
            if self.world.now() < since + LEADS_WITHOUT_DISK || self.world.now() >= over {
                continue;
            }
            // Where a vote is gone for good, nobody can be elected without this one.
            if !keep_majorities(&BTreeSet::from([number]), &self.shared) {
                continue;
            }
            for group in self.shared.led_only_by(number) {
                self.shared.laws.break_one(format!(
                    "node {number} leads {group} with a disk that stands still"
                ));
            }
        }
        self.a_while(1_000, 7_000).await;
    }

    /// Its node says so and ends (P10). Its machine is restarted, as the next start would ask for: the cache says what the
    /// disk does not hold. Returns whether there was a sync to fail.
    pub(super) async fn fail_sync(&self, number: usize) -> bool {
        let machine = &self.machines.nodes[number];
        self.shared.failing.lock().insert(number);
        machine.disk().fail_syncs(Fails::Next(1));
        let has_ended = self.soon(10, || !machine.is_running()).await;
        machine.crash();
        machine.disk().fail_syncs(Fails::Never);
        self.shared.nodes.lock().remove(&number);
        self.shared.failing.lock().remove(&number);
        self.a_while(1, 3_000).await;
        machine.restart();
        has_ended
    }

    /// As when all disks are one array. No healthy majority is left, and nothing may be given up (P10).
    pub(super) async fn fail_all_syncs(&self) {
        let failed = join_all((0..self.plan.nodes).map(|number| self.fail_sync(number))).await;
        if failed.len() >= 3 && !failed.contains(&false) {
            self.shared.seen.mark("sync failed on all nodes at once");
        }
        // It takes every vote now: the next fault waits for these elections.
        self.a_while(5_000, 6_000).await;
    }

    /// Copy and original have both been started since, in either order: the second is told to begin anew (P1).
    pub(super) async fn copy(&self, number: usize) {
        let original = &self.machines.nodes[number];
        let name = format!("copy{}", self.world.now().as_millis());
        let copy = self.world.machine(&name);
        copy.disk()
            .insert(&original.disk().moment().cut(Survivors::Everything));
        let is_first = self.below(2) == 0;
        if !is_first {
            let was_master = self.shared.leader(GroupId::MASTER) == Some(number);
            self.kill(number, 500).await;
            self.a_while(4_000, 6_000).await;
            if was_master {
                // Then whoever the copy asks says that its own node is the master.
                self.hand_back(number).await;
            }
        }
        // Whoever hears the copy may take the original for a breaker of promises.
        self.shared.rotten.lock().insert(number);
        let plan = Arc::clone(&self.plan);
        copy.start(move |runtime| programs::copy(runtime, Arc::clone(&plan), name.clone(), number));
        if is_first {
            self.disturb(original);
            self.a_while(4_000, 6_000).await;
            self.kill(number, 500).await;
        }
        let is_one = || !(copy.is_running() && original.is_running());
        match self.soon(REFUSED_AFTER.as_secs(), is_one).await {
            true => self.shared.seen.mark("copy of a data directory refused"),
            false => self
                .shared
                .laws
                .break_one(format!("a node and its copy both go on: node {number}")),
        }
        copy.crash();
    }

    /// Others have room: nobody is told that there is none.
    pub(super) async fn fill(&self, number: usize) {
        let disk = self.machines.nodes[number].disk();
        disk.leave_free(self.world.random() % LEFT_BYTES);
        self.a_while(2_000, 15_000).await;
        disk.set_capacity(1 << 40);
    }

    /// What is read and does not fit its checksum is noticed, and nobody is told anything else. A damaged replica is replaced;
    /// what concerns the whole node ends it, and it begins anew with an empty disk.
    pub(super) async fn rot(&self, number: usize) {
        let machine = &self.machines.nodes[number];
        self.shared.rotten.lock().insert(number);
        let drawn = self.below(2 * KINDS.len() + 1);
        let kind = KINDS[drawn % KINDS.len()];
        if drawn < KINDS.len() {
            for _ in 0..1 + self.below(3) {
                let place = machine.disk().rot_somewhere(kind);
                self.note(format!("{place:?} of node {number} has rotted"));
            }
        } else if drawn < 2 * KINDS.len() {
            self.lead_astray(number, kind).await;
        } else {
            self.note(format!("a read of node {number} will fail"));
            machine.disk().fail_reads(Fails::Next(1));
        }
        self.a_while(1, 5_000).await;
        // Some of it is only read by a start.
        if self.below(2) == 0 {
            machine.kill();
            self.shared.nodes.lock().remove(&number);
            self.a_while(1, 500).await;
            machine.restart();
        }
        self.a_while(1, 5_000).await;
        machine.disk().fail_reads(Fails::Never);
    }

    /// Something is not where it was written to, but over something else.
    async fn lead_astray(&self, number: usize, kind: &str) {
        let disk = self.machines.nodes[number].disk();
        let before = disk.stats().misdirected;
        disk.misdirect_next_write_to(Some(kind));
        self.a_while(500, 3_000).await;
        disk.misdirect_next_write_to(None);
        if disk.stats().misdirected > before {
            self.note(format!("a write to {kind} of node {number} went astray"));
            self.shared.seen.mark("write gone astray");
        }
    }

    /// The cluster has heard more of it than it knows: it is told so, and never speaks again (P1).
    pub(super) async fn set_back(&self, number: usize) {
        let machine = &self.machines.nodes[number];
        let image = machine.disk().moment().cut(Survivors::Everything);
        self.a_while(1, 2_000).await;
        self.kill(number, 500).await;
        self.a_while(3_000, 6_000).await;
        self.power_off(number);
        machine.disk().insert(&image);
        self.shared.rotten.lock().insert(number);
        machine.restart();
        let patience = self.world.now() + REFUSED_AFTER;
        while machine.is_running() {
            if self.world.now() >= patience {
                self.shared.laws.break_one(format!(
                    "node {number} goes on with a data directory of before"
                ));
                return;
            }
            self.world.sleep(Duration::from_millis(50)).await;
        }
        self.shared.seen.mark("data directory of before refused");
    }

    /// The boot number shows nothing. The lagging node remembers how far the restored one was, so the two must wait for the third.
    pub(super) async fn roll_back_live(&self, number: usize) {
        let nodes = &self.machines.nodes;
        let (lagging, complete) = ((number + 1) % nodes.len(), (number + 2) % nodes.len());
        let image = nodes[number].disk().moment().cut(Survivors::Everything);
        self.a_while(4_000, 6_000).await;
        self.power_off(lagging);
        self.a_while(3_000, 4_000).await;
        self.power_off(complete);
        self.power_off(number);
        nodes[number].disk().insert(&image);
        self.shared.rotten.lock().insert(number);
        nodes[number].restart();
        nodes[lagging].restart();
        self.a_while(3_000, 4_000).await;
        nodes[complete].restart();
        self.a_while(5_000, 6_000).await;
    }
}
