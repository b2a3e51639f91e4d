//! The promise of replicated metadata, on real nodes with slow logs (P24).

mod program;
mod resends;
mod waits;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use parking_lot::Mutex;
use polyfs_client::{ClientConfig, QueueUpdate, Unconfirmed};
use polyfs_driver::CrashJournal;
use polyfs_master::entry::Entry;
use polyfs_memory_disk::Rng;
use polyfs_model::calls;
use polyfs_net::runtime::Lane;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::Space;

use self::program::Program;
use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::handmade::outside;
use crate::nodes::support::mount::Mount;
use crate::nodes::support::time::{sleep, timeout};
use crate::nodes::support::{each, seeds};

const SYNC: Duration = Duration::from_millis(10);
const ROUND_TRIP: Duration = Duration::from_millis(1);

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// With a keeper, as under FUSE, close(2) waits for the file's writes.
#[derive(Default)]
struct Keeper(Mutex<Vec<Unconfirmed>>);

impl CrashJournal for Keeper {
    fn set_unsaved(&self, _ino: Ino, _is_unsaved: bool) {}
    fn update_queue(&self, _update: QueueUpdate) {}
    fn set_unconfirmed(&self, all: &[Unconfirmed]) {
        *self.0.lock() = all.to_vec();
    }
}

/// A cluster, and two mounts on machines of their own.
struct Scene {
    cluster: Cluster,
    /// On the machine `a`.
    ours: Mount,
    /// On the machine `b`.
    theirs: Mount,
    /// They are in different regions.
    dirs: [Ino; 2],
    rng: Rng,
}

async fn mount(cluster: &Cluster, machine: &str) -> Mount {
    let config = ClientConfig {
        volume: "default".into(),
        read_only: false,
        write_back_bytes_max: 64 << 20,
    };
    let opened = polyfs_driver::open_through(outside(cluster, machine).await, config).await;
    let (client, root) = opened.expect("it mounts");
    client.use_journal(Arc::new(Keeper::default()));
    Mount { client, root }
}

fn group_of(cluster: &Cluster, ino: Ino) -> GroupId {
    let groups = cluster.nodes.values().flat_map(|node| node.groups());
    let mut replicas = groups.map(|group| group.replica().clone());
    let found = replicas.find(|replica| {
        let region = replica.state().descriptor();
        region.is_some_and(|it| it.space == Space::Meta && it.places.contains(ino.place()))
    });
    found.expect("a region has it").group()
}

impl Scene {
    /// Each node is a voter of every region. Nodes with the same letter share a machine.
    async fn new(seed: u64, machines: &str) -> Self {
        let mut cluster = Cluster::bootstrap(seed).await;
        for (node, letter) in (1..).zip(machines.bytes()) {
            let host = cluster.fabric.machine(&name(node));
            (cluster.fabric.network()).set_machine_id(&host, letter.into());
            if node > 1 {
                cluster.join().await;
            }
        }
        let (name_of_setting, value) = ("replicas".into(), machines.len().to_string());
        let replicas = Entry::Set {
            name: name_of_setting,
            value,
        };
        cluster.propose(replicas).await;
        let has_all_voters = |cluster: &Cluster| {
            let groups = cluster.nodes[&1].groups().into_iter();
            let mut regions = groups.filter(|it| it.replica().group() != GroupId::MASTER);
            regions.all(|it| it.replica().state().voters().len() == machines.len())
        };
        let is_at_rest = |status: &polyfs_master::status::ClusterStatus| {
            status.moves.is_empty() && has_all_voters(&cluster)
        };
        cluster.until("all nodes vote", is_at_rest).await;

        let (ours, theirs) = (mount(&cluster, "a").await, mount(&cluster, "b").await);
        cluster.fabric.delay_between_machines(ROUND_TRIP / 2);
        for node in cluster.nodes.keys() {
            let machine = cluster.fabric.machine(&name(*node));
            machine.disk().set_delay(Lane::Log, SYNC..SYNC);
        }
        let mut dirs = [ours.make_dir("first").await; 2];
        for number in 0.. {
            if group_of(&cluster, dirs[0]) != group_of(&cluster, dirs[1]) {
                break;
            }
            dirs[1] = ours.make_dir(&format!("second {number}")).await;
        }
        // The mounts learn the volume's settings, the regions admit them, and the nodes measure their disks.
        sleep(millis(3000)).await;
        for (mount, dir) in [&theirs, &ours]
            .into_iter()
            .flat_map(|it| dirs.map(|dir| (it, dir)))
        {
            for _ in 0..4 {
                mount.write(dir, "warm", b"up").await;
                mount
                    .call(calls::unlink(dir, "warm"))
                    .await
                    .expect("it exists");
            }
        }
        sleep(millis(200)).await;
        let rng = Rng::new(seed);
        Self {
            cluster,
            ours,
            theirs,
            dirs,
            rng,
        }
    }

    fn nodes(&self) -> Vec<u64> {
        self.cluster.dirs.keys().copied().collect()
    }

    /// The leader of the first directory's region.
    fn leader(&self) -> u64 {
        let group = group_of(&self.cluster, self.dirs[0]);
        self.cluster.leader(group).expect("it has a leader")
    }

    /// Takes a random node from a list.
    fn draw(&mut self, nodes: &mut Vec<u64>) -> u64 {
        nodes.swap_remove(self.rng.below_len(nodes.len()))
    }
}

