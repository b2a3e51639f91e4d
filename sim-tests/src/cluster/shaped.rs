//! Three nodes on slow or distant links, and the steps that tests take with them. Every step panics if it fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_driver::{self as client, ClientHandle};
use polyfs_net::Runtime as _;
use polyfs_net::find::Finder;
use polyfs_raft::read_index::read_index;
use polyfs_runtime_sim::{LinkSettings, Machine, SimRuntime, World, true_time};
use polyfs_schema::attr::FileKind;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, RenameMode, Reply};
use polyfs_server::node::Node;

use super::checkers::replicas;
use super::{Cluster, Fault, POLL_INTERVAL, Plan, programs};
use crate::file::{self, File};
use crate::workload::ask;

const MIB: usize = 1 << 20;

/// The links between all machines.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The bandwidth in each direction, in Mbit/s.
    pub mbit: u64,
    /// The round trip of an idle link.
    pub round_trip_ms: u64,
    /// All connections of a machine share the bandwidth; otherwise each pair of machines has it.
    pub shared_uplink: bool,
}

/// A formed cluster.
pub struct ShapedCluster {
    pub(super) cluster: Cluster,
    mount: Machine,
    /// The node that is to be partitioned and then try a read, and whether that read was confirmed.
    probe: Arc<Mutex<(Option<usize>, Option<bool>)>>,
}

fn chunk(number: usize) -> Vec<u8> {
    (number + 1).to_le_bytes().repeat(MIB / size_of::<usize>())
}

pub(super) async fn mount(runtime: SimRuntime, waypoints: Vec<String>) -> (ClientHandle, Ino) {
    let finder = Finder::waypoints(runtime.clone(), waypoints);
    let access = Access::outside(runtime, finder).await.expect("it is found");
    let opened = client::open_through(access, programs::client_config()).await;
    opened.expect("it mounts")
}

/// See [`ShapedCluster::write`].
pub(super) async fn write_file(
    client: &ClientHandle,
    root: Ino,
    name: &str,
    mib: usize,
) -> Duration {
    let file = File::open(client, root, name).await.expect("create");
    let began = true_time();
    for number in 0..mib - 1 {
        file.write(number * MIB, chunk(number))
            .await
            .expect("write");
    }
    file.save((mib - 1) * MIB, chunk(mib - 1))
        .await
        .expect("fsync");
    true_time() - began
}

impl ShapedCluster {
    /// Bootstraps a cluster over these links and waits until it is healthy.
    pub async fn form(world: World, shape: Shape) -> Self {
        let shaped = Self::unstarted(world, shape, 3);
        for number in 0..shaped.cluster.plan.nodes {
            shaped.start_node(number);
        }
        shaped.cluster.until_healthy("the cluster forms").await;
        shaped
    }

    /// The machines and their links, with no node running.
    pub(super) fn unstarted(world: World, shape: Shape, nodes: usize) -> Self {
        let plan = Plan {
            nodes,
            mounts_outside: 0,
            ..Plan::of(Fault::LeaderCrash)
        };
        let shaped = Self {
            mount: world.machine("mount"),
            cluster: Cluster::new(world, plan),
            probe: Arc::default(),
        };
        shaped.reshape(shape);
        shaped
    }

    fn start_node(&self, number: usize) {
        let (shared, probe) = (self.cluster.shared.clone(), Arc::clone(&self.probe));
        self.cluster.start_node(number, move |runtime| {
            let (shared, probe) = (shared.clone(), Arc::clone(&probe));
            Box::pin(async move {
                while probe.lock().0 != Some(number) {
                    runtime.sleep(POLL_INTERVAL / 10).await;
                }
                let replica = shared.nodes.lock()[&number].replica(GroupId::MASTER);
                let read = read_index(&replica.expect("it leads"), Duration::ZERO).await;
                *probe.lock() = (None, Some(read.is_some()));
            })
        });
    }

    /// Changes all links at once.
    pub fn reshape(&self, shape: Shape) {
        let (network, rate) = (self.cluster.world.network(), shape.mbit * 125_000);
        let one_way = Duration::from_millis(shape.round_trip_ms) / 2;
        network.set_all(LinkSettings {
            delay: one_way..one_way + Duration::from_millis(1),
            bytes_per_second: (!shape.shared_uplink).then_some(rate),
            ..LinkSettings::default()
        });
        for machine in self.cluster.machines.all().chain([&self.mount]) {
            network.set_uplink(machine, shape.shared_uplink.then_some(rate));
        }
    }

