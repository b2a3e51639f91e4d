//! A cluster of nine machines in two zones loses as many as it can spare.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::join_all;
use polyfs_access::Access;
use polyfs_client::ClientConfig;
use polyfs_driver::{self as driver, ClientHandle};
use polyfs_model::calls;
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::{SimRuntime, World, true_time};
use polyfs_schema::attr::FileKind;
use polyfs_schema::limits::WRITE_BACK_BYTES_MAX;
use polyfs_schema::place::Ino;
use polyfs_schema::security::Principal;
use polyfs_schema::vfs::{Call, RenameMode, Reply};
use polyfs_sim_tests::cluster::testbed::Testbed;
use polyfs_sim_tests::cluster::{Fault, Plan};

use crate::support;

const NODES: usize = 9;
/// Enough that some pairs of them lie in different regions.
const DIRECTORIES: usize = 8;
/// The bound after several faults.
const PAUSE_MAX: Duration = Duration::from_secs(5);

async fn call(client: &ClientHandle, call: Call) -> Reply {
    let (done, outcome) = oneshot::channel();
    client.call(call, Box::new(move |outcome| drop(done.send(outcome))));
    let outcome = outcome.await.expect("the mount runs");
    outcome.expect("every group has a quorum")
}

/// Mounts the volume, and makes the directories, each with an entry that is named for its number.
async fn prepare(access: Access<SimRuntime>, prefix: char) -> (ClientHandle, Vec<Ino>) {
    let config = ClientConfig {
        volume: "default".into(),
        read_only: false,
        write_back_bytes_max: WRITE_BACK_BYTES_MAX,
    };
    let opened = driver::open_through(access, config).await;
    let ((client, root), mut dirs) = (opened.expect("the cluster is healthy"), Vec::new());
    for number in 0..DIRECTORIES {
        let name = number.to_string();
        let made = call(
            &client,
            calls::make(root, format!("{prefix}{name}"), FileKind::Directory),
        )
        .await;
        let Reply::Attr(attr) = made else {
            panic!("expected a directory: {made:?}");
        };
        let kind = [FileKind::Fifo, FileKind::Directory][number % 2];
        call(&client, calls::make(attr.ino, name, kind)).await;
        dirs.push(attr.ino);
    }
    (client, dirs)
}

/// Moves every entry through all directories, all at once. Returns the time of the longest rename.
async fn rename_all(client: ClientHandle, dirs: Vec<Ino>) -> Duration {
    let (client, dirs) = (&client, &dirs);
    let move_entry = |number: usize| async move {
        let (name, mut longest) = (number.to_string(), Duration::ZERO);
        for step in number..number + DIRECTORIES {
            let [from, to] = [step, step + 1].map(|it| (dirs[it % DIRECTORIES], name.as_str()));
            let began = true_time();
            call(client, calls::rename(from, to, RenameMode::Replace)).await;
            longest = longest.max(true_time() - began);
        }
        longest
    };
    let times = join_all((0..DIRECTORIES).map(move_entry)).await;
    times.into_iter().max().expect("there are entries")
}

/// Gives each group a random leader, so that a rename needs several nodes.
async fn scatter_leaders(bed: &Testbed) {
    for node in bed.nodes().into_values() {
        let groups = node.groups();
        for replica in groups
            .iter()
            .map(|it| it.replica())
            .filter(|it| it.is_leader())
        {
            let voters = Vec::from_iter(replica.state().voters());
            let drawn =
                usize::try_from(bed.world().random() % voters.len() as u64).expect("an index");
            if voters[drawn] != replica.id() {
                let raft = replica.raft();
                raft.trigger()
                    .transfer_leader(voters[drawn].0)
                    .await
                    .expect("it runs");
            }
        }
    }
}

/// Stops one of the largest sets of nodes that leave every group a quorum.
fn lose_nodes(bed: &Testbed) -> BTreeSet<usize> {
    let set = |bits: u32| BTreeSet::from_iter((0..NODES).filter(|it| bits >> it & 1 == 1));
    let spare = (0..1 << NODES)
        .map(set)
        .filter(|it| it.len() <= 4 && bed.can_spare(it));
    let lost = spare
        .max_by_key(|it| (it.len(), bed.world().random()))
        .expect("the empty set can be spared");
    for number in &lost {
        let machine = &bed.machines()[*number];
        match bed.world().random() % 3 {
            0 => bed.power_off(*number),
            1 => machine.pause(),
            _ => bed.world().network().isolate(machine),
        }
    }
    lost
}

/// The situation of seed 733108 of the clusters. A new leader must first get the map, perhaps from a new master.
#[test]
fn renames_between_directories_go_on_without_four_of_nine_nodes() {
    support::sweep(0..40, 1).run(|seed| {
        World::run(seed, async move |world| {
            let plan = Plan {
                nodes: NODES,
                zones: 2,
                mounts_outside: 0,
                expects_all: true,
                ..Plan::of(Fault::LeaderCrash)
            };
            let bed = Testbed::form(world, plan, 2).await;
            let start = |guest: usize| bed.start_process(&bed.guests()[guest], Principal::Cluster);
            let (process, rival) = (start(0), start(1));
            let (client, dirs) = process.clone().run(|it| prepare(it, 'a')).await;
            // In every second seed another mount is renaming too, and is lost with the nodes.
            let has_rival = seed % 2 == 1;
            let rename_forever = move |access: Access<SimRuntime>| async move {
                let runtime = access.runtime().clone();
                let (client, dirs) = prepare(access, 'b').await;
                runtime.spawn(async move {
                    loop {
                        rename_all(client.clone(), dirs.clone()).await;
                    }
                });
            };
            bed.world().sleep(Duration::from_secs(2)).await;
            scatter_leaders(&bed).await;
            bed.world().sleep(Duration::from_secs(2)).await;
            if has_rival {
                rival.clone().run(rename_forever).await;
            }
            (bed.world()
                .sleep(Duration::from_millis(bed.world().random() % 500)))
            .await;
            bed.guests()[1].pause();
            let lost = lose_nodes(&bed);
            let began = true_time();
            let longest = process.run(move |_| rename_all(client, dirs)).await;
            println!("seed {seed}: without {lost:?} from {began:.2?}, a rename took {longest:.2?}");
            assert!(longest <= PAUSE_MAX, "a rename took {longest:?}");
        });
    });
}
