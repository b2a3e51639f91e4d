//! Three nodes on a LAN with limited uplinks. A mount beside a follower commits without pause while other work runs.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use polyfs_access::{Access, scrub, volume};
use polyfs_driver::{self as client, ClientHandle};
use polyfs_master::operator::{Answer, Order};
use polyfs_net::Runtime as _;
use polyfs_net::find::Finder;
use polyfs_runtime_sim::{Machine, SimRuntime, World, true_time};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::place::Ino;
use polyfs_schema::volume::VolumeOptions;

use super::shaped::{Shape, ShapedCluster, mount, write_file};
use super::{Cluster, POLL_INTERVAL, programs};
use crate::file::File;

const NODES: usize = 3;
/// The commits rotate over so many files, so that some share a region with the load.
const LOGS: usize = 6;
/// A backup reads its file so many times at once.
const READERS: usize = 8;
const BULK_FILE: &str = "bulk";

/// The work beside the commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// The committing mount copies a file.
    OwnCopy,
    /// A machine with an unlimited uplink copies a file to another volume.
    TenantCopy,
    /// That machine reads a file.
    Backup,
    /// All nodes verify their data.
    Scrub,
    /// The other follower has missed a file, and needs snapshots.
    Repair,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Each node's uplink in Mbit/s.
    pub mbit: u64,
    /// The competing work.
    pub load: Load,
    /// The data that it moves.
    pub mib: usize,
    /// The size of each commit.
    pub commit_bytes: usize,
    /// The size of the files that get the commits. It decides whether they are inline.
    pub file_bytes: usize,
}

/// The measurements of a run, in simulated time.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// The mean commit before the load.
    pub alone: Duration,
    /// The mean commit beside it.
    pub mean: Duration,
    /// The longest commit beside it.
    pub worst: Duration,
    /// The load's rate, in percent of one uplink.
    pub link_percent: f64,
}

/// What the test and its programs share.
#[derive(Default)]
struct Board {
    /// The node whose machine commits.
    committer: Option<usize>,
    wants_copy: bool,
    /// When each commit began and ended.
    commits: Vec<(Duration, Duration)>,
    /// The same for the load.
    load: Option<(Duration, Duration)>,
}

impl Board {
    fn end_load(&mut self, took: Duration) {
        self.load = Some((true_time() - took, true_time()));
    }

    /// The mean and the maximum latency of the commits that overlap a period.
    fn latency(&self, from: Duration, to: Duration) -> (Duration, Duration) {
        let within = self.commits.iter().filter(|it| it.0 <= to && it.1 >= from);
        let times: Vec<_> = within.map(|it| it.1 - it.0).collect();
        let worst = *times.iter().max().expect("commits never pause");
        let count = u32::try_from(times.len()).expect("a run is short");
        (times.iter().sum::<Duration>() / count, worst)
    }
}

/// Commits until one has outlasted the load.
async fn commit(client: &ClientHandle, root: Ino, board: &Mutex<Board>, scenario: Scenario) {
    let mut logs = Vec::new();
    for number in 0..LOGS {
        let name = format!("log{number}");
        let log = File::open(client, root, &name).await.expect("create");
        log.save(0, vec![0; scenario.file_bytes])
            .await
            .expect("fsync");
        logs.push(log);
    }
    for log in logs.iter().cycle() {
        let began = true_time();
        log.save(0, vec![1; scenario.commit_bytes])
            .await
            .expect("fsync");
        let mut board = board.lock();
        board.commits.push((began, true_time()));
        if board.load.is_some() {
            board.committer = None;
            return;
        }
    }
}

fn start_node(cluster: &Cluster, number: usize, board: Arc<Mutex<Board>>, scenario: Scenario) {
    let waypoints = programs::waypoints(&cluster.plan);
    cluster.start_node(number, move |runtime| {
        let (board, waypoints) = (Arc::clone(&board), waypoints.clone());
        Box::pin(async move {
            while board.lock().committer != Some(number) {
                runtime.sleep(POLL_INTERVAL).await;
            }
            let (client, root) = mount(runtime.clone(), waypoints).await;
            let copy = async {
                while !board.lock().wants_copy {
                    runtime.sleep(POLL_INTERVAL).await;
                }
                let took = write_file(&client, root, BULK_FILE, scenario.mib).await;
                board.lock().end_load(took);
            };
            join(commit(&client, root, &board, scenario), copy).await;
        })
    });
}

async fn copy_as_tenant(access: Access<SimRuntime>, mib: usize) -> Duration {
    let mut config = programs::client_config();
    config.volume = "tenant".into();
    let created = volume::create(&access, &config.volume, &VolumeOptions::default()).await;
    created.expect("the volume is created");
    let (client, root) = client::open_through(access, config)
        .await
        .expect("it mounts");
    write_file(&client, root, BULK_FILE, mib).await
}

