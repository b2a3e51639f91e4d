//! Five nodes with limited uplinks. A mount on one of their machines copies a file while a forwarder fails.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_master::operator::{Answer, Order};
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::World;
use polyfs_schema::request::Space;

use super::shaped::{Shape, ShapedCluster, mount, write_file};
use super::{Cluster, POLL_INTERVAL, programs};

const NODES: usize = 5;

/// The node on whose machine the mount runs.
#[derive(Clone, Copy, Debug)]
pub enum Writer {
    /// The leader of a data region.
    Leader,
    /// The follower that would otherwise be first in that region's chain.
    Follower,
}

/// What happens to the first forwarder after a third of the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Nothing.
    None,
    /// Its process is killed, which closes its connections.
    Kill,
    /// Its machine loses power, so its connections hang.
    PowerCut,
    /// It reaches only the leader.
    Partition,
    /// Its uplink drops to 1 Mbit/s.
    SlowUplink,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Each machine's uplink in Mbit/s.
    pub mbit: u64,
    /// The replicas of each region.
    pub replicas: usize,
    /// The size of the file.
    pub mib: usize,
    /// Where the file is written.
    pub writer: Writer,
    /// The injected fault.
    pub failure: Failure,
}

/// The measurements of a run. Traffic is in multiples of the file's size.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What the writer's machine sent.
    pub writer_sent: f64,
    /// What each machine sent.
    pub sent: Vec<f64>,
    /// The file's size over the time until its fsync, in percent of one uplink.
    pub link_percent: f64,
    /// Whether any group's term changed.
    pub had_election: bool,
}

#[derive(Default)]
struct Job {
    node: Option<usize>,
    took: Option<Duration>,
}

fn start_node(cluster: &Cluster, number: usize, job: Arc<Mutex<Job>>, mib: usize) {
    let waypoints = programs::waypoints(&cluster.plan);
    cluster.start_node(number, move |runtime| {
        let (job, waypoints) = (Arc::clone(&job), waypoints.clone());
        Box::pin(async move {
            while job.lock().node != Some(number) {
                runtime.sleep(POLL_INTERVAL).await;
            }
            let (client, root) = mount(runtime, waypoints).await;
            let took = write_file(&client, root, "copy", mib).await;
            job.lock().took = Some(took);
            client.unmount(Box::new(|| ()));
        })
    });
}

/// The machines of a data region: its leader, then the followers in ring order.
fn chain(cluster: &Cluster) -> Vec<usize> {
    let nodes = cluster.shared.nodes.lock();
    let mut replicas = nodes.values().flat_map(|node| {
        let leader = node.identity().node;
        node.groups()
            .into_iter()
            .map(move |group| (leader, group.replica().clone()))
    });
    let led = replicas.find(|(_, it)| {
        it.is_leader()
            && it
                .state()
                .descriptor()
                .is_some_and(|it| it.space == Space::Data)
    });
    let (leader, replica) = led.expect("a healthy cluster has leaders");
    let mut chain: Vec<usize> = (0..NODES)
        .filter(|it| nodes[it].replica(replica.group()).is_some())
        .collect();
    chain.sort_by_key(|it| nodes[it].identity().node.0.wrapping_sub(leader.0));
    chain
}

fn inject(cluster: &Cluster, failure: Failure, leader: usize, forwarder: usize) {
    let (network, nodes) = (cluster.world.network(), &cluster.machines.nodes);
    cluster.note(format!("{failure:?} of node {forwarder}"));
    match failure {
        Failure::None => {}
        Failure::Kill => {
            nodes[forwarder].kill();
            cluster.shared.nodes.lock().remove(&forwarder);
        }
        Failure::PowerCut => cluster.power_off(forwarder),
        Failure::Partition => {
            network.set_relaying(&nodes[forwarder], false);
            for other in (0..NODES).filter(|it| ![leader, forwarder].contains(it)) {
                network.partition(&[&nodes[forwarder]], &[&nodes[other]]);
            }
        }
        Failure::SlowUplink => network.set_uplink(&nodes[forwarder], Some(125_000)),
    }
}

/// Runs a scenario with a round trip of 60 ms.
///
/// # Panics
/// If a call fails, the copy stalls, replicas differ afterwards, or the file reads back differently.
pub async fn run(world: World, scenario: Scenario) -> Outcome {
    run_at_distance(world, scenario, 60).await
}

/// As [`run`], with another round trip.
///
/// # Panics
/// As [`run`].
pub async fn run_at_distance(world: World, scenario: Scenario, round_trip_ms: u64) -> Outcome {
    let shape = |mbit| Shape {
        mbit,
        round_trip_ms,
        shared_uplink: true,
    };
    let shaped = ShapedCluster::unstarted(world, shape(scenario.mbit), NODES);
    let (cluster, job) = (&shaped.cluster, Arc::new(Mutex::new(Job::default())));
    for number in 0..NODES {
        start_node(cluster, number, Arc::clone(&job), scenario.mib);
    }
    cluster.until_healthy("the cluster forms").await;
    // Large regions keep the traffic and the leader transfers of rebalancing out of the measurement.
    for (name, value) in [
        ("replicas", scenario.replicas as u64),
        ("region_size", 16 << 30),
    ] {
        let (name, value) = (name.to_owned(), value.to_string());
        let answer = cluster.order_master(Order::Set { name, value }).await;
        assert!(matches!(answer, Answer::Done { .. }), "{answer:?}");
    }
    cluster.world.sleep(POLL_INTERVAL * 20).await;
    cluster
        .until_healthy("the regions have their replicas")
        .await;
    let (chain, terms) = (chain(cluster), shaped.terms());
    assert_eq!(chain.len(), scenario.replicas);
    let (writer, forwarder) = match scenario.writer {
        Writer::Leader => (chain[0], chain[1]),
        Writer::Follower => (chain[1], chain[2]),
    };

    let size = (scenario.mib << 20) as f64;
    let total = |node: usize| {
        cluster
            .world
            .network()
            .bytes_sent(&cluster.machines.nodes[node])
    };
    let before: Vec<u64> = (0..NODES).map(total).collect();
    let sent = |node: usize| (total(node) - before[node]) as f64 / size;
    job.lock().node = Some(writer);
    cluster
        .until("a third is sent", |_| sent(writer) > 0.33)
        .await;
    inject(cluster, scenario.failure, chain[0], forwarder);
    // `until` would restart the forwarder.
    let deadline = cluster.world.now() + super::PATIENCE;
    while job.lock().took.is_none() {
        assert!(cluster.world.now() < deadline, "the copy stalls");
        cluster.world.sleep(POLL_INTERVAL).await;
    }
    // The end of the chain is still receiving.
    cluster.world.sleep(Duration::from_secs(10)).await;
    let took = job.lock().took.expect("it was waited for");
    let outcome = Outcome {
        writer_sent: sent(writer),
        sent: (0..NODES).map(sent).collect(),
        link_percent: size / took.as_secs_f64() / (scenario.mbit * 1250) as f64,
        had_election: shaped.terms() != terms,
    };
    shaped.heal();
    shaped.reshape(shape(1000));
    shaped.converge().await;
    shaped.verify("copy", scenario.mib).await;
    outcome
}
