//! Two storage nodes and a witness under load (P25).

mod load;

use std::time::Duration;

use polyfs_master::operator::{Answer, Order, Request};
use polyfs_net::runtime::Lane;
use polyfs_runtime_sim::World;
use polyfs_schema::ids::GroupId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::placement::NodeRole;
use polyfs_schema::request::Space;
use polyfs_schema::security::Principal;
use polyfs_schema::status::Verdict;
use polyfs_schema::typed_reasons::TypedStatus;
use polyfs_sim_tests::cluster::testbed::{Process, Testbed};
use polyfs_sim_tests::cluster::{self, Fault, Plan};

use self::load::Load;
use crate::support;

const WITNESS: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The writers' usual pause. Just before a failure they make none.
const PAUSE: Duration = Duration::from_millis(400);
const PATIENCE: Duration = Duration::from_secs(40);

struct Scenario {
    bed: Testbed,
    load: Load,
    operator: Process,
    _writer: Process,
}

impl Scenario {
    /// The witness has the fastest disk, so it would be ahead of both storage nodes if it could.
    async fn start(world: World) -> Self {
        let plan = Plan {
            mounts_outside: 0,
            has_witness: true,
            ..Plan::of(Fault::LeaderCrash)
        };
        let bed = Testbed::form(world, plan, 2).await;
        for (machine, slowest) in bed.machines().iter().zip([40, 40, 2]) {
            let delay = Duration::from_millis(slowest / 2)..Duration::from_millis(slowest);
            machine.disk().set_delay(Lane::Log, delay);
        }
        let [writer, operator] =
            [0, 1].map(|it| bed.start_process(&bed.guests()[it], Principal::Cluster));
        let load = Load::default();
        load.set_pause(Some(PAUSE));
        let started = load.clone();
        writer.clone().run(|access| started.start(access)).await;
        Self {
            bed,
            load,
            operator,
            _writer: writer,
        }
    }

    async fn sleep(&self, millis: u64) {
        self.bed.world().sleep(Duration::from_millis(millis)).await;
    }

    async fn until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let end = self.bed.world().now() + PATIENCE;
        while !holds().await {
            if self.bed.world().now() >= end {
                panic!("never: {what}; {:?}", self.status().await);
            }
            self.bed.world().sleep(POLL_INTERVAL).await;
        }
    }

    async fn ask(&self, request: MasterRequest) -> Option<MasterReply> {
        let operator = self.operator.clone();
        operator
            .run(|access| async move { access.ask_master(request).await })
            .await
    }

    async fn status(&self) -> Option<TypedStatus> {
        TypedStatus::from_reply(self.ask(MasterRequest::TypedStatus).await?)
    }

    async fn until_ok(&self) {
        let is_ok = async || {
            self.status()
                .await
                .is_some_and(|it| it.status.health == Verdict::Ok)
        };
        self.until("status is ok", is_ok).await;
    }

    /// Each writer must begin and complete a write.
    async fn expect_service(&self, when: &str) {
        let before = self.load.progress();
        let has_written = async || {
            let now = self.load.progress();
            now.iter()
                .zip(before)
                .all(|(now, before)| *now >= before + 2)
        };
        self.until(&format!("service continues {when}"), has_written)
            .await;
    }

    /// Cuts a node's power while entries are on their way. Its last messages reach the witness, but not the other storage node.
    async fn fail(&self, node: usize) {
        self.load.set_pause(Some(Duration::ZERO));
        self.sleep(500 + self.bed.world().random() % 100).await;
        let (network, machines) = (self.bed.world().network(), self.bed.machines());
        if node != WITNESS {
            network.partition(&[&machines[node]], &[&machines[1 - node]]);
            self.sleep(200).await;
        }
        self.bed.power_off(node);
        network.heal();
        self.load.set_pause(Some(PAUSE));
    }

    async fn split(&self) {
        let (name, value) = ("region_size".into(), "256KiB".into());
        let request = MasterRequest::Operator(Request::Order(Order::Set { name, value }));
        let before = self.data_regions().len();
        let is_set = async || {
            let reply = self.ask(request.clone()).await;
            matches!(reply, Some(MasterReply::Operator(Answer::Done { .. })))
        };
        self.until("the setting changes", is_set).await;
        let has_split = async || self.data_regions().len() > before;
        self.until("a data region splits", has_split).await;
    }

    fn data_regions(&self) -> Vec<GroupId> {
        let (mut groups, nodes) = (Vec::from_iter(self.bed.groups()), self.bed.nodes());
        groups.retain(|id| {
            let mut regions = nodes
                .values()
                .filter_map(|it| it.replica(*id)?.state().descriptor());
            regions.any(|it| it.space == Space::Data)
        });
        groups
    }

    /// A node has a replica of each data region, of the kind that its role implies. A witness replica serves no read.
    async fn check_replicas(&self, node: usize, is_witness: bool) {
        // The master creates the witness replica of a split's child once a heartbeat has told it of the split.
        let has_all = async || {
            let nodes = self.bed.nodes();
            self.data_regions()
                .iter()
                .all(|it| nodes[&node].replica(*it).is_some())
        };
        self.until("the node has a replica of each region", has_all)
            .await;
        for group in self.data_regions() {
            let replica = self.bed.nodes()[&node].replica(group).expect("it votes");
            assert_eq!(replica.id().is_witness(), is_witness, "{group}");
            assert_eq!(replica.state().read(|_| Ok(())).is_err(), is_witness);
            assert!(!(is_witness && replica.is_leader()));
        }
    }

    /// As soon as status is `ok`, destroys a storage node. The rest must serve every acknowledged byte.
    async fn finish(self, destroyed: usize) {
        self.until_ok().await;
        self.bed.power_off(destroyed);
        self.bed.erase_disk(destroyed);
        self.expect_service("after the loss of a disk").await;
        self.load.set_pause(None);
        self.until("the writers end", async || !self.load.is_running())
            .await;
        let load = self.load.clone();
        self.operator
            .clone()
            .run(|access| load.verify(access))
            .await;
        assert_eq!(self.bed.broken_invariants(), Vec::<String>::new());
    }
}