    /// The highest term of each group.
    #[must_use]
    pub fn terms(&self) -> BTreeMap<GroupId, u64> {
        let mut terms = BTreeMap::new();
        for group in self
            .cluster
            .shared
            .nodes
            .lock()
            .values()
            .flat_map(Node::groups)
        {
            let term = terms.entry(group.replica().group()).or_default();
            *term = group
                .replica()
                .metrics()
                .borrow_watched()
                .current_term
                .max(*term);
        }
        terms
    }

    /// The bytes sent so far by the mount, and by all nodes.
    #[must_use]
    pub fn bytes_sent(&self) -> (u64, u64) {
        let sent = |machine| self.cluster.world.network().bytes_sent(machine);
        (
            sent(&self.mount),
            self.cluster.machines.nodes.iter().map(sent).sum(),
        )
    }

    /// Runs `work` on a new mount with an empty cache.
    async fn mounted<F>(
        &self,
        work: impl Fn(SimRuntime, ClientHandle, Ino) -> F + Copy + Send + Sync + 'static,
    ) -> Duration
    where
        F: Future<Output = Duration> + Send,
    {
        let (done, plan) = (Arc::new(Mutex::new(None)), Arc::clone(&self.cluster.plan));
        let result = Arc::clone(&done);
        self.mount.start(move |runtime| {
            let waypoints = programs::waypoints(&plan);
            let done = Arc::clone(&done);
            async move {
                let (client, root) = mount(runtime.clone(), waypoints).await;
                let took = work(runtime, client.clone(), root).await;
                let (unmounted, wait) = futures::channel::oneshot::channel::<()>();
                client.unmount(Box::new(|| drop(unmounted)));
                let _ = wait.await;
                *done.lock() = Some(took);
            }
        });
        self.cluster
            .until("the mount is done", |_| result.lock().is_some())
            .await;
        result.lock().expect("it was waited for")
    }

    /// Writes and syncs a file of so many MiB; returns how long that took after the open.
    pub async fn write(&self, name: &'static str, mib: usize) -> Duration {
        self.mounted(
            move |_, client, root| async move { write_file(&client, root, name, mib).await },
        )
        .await
    }

    /// Verifies such a file; returns the longest that an uncached lookup took meanwhile.
    pub async fn verify(&self, name: &'static str, mib: usize) -> Duration {
        self.mounted(move |runtime, client, dir| async move {
            let file = File::open(&client, dir, name).await.expect("open");
            let mut longest = Duration::ZERO;
            let read = async {
                let content = file.content().await.expect("read");
                assert!(
                    content.chunks(MIB).eq((0..mib).map(chunk)),
                    "{name} differs"
                );
            };
            let lookups = async {
                loop {
                    runtime.sleep(POLL_INTERVAL).await;
                    let (began, name) = (true_time(), runtime.random().to_string().into());
                    ask(&client, Call::Lookup { dir, name })
                        .await
                        .expect_err("no such file");
                    longest = longest.max(true_time() - began);
                }
            };
            select(Box::pin(read), Box::pin(lookups)).await;
            longest
        })
        .await
    }

    /// Moves a directory through others, across regions, while it is looked up; returns the longest rename.
    pub async fn rename_directories(&self) -> Duration {
        self.mounted(|runtime, client, root| async move {
            let mut dirs = vec![root];
            for name in ["a", "b", "c", "d", "e", "f", "moved"] {
                let (name, new) = (name.into(), file::new(FileKind::Directory));
                match ask(
                    &client,
                    Call::Make {
                        dir: root,
                        name,
                        new,
                    },
                )
                .await
                {
                    Ok(Reply::Attr(attr)) => dirs.push(attr.ino),
                    other => panic!("mkdir: {other:?}"),
                }
            }
            let mut longest = Duration::ZERO;
            for step in 0..6 {
                let (began, dir, to_dir) = (true_time(), dirs[step], dirs[step + 1]);
                let (name, to_name, mode) = ("moved".into(), "moved".into(), RenameMode::Replace);
                let rename = async {
                    ask(
                        &client,
                        Call::Rename {
                            dir,
                            name,
                            to_dir,
                            to_name,
                            mode,
                            victim: None,
                        },
                    )
                    .await
                    .expect("rename");
                };
                let lookups = async {
                    loop {
                        runtime.sleep(POLL_INTERVAL).await;
                        let _ = ask(
                            &client,
                            Call::Lookup {
                                dir,
                                name: "moved".into(),
                            },
                        )
                        .await;
                    }
                };
                select(Box::pin(rename), Box::pin(lookups)).await;
                longest = longest.max(true_time() - began);
            }
            longest
        })
        .await
    }

