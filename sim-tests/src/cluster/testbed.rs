//! A simulated cluster with the usual faults and checkers, for a test that brings its own workload.
//!
//! Such a workload lives in a test binary, so that changing it does not rebuild this library and its copy of the node.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_master::status::ClusterStatus;
use polyfs_net::log_event::LogEvent;
use polyfs_raft::store::StoreConfig;
use polyfs_runtime_sim::{Image, Machine, SimRuntime, World};
use polyfs_schema::ids::GroupId;
use polyfs_schema::placement::NodeRole;
use polyfs_schema::security::Principal;
use polyfs_server::node::Node;

pub use super::checkers::status::PendingCall;
use super::checkers::{expected_alarms, orphans, replicas};
pub use super::snapshots::process::Process;
use super::{Cluster, Fault, Plan, atlas, programs};

/// Purges all applied entries from a node's logs.
pub async fn purge_logs(node: &Node<SimRuntime>) {
    programs::purge(node).await;
}

/// A cluster without mounts. Nodes are numbered from 0, by their machines.
pub struct Testbed {
    cluster: Cluster,
}

impl Testbed {
    /// Starts the plan's nodes and waypoints, adds `guests` idle machines, and waits until the cluster is healthy.
    ///
    /// # Panics
    /// If the plan has mounts, or the cluster does not form.
    pub async fn form(world: World, plan: Plan, guests: usize) -> Self {
        assert!(
            plan.mounts_outside == 0 && plan.mount_inside.is_none(),
            "a testbed's mounts run on its guests"
        );
        let mut cluster = Cluster::new(world, plan);
        cluster.add_guests(guests);
        cluster.share_secret();
        cluster.start_nodes().await;
        cluster.until_healthy("the cluster forms").await;
        Self { cluster }
    }

    /// The simulation.
    #[must_use]
    pub const fn world(&self) -> &World {
        &self.cluster.world
    }

    /// The nodes' machines.
    #[must_use]
    pub fn machines(&self) -> &[Machine] {
        &self.cluster.machines.nodes
    }

    /// The machines for mounts and commands. No fault aims at them.
    #[must_use]
    pub fn guests(&self) -> &[Machine] {
        &self.cluster.machines.guests
    }

    /// The nodes that are up. Do not keep them across a crash.
    #[must_use]
    pub fn nodes(&self) -> BTreeMap<usize, Node<SimRuntime>> {
        self.cluster.shared.nodes.lock().clone()
    }

    /// The groups of which a running node has a replica.
    #[must_use]
    pub fn groups(&self) -> BTreeSet<GroupId> {
        self.cluster.shared.groups()
    }

    /// The master's latest status, if it has reported one since the previous call.
    #[must_use]
    pub fn take_status(&self) -> Option<ClusterStatus> {
        self.cluster.shared.status.lock().1.take()
    }

    /// The configuration of the nodes' stores, for the offline tools.
    #[must_use]
    pub fn store_config(&self) -> StoreConfig {
        programs::config(&self.cluster.plan)
    }

    /// Starts a process on an idle guest.
    #[must_use]
    pub fn start_process(&self, guest: &Machine, principal: Principal) -> Process {
        Process::start(&self.cluster, guest, principal)
    }

    /// Injects one round of the plan's faults, and returns when they have ended.
    pub async fn fault_round(&self) {
        self.cluster.fault_round(None).await;
        self.cluster.restart_stopped();
    }

    /// The faults that have been injected so far.
    #[must_use]
    pub fn faults(&self) -> Vec<Fault> {
        let faults = self.cluster.shared.story.faults();
        faults.iter().map(|it| it.fault).collect()
    }

    /// Checks that status reports stuck calls, and never returns. `pending` lists the calls of each healthy mount that wait
    /// only for the cluster. A violation appears in [`Self::findings`].
    pub async fn check_status(&self, pending: &dyn Fn() -> Vec<Vec<PendingCall>>) {
        self.cluster.check_status(pending).await;
    }

    /// Injects one fault, whether or not the groups can spare the node. Returns when it has ended.
    pub async fn inject(&self, fault: Fault, node: usize) {
        self.cluster.inject(fault, node).await;
        self.cluster.restart_stopped();
    }