async fn back_up(access: Access<SimRuntime>, mib: usize) -> Duration {
    let opened = client::open_through(access, programs::client_config()).await;
    let (client, root) = opened.expect("it mounts");
    let file = File::open(&client, root, BULK_FILE).await.expect("open");
    let began = true_time();
    let reads: Vec<_> = (0..READERS).map(|_| file.content()).collect();
    for content in join_all(reads).await {
        assert_eq!(content.expect("read").len(), (mib / READERS) << 20);
    }
    true_time() - began
}

async fn scrub_all(access: Access<SimRuntime>, mib: usize) -> Duration {
    let (began, nodes) = (true_time(), [1, 2, 3].map(NodeId));
    for status in scrub::run(&access, &nodes, &|_| ()).await.into_values() {
        assert!(status.expect("the node responds").bytes >= (mib << 20) as u64);
    }
    true_time() - began
}

/// Runs a load on a machine of its own.
fn start_outside<F>(
    cluster: &Cluster,
    machine: &Machine,
    board: &Arc<Mutex<Board>>,
    mib: usize,
    load: fn(Access<SimRuntime>, usize) -> F,
) where
    F: Future<Output = Duration> + Send + 'static,
{
    let (board, waypoints) = (Arc::clone(board), programs::waypoints(&cluster.plan));
    machine.start(move |runtime| {
        let (board, waypoints) = (Arc::clone(&board), waypoints.clone());
        async move {
            let finder = Finder::waypoints(runtime.clone(), waypoints);
            let access = Access::outside(runtime, finder).await.expect("it is found");
            let took = load(access, mib).await;
            board.lock().end_load(took);
            std::future::pending::<()>().await;
        }
    });
}

/// Ends the partition. Returns the time from the first MiB that the leader sends until it has sent `mib`.
async fn repair(shaped: &ShapedCluster, leader: usize, mib: usize) -> Duration {
    let cluster = &shaped.cluster;
    let machine = &cluster.machines.nodes[leader];
    let sent = || cluster.world.network().bytes_sent(machine) >> 20;
    let before = sent();
    shaped.heal();
    cluster
        .until("the repair begins", |_| sent() > before)
        .await;
    let began = true_time();
    let end = before + mib as u64;
    cluster.until("the data is sent", |_| sent() >= end).await;
    true_time() - began
}

/// Runs a scenario.
///
/// # Panics
/// If a call fails, the load stalls, or replicas differ afterwards.
pub async fn run(world: World, scenario: Scenario) -> Outcome {
    let Scenario {
        mbit, load, mib, ..
    } = scenario;
    let shape = Shape {
        mbit,
        // Jitter adds 1 ms on average.
        round_trip_ms: 0,
        shared_uplink: true,
    };
    let shaped = ShapedCluster::unstarted(world, shape, NODES);
    let (cluster, board) = (&shaped.cluster, Arc::new(Mutex::new(Board::default())));
    for number in 0..NODES {
        start_node(cluster, number, Arc::clone(&board), scenario);
    }
    cluster.until_healthy("the cluster forms").await;
    // Without splits, the master's node keeps leading all regions.
    let (name, value) = ("region_size".to_owned(), (16_u64 << 30).to_string());
    let answer = cluster.order_master(Order::Set { name, value }).await;
    assert!(matches!(answer, Answer::Done { .. }), "{answer:?}");
    let leader = cluster
        .shared
        .leader(GroupId::MASTER)
        .expect("there is one");
    match load {
        Load::OwnCopy | Load::TenantCopy => {}
        Load::Backup => _ = shaped.write(BULK_FILE, mib / READERS).await,
        Load::Scrub => {
            shaped.write(BULK_FILE, mib).await;
            shaped.converge().await;
        }
        Load::Repair => {
            let absent = &cluster.machines.nodes[(leader + 2) % NODES];
            cluster.world.network().isolate(absent);
            shaped.write(BULK_FILE, mib).await;
            shaped.purge_logs().await;
        }
    }
    board.lock().committer = Some((leader + 1) % NODES);
    cluster
        .until("commits run", |_| board.lock().commits.len() > 20)
        .await;
    let (alone, _) = board.lock().latency(Duration::ZERO, true_time());
    let outside = cluster.world.machine("load");
    match load {
        Load::OwnCopy => board.lock().wants_copy = true,
        Load::TenantCopy => start_outside(cluster, &outside, &board, mib, copy_as_tenant),
        Load::Backup => start_outside(cluster, &outside, &board, mib, back_up),
        Load::Scrub => start_outside(cluster, &outside, &board, mib, scrub_all),
        Load::Repair => {
            let took = repair(&shaped, leader, mib).await;
            board.lock().end_load(took);
        }
    }
    cluster
        .until("the load ends", |_| board.lock().committer.is_none())
        .await;
    shaped.converge().await;
    let board = board.lock();
    let (began, ended) = board.load.expect("it was waited for");
    let (mean, worst) = board.latency(began, ended);
    Outcome {
        alone,
        mean,
        worst,
        link_percent: (mib << 20) as f64 / (ended - began).as_secs_f64() / (mbit * 1250) as f64,
    }
}