/// These nodes write no further entry.
fn stall_logs(cluster: &Cluster, nodes: &[u64]) {
    for node in nodes {
        cluster.fabric.stall_lane(&name(*node), Lane::Log);
    }
}

/// These nodes lose power at the same moment, and restart.
async fn cut_power(cluster: &mut Cluster, nodes: &[u64]) {
    stall_logs(cluster, nodes);
    for node in nodes {
        cluster.fabric.kill(&name(*node));
    }
    for node in nodes {
        // A node cannot stop with a stalled log. Its disk loses power before that runs again.
        cluster.fabric.resume_disk(&name(*node));
        cluster.kill(*node).await;
    }
    for node in nodes {
        cluster.start(*node).await;
    }
}

/// A machine or zone loses power while a program runs, and its mount is never heard of again. One other voter may be slow
/// before that, and the rest after it, so that those who lack the last entries get the chance to elect a leader.
async fn lose_domain(mut scene: Scene, victims: Vec<u64>, has_laggard: bool) {
    let mut others = scene.nodes();
    others.retain(|it| !victims.contains(it));
    let laggard = has_laggard.then(|| scene.draw(&mut others));
    let (before, during) = (20 + scene.rng.below(200), 5 + scene.rng.below(40));
    let program = Program::new(scene.dirs, scene.rng.roll());
    let fabric = scene.cluster.fabric.clone();
    let faults = async {
        sleep(millis(before)).await;
        program.hurry();
        sleep(SYNC * 4).await;
        stall_logs(&scene.cluster, &victims);
        laggard.inspect(|it| fabric.freeze(&name(*it)));
    };
    let run = join(program.run(&scene.ours, &scene.theirs), faults);
    let _unfinished = timeout(millis(before + during) + SYNC * 4, run).await;
    for machine in ["a".into(), "b".into()]
        .into_iter()
        .chain(others.iter().map(|it| name(*it)))
    {
        fabric.freeze(&machine);
    }
    for (victim, laggard) in victims.iter().zip(laggard.into_iter().cycle()) {
        fabric.cut(&name(*victim), &name(laggard), false);
    }
    cut_power(&mut scene.cluster, &victims).await;
    laggard.inspect(|it| fabric.thaw(&name(*it)));
    sleep(millis(5000)).await;
    others.iter().for_each(|it| fabric.thaw(&name(*it)));
    let reader = mount(&scene.cluster, "c").await;
    program.check_all_returned(&reader).await;
}

#[test]
fn the_failure_of_one_machine_loses_no_change_that_has_returned() {
    each(seeds(0..6), async |seed| {
        let mut scene = Scene::new(seed, "abc").await;
        let victim = match seed % 3 {
            0 => 1 + scene.rng.below(3),
            _ => scene.leader(),
        };
        lose_domain(scene, vec![victim], seed % 2 == 1).await;
    });
}

#[test]
fn nor_does_that_of_a_machine_with_two_voters() {
    each(seeds(0..2), async |seed| {
        lose_domain(Scene::new(seed, "abb").await, vec![2, 3], false).await;
    });
}

#[test]
fn nor_does_that_of_a_zone_with_two_of_five_voters() {
    each(seeds(0..2), async |seed| {
        let mut scene = Scene::new(seed, "abcde").await;
        let (leader, mut others) = (scene.leader(), scene.nodes());
        others.retain(|it| *it != leader);
        let zone = vec![leader, scene.draw(&mut others)];
        lose_domain(scene, zone, true).await;
    });
}

#[test]
fn a_power_cut_of_everything_leaves_a_prefix_with_all_that_was_synced_or_seen() {
    each(seeds(0..8), async |seed| {
        let mut scene = Scene::new(seed, "abc").await;
        // If one log continues, each region may or may not keep its last entries.
        let mut stalled = scene.nodes();
        if seed % 2 == 1 {
            scene.draw(&mut stalled);
        }
        let before = millis(20 + scene.rng.below(200));
        let program = Program::new(scene.dirs, scene.rng.roll());
        let faults = async {
            sleep(before).await;
            stall_logs(&scene.cluster, &stalled);
        };
        let run = join(program.run(&scene.ours, &scene.theirs), faults);
        let _unfinished = timeout(before + millis(60), run).await;
        for machine in ["a", "b"] {
            scene.cluster.fabric.freeze(machine);
        }
        let nodes = scene.nodes();
        cut_power(&mut scene.cluster, &nodes).await;
        program
            .check_prefix(&mount(&scene.cluster, "c").await)
            .await;
    });
}

#[test]
fn a_mount_that_outlives_power_cuts_of_all_nodes_resends_its_changes() {
    each(seeds(0..4), async |seed| {
        let mut scene = Scene::new(seed, "abc").await;
        let (program, nodes) = (Program::new(scene.dirs, scene.rng.roll()), scene.nodes());
        let faults = async {
            let mut seen = BTreeSet::new();
            for _ in 0..3 {
                // The program is under way again.
                while !seen.insert(program.returned()) {
                    sleep(millis(20 + scene.rng.below(100))).await;
                }
                stall_logs(&scene.cluster, &nodes);
                sleep(millis(scene.rng.below(30))).await;
                cut_power(&mut scene.cluster, &nodes).await;
                seen.insert(program.returned());
            }
            program.stop_soon();
        };
        join(program.run(&scene.ours, &scene.theirs), faults).await;
        assert_eq!(scene.ours.client.write_losses(), 0);
        program
            .check_all_returned(&mount(&scene.cluster, "c").await)
            .await;
    });
}