    /// Whether every group has a quorum without these nodes.
    #[must_use]
    pub fn can_spare(&self, nodes: &BTreeSet<usize>) -> bool {
        atlas::keep_majorities(nodes, &self.cluster.shared)
    }

    /// Gives a node this tag, now and at each later start.
    pub fn tag(&self, node: usize, tag: &str) {
        self.cluster.shared.tags.lock().insert(node, tag.into());
    }

    /// Sets a node's role from its next start on.
    pub fn set_role(&self, node: usize, role: NodeRole) {
        self.cluster.shared.roles.lock().insert(node, role);
    }

    /// The nodes that have a tag.
    #[must_use]
    pub fn tagged(&self) -> BTreeSet<usize> {
        self.cluster.shared.tags.lock().keys().copied().collect()
    }

    /// Has the running nodes purge their logs soon.
    pub fn purge_logs(&self) {
        for node in self.nodes().into_keys() {
            self.cluster.order(node, programs::Order::Purge);
        }
    }

    /// Asks the master to transfer its leadership to a node, and waits a few seconds for that.
    pub async fn make_master(&self, node: usize) {
        self.cluster.hand_back(node).await;
    }

    /// Kills a node's process now.
    pub fn kill(&self, node: usize) {
        self.machines()[node].kill();
        self.cluster.shared.nodes.lock().remove(&node);
    }

    /// Cuts a node's power now.
    pub fn power_off(&self, node: usize) {
        self.cluster.power_off(node);
    }

    /// Cuts the power of these nodes within a second, if possible while each writes its log.
    pub async fn cut_power(&self, nodes: &BTreeSet<usize>) {
        self.cluster.cut_power_of_all(nodes).await;
    }

    /// Ends every partition between a machine and the others.
    pub fn reconnect(&self, machine: &Machine) {
        self.cluster.reconnect(machine);
    }

    /// Restarts every node that is not running, with an empty disk if it has refused its own.
    pub fn restart_stopped(&self) {
        self.cluster.restart_stopped();
    }

    /// Empties the disk of a node without power.
    pub fn erase_disk(&self, node: usize) {
        self.machines()[node].disk().insert(&self.cluster.empty);
    }

    /// Restarts a node from an earlier image of its disk.
    pub fn roll_back(&self, node: usize, image: &Image) {
        self.cluster.power_off(node);
        self.machines()[node].disk().insert(image);
        self.cluster.shared.rotten.lock().insert(node);
        self.machines()[node].restart();
    }

    /// Tells the checkers that `recover` has replaced the cluster. All nodes must be stopped.
    pub fn begin_new_cluster(&self) {
        let shared = &self.cluster.shared;
        shared.laws.begin_new_cluster();
        shared.clusters.lock().clear();
        shared.rotten.lock().clear();
        shared.status.lock().1 = None;
    }

    /// The violations of Raft's invariants so far.
    #[must_use]
    pub fn broken_invariants(&self) -> Vec<String> {
        self.cluster.shared.laws.broken().into_keys().collect()
    }

    /// Checks for orphans, unequal replicas, violations of Raft's invariants and a second cluster. Nothing may be mounted.
    pub async fn findings(&self) -> Vec<String> {
        let Cluster { world, shared, .. } = &self.cluster;
        let mut findings = Vec::from_iter(orphans::left(world, shared).await);
        findings.extend(replicas::differences(world, shared).await);
        replicas::compare_old_pages(shared);
        findings.extend(self.broken_invariants());
        let clusters = shared.clusters.lock();
        if clusters.len() != 1 {
            findings.push(format!("the nodes have served the clusters {clusters:?}"));
        }
        findings
    }

    /// Checks the errors in the log.
    ///
    /// # Errors
    /// Lists those that no injected fault explains, and that have neither one of these types nor one of these texts.
    pub fn check_errors(&self, types: &[LogEvent], texts: &[&str]) -> Result<(), String> {
        let shared = &self.cluster.shared;
        let struck = self.faults();
        let alarms = (types.iter()).fold(shared.seen.alarms(), |all, it| all.without(*it));
        alarms.judge(&[&expected_alarms(&struck), texts].concat())
    }
}
