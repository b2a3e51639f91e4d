//! Snapshots of several volumes, while a program writes to each in turn and mounts and leaders die.
//!
//! The checker's invariant (P13): a write that followed another's fsync is never in a group's snapshot without it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{join, select};
use polyfs_access::{Access, snapshot, volume};
use polyfs_client::ClientConfig;
use polyfs_driver as client;
use polyfs_net::Runtime as _;
use polyfs_net::find::Finder;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::{GroupId, VolumeId};
use polyfs_schema::schedule::{Interval, Schedule};
use polyfs_schema::volume::VolumeOptions;

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{each, once, seeds, time};

const VOLUMES: [&str; 3] = ["log", "data", "index"];
const FILE: &str = "number";
/// Too large to be stored with the inode, so that data regions take part.
const FILE_BYTES: usize = 40_000;

fn config(volume: &str, read_only: bool) -> ClientConfig {
    ClientConfig {
        volume: volume.into(),
        read_only,
        write_back_bytes_max: 1 << 20,
    }
}

async fn connect(cluster: &Cluster, host: &str) -> Access<SimRuntime> {
    let runtime = cluster.fabric.host(host);
    let addresses = cluster.nodes.values().map(|node| node.address()).collect();
    let finder = Finder::nodes(runtime.clone(), addresses);
    Access::outside(runtime, finder).await.expect("it connects")
}

/// A program with a mount of each volume, each on a host that has the volume's name.
struct Program {
    admin: Access<SimRuntime>,
    ids: Vec<VolumeId>,
    mounts: Vec<Mount>,
    longest_write: Cell<Duration>,
}

impl Program {
    async fn start(seed: u64) -> (Cluster, Self) {
        let mut cluster = Cluster::bootstrap(seed).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let admin = connect(&cluster, "admin").await;
        let (mut ids, mut mounts) = (Vec::new(), Vec::new());
        for name in VOLUMES {
            let created = volume::create(&admin, name, &VolumeOptions::default()).await;
            ids.push(created.expect("the cluster is up").id);
            let opened = client::open_through(connect(&cluster, name).await, config(name, false));
            let (client, root) = opened.await.expect("it mounts");
            let mount = Mount { client, root };
            mount.write(root, FILE, &vec![0; FILE_BYTES]).await;
            mounts.push(mount);
        }
        while !snapshot::has_groups(&admin) {
            volume::list(&admin).await.expect("the cluster is up");
            time::sleep(Duration::from_millis(100)).await;
        }
        let program = Self {
            admin,
            ids,
            mounts,
            longest_write: Cell::default(),
        };
        (cluster, program)
    }

    /// Syncs each number to one volume after the other, for as long as `work` runs. It stops at its first failure.
    async fn during(&self, work: impl Future<Output = ()>) {
        let write = async {
            'numbers: for number in 1_u64.. {
                for mount in &self.mounts {
                    let begin = time::Instant::now();
                    if mount
                        .try_overwrite(FILE, 0, &number.to_le_bytes())
                        .await
                        .is_err()
                    {
                        break 'numbers;
                    }
                    self.longest_write.update(|it| it.max(begin.elapsed()));
                }
            }
            std::future::pending::<()>().await;
        };
        select(Box::pin(work), Box::pin(write)).await;
    }

    async fn snapshot(&self, name: &str) {
        let names = BTreeMap::from_iter(self.ids.iter().map(|id| (*id, name.to_owned())));
        let taken = snapshot::create_group(&self.admin, names).await;
        assert_eq!(
            taken.expect("a group outlasts one failure").len(),
            VOLUMES.len()
        );
    }

    /// Checks one snapshot of each volume, and returns their lowest number.
    async fn check(&self, names: [&str; 3]) -> u64 {
        let mut numbers = Vec::new();
        for (volume, name) in VOLUMES.into_iter().zip(names) {
            let opened = client::open_snapshot(self.admin.clone(), config(volume, true), name);
            let (client, root) = opened.await.expect("the snapshot exists");
            let mount = Mount { client, root };
            let content = mount.read_only(root, FILE).await;
            numbers.push(u64::from_le_bytes(
                *content.first_chunk().expect("it has a number"),
            ));
            let (done, wait) = oneshot::channel::<()>();
            mount.client.unmount(Box::new(move || drop(done)));
            let _dropped = wait.await;
        }
        assert!(
            numbers.is_sorted_by(|a, b| a >= b) && numbers[0] - numbers[2] <= 1,
            "a group's snapshots are not of one instant: {names:?} have {numbers:?}"
        );
        numbers[2]
    }
}

#[test]
fn a_group_is_one_instant_although_a_mount_or_a_leader_dies() {
    each(seeds(0..8), async |seed| {
        let (mut cluster, program) = Program::start(seed).await;
        let work = async {
            for name in ["a", "b", "c"] {
                time::sleep(Duration::from_millis(100)).await;
                program.snapshot(name).await;
            }
            assert!(program.longest_write.get() < Duration::from_secs(1));
            let begin = time::Instant::now();
            program.snapshot("d").await;
            // The fault meets each stage in some seed.
            let share = u32::try_from(program.admin.runtime().random() % 100).expect("it is small");
            let delay = begin.elapsed() * share / 100;
            let fault = async {
                time::sleep(delay).await;
                let victim = match seed % 4 {
                    0 | 1 => return cluster.fabric.freeze(VOLUMES[usize::from(seed % 4 == 0)]),
                    2 => cluster.leader(GroupId::MASTER),
                    _ => cluster.groups().last().and_then(|it| cluster.leader(*it)),
                };
                cluster.kill(victim.expect("there is a leader")).await;
            };
            join(program.snapshot("e"), fault).await;
            program.snapshot("f").await;
        };
        program.during(work).await;
        let mut lowest = Vec::new();
        for name in ["a", "b", "c", "d", "e", "f"] {
            lowest.push(program.check([name; 3]).await);
        }
        assert!(lowest.is_sorted() && lowest[0] < lowest[2], "{lowest:?}");
    });
}

#[test]
fn schedules_of_one_interval_share_their_instants() {
    once(async || {
        let (_cluster, program) = Program::start(9).await;
        let schedule = Schedule([(Interval(2), 9)].into());
        for name in VOLUMES {
            let found = volume::find(&program.admin, name).await.unwrap();
            volume::schedule::set(&program.admin, &found, &schedule)
                .await
                .unwrap();
        }
        program.during(time::sleep(Duration::from_secs(5))).await;
        let mut lists = Vec::new();
        for id in &program.ids {
            lists.push(snapshot::list(&program.admin, *id).await.unwrap());
        }
        // Each first snapshot is taken as soon as its schedule is set.
        let instants = Vec::from_iter(lists[2].iter().skip(1).take(2).map(|it| it.created));
        assert_eq!(instants.len(), 2);
        for created in instants {
            let at = |index: usize| lists[index].iter().find(|it| it.created == created);
            let names = [0, 1, 2].map(|index| at(index).expect("all have it").name.as_str());
            assert!(program.check(names).await > 0);
        }
    });
}