/// The seed selects the two nodes that fail, the one that returns first, and the storage node that is destroyed.
async fn two_failures(world: World, seed: u64) {
    let case = usize::try_from(seed % 24).expect("it is small");
    let first = case % 3;
    let second = (first + 1 + case / 3 % 2) % 3;
    let returning = [[first, second], [second, first]][case / 6 % 2];
    let destroyed = (case + case / 12) % 2;
    println!(
        "seed {seed}: {first} and {second} fail, {returning:?} return, {destroyed} is destroyed"
    );
    let it = Scenario::start(world).await;

    it.fail(first).await;
    it.expect_service("after one failure").await;
    if first != WITNESS {
        let status = it.status().await.expect("two nodes are a quorum");
        assert_ne!(
            status.status.health,
            Verdict::Ok,
            "one disk has the new data"
        );
        // It is `unavailable` until the heartbeats have named the new leaders.
        let is_named = |it: &HealthReason| matches!(it, HealthReason::SoleCopy { .. });
        let names_the_disk = async || {
            it.status().await.is_some_and(|it| {
                it.status.health == Verdict::Degraded && it.reasons.iter().any(is_named)
            })
        };
        it.until("status names the disk", names_the_disk).await;
    }
    it.split().await;
    it.sleep(it.bed.world().random() % 3_000).await;

    it.fail(second).await;
    it.sleep(1_000).await;
    it.bed.machines()[returning[0]].restart();
    it.sleep(3_000).await;
    // The witness refuses a storage node that has missed writes. After a torn write, an election needs every voter.
    let lacks_newest = returning[0] == first && first != WITNESS && second != WITNESS;
    let groups = Vec::from_iter(it.bed.nodes().values().flat_map(|node| node.groups()));
    let is_torn = groups.iter().any(|group| group.replica().is_held_back());
    drop(groups);
    if !lacks_newest && !is_torn {
        it.expect_service("after one return").await;
    }
    it.bed.machines()[returning[1]].restart();
    it.expect_service("after both returns").await;
    it.until_ok().await;
    it.check_replicas(WITNESS, true).await;
    it.finish(destroyed).await;
}

#[test]
fn every_order_of_two_failures_and_returns_keeps_all_writes() {
    support::sweep(0..24, 12)
        .run(|seed| World::run(seed, async move |world| two_failures(world, seed).await));
}

/// Status is requested while the returned node still catches up under full load.
#[test]
fn status_is_ok_only_once_the_other_storage_node_may_be_destroyed() {
    support::sweep(0..8, 2).run(|seed| {
        World::run(seed, async move |world| {
            let (it, away) = (Scenario::start(world).await, usize::from(seed % 2 == 1));
            it.bed.machines()[away].pause();
            it.expect_service("during a pause").await;
            it.load.set_pause(Some(Duration::ZERO));
            it.bed.machines()[away].resume();
            it.finish(1 - away).await;
        });
    });
}

/// Idle regions elect without the witness, and go on alone when they wake.
#[test]
fn quiescent_regions_fail_over_and_catch_up() {
    support::sweep(0..4, 2).run(|seed| {
        World::run(seed, async move |world| {
            let (it, failed) = (Scenario::start(world).await, usize::from(seed % 2 == 1));
            it.split().await;
            let rest = async || {
                it.load.set_pause(Some(Duration::from_secs(30)));
                let is_quiescent = async || {
                    let groups =
                        Vec::from_iter(it.bed.nodes().values().flat_map(|node| node.groups()));
                    let mut data = groups
                        .iter()
                        .filter(|group| it.data_regions().contains(&group.replica().group()));
                    data.all(|group| group.replica().is_quiet())
                };
                it.until("the data regions quiesce", is_quiescent).await;
                it.load.set_pause(Some(PAUSE));
            };
            rest().await;
            it.bed.power_off(failed);
            it.expect_service("after a failure at rest").await;
            rest().await;
            it.bed.restart_stopped();
            it.finish(1 - failed).await;
        });
    });
}

#[test]
fn a_witness_becomes_a_storage_node_and_the_reverse_under_load() {
    support::sweep(0..4, 1).run(|seed| {
        World::run(seed, async move |world| {
            let it = Scenario::start(world).await;
            it.split().await;
            for (node, role) in [(WITNESS, NodeRole::Storage), (0, NodeRole::Witness)] {
                it.fail(node).await;
                it.bed.set_role(node, role);
                it.bed.restart_stopped();
                it.expect_service("during a change of role").await;
                it.sleep(2_000).await;
                it.until_ok().await;
                it.check_replicas(node, role == NodeRole::Witness).await;
            }
            it.finish(1).await;
        });
    });
}

/// The standard workload, whose history must be linearizable.
#[test]
fn random_faults_beside_a_witness() {
    let plan = Plan {
        has_witness: true,
        bulk: true,
        size_max: 150_000,
        rounds: 4,
        singly: false,
        mix: vec![
            Fault::LeaderCrash,
            Fault::NodeCrash,
            Fault::Blackout,
            Fault::Restart,
            Fault::Pause,
            Fault::PairCut,
            Fault::Stall,
        ],
        ..Plan::of(Fault::LeaderCrash)
    };
    support::sweep(0..8, 1).run(|seed| support::check(&cluster::scenario(seed, plan.clone()), &[]));
}