    /// Partitions the master's node, which must confirm no read from then on. Returns how long it takes until the other
    /// nodes lead all groups.
    pub async fn isolate_master(&self) -> Duration {
        let Cluster {
            world,
            shared,
            machines,
            ..
        } = &self.cluster;
        let (began, master) = (
            world.now(),
            shared.leader(GroupId::MASTER).expect("there is one"),
        );
        world.network().isolate(&machines.nodes[master]);
        *self.probe.lock() = (Some(master), None);
        let failed_over =
            |_: &Cluster| shared.led_only_by(master).is_empty() && self.probe.lock().1.is_some();
        self.cluster.until("others lead", failed_over).await;
        assert_eq!(
            self.probe.lock().1,
            Some(false),
            "a partitioned leader confirmed a read"
        );
        world.now() - began
    }

    /// Kills the master's process while one mount writes and syncs files of `bytes` and another holds a lease and is idle.
    /// Returns the longest time that a file took.
    pub async fn kill_under_writes(&self, bytes: usize) -> Duration {
        let Cluster {
            world,
            plan,
            machines,
            ..
        } = &self.cluster;
        // When the last file was completed, and the longest interval so far.
        let progress = Arc::new(Mutex::new((None, Duration::ZERO)));
        let (reported, waypoints) = (Arc::clone(&progress), programs::waypoints(plan));
        self.mount.start(move |runtime| {
            let (reported, waypoints) = (Arc::clone(&reported), waypoints.clone());
            async move {
                let (idle, root) = mount(runtime.clone(), waypoints.clone()).await;
                let held = File::open(&idle, root, "held").await.expect("create");
                held.save(0, vec![1]).await.expect("fsync");
                let (client, root) = mount(runtime, waypoints).await;
                for name in (0..20).cycle().map(|number: u32| number.to_string()) {
                    let file = File::open(&client, root, &name).await.expect("open");
                    file.save(0, vec![7; bytes]).await.expect("fsync");
                    file.close().await.expect("close");
                    let (now, (last, longest)) = (true_time(), *reported.lock());
                    *reported.lock() = (Some(now), longest.max(now - last.unwrap_or(now)));
                }
            }
        });
        self.cluster
            .until("a file is written", |_| progress.lock().0.is_some())
            .await;
        world
            .sleep(Duration::from_millis(world.random() % 500))
            .await;
        let master = self.cluster.shared.leader(GroupId::MASTER);
        machines.nodes[master.expect("there is one")].kill();
        world.sleep(Duration::from_secs(2)).await;
        let (last, longest) = *progress.lock();
        longest.max(true_time() - last.expect("it was waited for"))
    }

    /// Purges all logs, so that a partitioned node needs snapshots.
    pub async fn purge_logs(&self) {
        for number in 0..self.cluster.plan.nodes {
            self.cluster
                .shared
                .orders
                .lock()
                .insert(number, vec![programs::Order::Purge]);
        }
        self.cluster.world.sleep(POLL_INTERVAL * 8).await;
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.cluster.world.network().heal();
    }

    /// Waits until the cluster is healthy, and checks that its replicas are equal.
    pub async fn converge(&self) {
        self.cluster.until_healthy("the cluster is healthy").await;
        let mut findings = replicas::differences(&self.cluster.world, &self.cluster.shared).await;
        findings.extend(self.cluster.shared.laws.broken().into_keys());
        assert!(findings.is_empty(), "{findings:?}");
    }
}
