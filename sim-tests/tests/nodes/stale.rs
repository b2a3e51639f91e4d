//! Stale mounts, which read the nodes that are left (P20).

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_access::Access;
use polyfs_access::erasure::health;
use polyfs_access::volume::{self, clones, erasure};
use polyfs_client::ClientConfig;
use polyfs_client::stale::Staleness;
use polyfs_driver::{StaleVolume, open_stale};
use polyfs_master::entry::Entry;
use polyfs_model::calls;
use polyfs_net::find::Finder;
use polyfs_net::runtime::Runtime as _;
use polyfs_net::wire;
use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::NodeId;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::request::Space;
use polyfs_schema::stale::{StaleReply, StaleRequest};
use polyfs_schema::vfs::{AllocateMode, Call, OpenFlags, Reply};
use polyfs_schema::volume::VolumeOptions;
use polyfs_server::group::Group;

use crate::nodes::hibernation::at_rest_with;
use crate::nodes::support::cluster::{Cluster, address};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{each, once, sample, time};

/// The content of the files in a root directory.
type Files = BTreeMap<String, Vec<u8>>;

/// The guide promises the content of a file that was unchanged for this long.
const AT_REST_SECONDS: u64 = 10;

async fn pause(seconds: u64) {
    time::sleep(Duration::from_secs(seconds)).await;
}

pub(super) async fn grown(seed: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::bootstrap(seed).await;
    for _ in 1..nodes {
        cluster.join().await;
    }
    pause(20).await;
    cluster
}

pub(super) async fn kill_all_but(cluster: &mut Cluster, survivors: &[u64]) {
    for node in Vec::from_iter(cluster.nodes.keys().copied()) {
        if !survivors.contains(&node) {
            cluster.kill(node).await;
        }
    }
}

pub(super) async fn mount_stale(cluster: &Cluster, volume: &str) -> (Mount, Staleness) {
    let host = cluster.fabric.host("reader");
    let finder = Finder::nodes(
        host.clone(),
        cluster.nodes.keys().copied().map(address).collect(),
    );
    let access = Access::outside(host, finder).await.expect("a node runs");
    let found = StaleVolume::find(access, volume.into())
        .await
        .expect("it has the volume");
    let config = ClientConfig {
        volume: volume.into(),
        read_only: true,
        write_back_bytes_max: 1 << 20,
    };
    let staleness = found.staleness();
    let (client, root) = open_stale(found, config).await.expect("it mounts");
    (Mount { client, root }, staleness)
}

pub(super) async fn look_up(mount: &Mount, name: &str) -> Result<Attr, FsError> {
    let (dir, name) = (mount.root, name.into());
    match mount.call(Call::Lookup { dir, name }).await? {
        Reply::Attr(attr) => Ok(attr),
        other => panic!("lookup: {other:?}"),
    }
}

/// Leaves the file open, so that the mount keeps its lease.
pub(super) async fn read(mount: &Mount, name: &str) -> Result<Vec<u8>, FsError> {
    let ino = look_up(mount, name).await?.ino;
    let flags = OpenFlags {
        read: true,
        ..OpenFlags::default()
    };
    let Reply::Opened(handle) = mount.call(Call::Open { ino, flags }).await? else {
        panic!("open returns a handle")
    };
    let (offset, size) = (0, 4 << 20);
    match mount.call(calls::read((ino, handle), offset, size)).await? {
        Reply::Data(bytes) => Ok(bytes.into()),
        other => panic!("read: {other:?}"),
    }
}

async fn truncate(mount: &Mount, name: &str, size: u64) {
    let call = calls::truncate(look_up(mount, name).await.expect("it exists").ino, size);
    mount.call(call).await.expect("it is truncated");
}

/// Writes files of each form. The zeros in the last three look like missed writes.
async fn fill(mount: &Mount) -> Files {
    let mut files = Files::new();
    for (name, written, size) in [
        ("empty", 0, 0),
        ("inline", 100, 100),
        ("large inline", 20_000, 20_000),
        ("chunks", 1_100_000, 1_100_000),
        ("truncated", 39_000, 5000),
        ("padded", 5000, 6000),
        ("sparse", 5000, 1_100_000),
        ("preallocated", 5000, 1_100_000),
    ] {
        let mut content: Vec<u8> = (1..=251).cycle().take(written).collect();
        mount.write(mount.root, name, &content).await;
        truncate(mount, name, size as u64).await;
        content.resize(size, 0);
        files.insert(name.into(), content);
    }
    let ino = look_up(mount, "preallocated").await.expect("it exists").ino;
    let flags = OpenFlags::READ_WRITE;
    let Ok(Reply::Opened(handle)) = mount.call(Call::Open { ino, flags }).await else {
        panic!("open returns a handle")
    };
    let allocate = calls::allocate((ino, handle), 0, 1_100_000, AllocateMode::Extend);
    mount.call(allocate).await.expect("there is space");
    files
}

async fn verify(mount: &Mount, files: &Files) {
    for (name, content) in files {
        let found = read(mount, name).await.map(|it| it == *content);
        assert_eq!(found, Ok(true), "a file at rest reads wrong: {name}");
    }
    assert_eq!(mount.names(mount.root).await, files.len());
    assert_eq!(read(mount, "absent").await, Err(FsError::NotFound));
}

#[test]
fn any_one_of_five_nodes_serves_a_volume_that_is_everywhere() {
    each(sample(0..5, 1), async |seed| {
        let mut cluster = grown(seed, 5).await;
        let access = Access::inside(cluster.nodes[&1].clone());
        let (options, policy) = (
            VolumeOptions::default(),
            Policy::new(Replicas::All, None, false),
        );
        volume::policy::create(&access, "shared", &options, &[], Some(&policy))
            .await
            .unwrap();
        pause(20).await;
        let files = fill(&cluster.mount_volume(1, "shared").await).await;
        let clock = cluster.fabric.host("reader");
        let written = clock.now().wall;
        pause(4).await;
        let first = 5 - seed % 5;
        kill_all_but(&mut cluster, &[first]).await;
        let cut = clock.now().wall + Duration::from_secs(2);
        pause(5).await;
        for node in [first, 1, 2, 3, 4, 5] {
            if cluster.nodes.is_empty() {
                cluster.start(node).await;
            }
            let applied = || {
                Vec::from_iter(
                    cluster.nodes[&node]
                        .status()
                        .replicas
                        .iter()
                        .map(|it| it.applied),
                )
            };
            pause(1).await;
            let before = applied();
            let (mount, staleness) = mount_stale(&cluster, "shared").await;
            verify(&mount, &files).await;
            let is_dated = staleness
                .horizon
                .is_some_and(|it| (written..cut).contains(&it));
            assert!(
                is_dated && staleness.is_complete,
                "n{node}: {staleness:?}, not in {written:?}..{cut:?}"
            );
            assert_eq!(
                mount.try_write(mount.root, "new", b"x").await,
                Err(FsError::ReadOnly)
            );
            assert_eq!(applied(), before);
            mount.client.unmount(Box::new(|| {}));
            cluster.kill(node).await;
        }
    });
}

#[test]
fn writes_that_a_data_replica_missed_fail_instead_of_reading_as_zeros() {
    each(0..3, async |seed| {
        // The second node has non-voting replicas.
        let mut cluster = grown(1, 2).await;
        // Its clock is right, ahead or behind, and later jumps the other way.
        let (machine, skew) = (
            cluster.fabric.machine("m2"),
            [0, 1, -1][(seed % 3) as usize] * 600_000_000_000_i64,
        );
        machine.clock().set_wall_skew(skew);
        let writer = cluster.mount(1).await;
        let files = fill(&writer).await;
        for name in ["in-page", "new-pages", "regrown", "gap"] {
            writer.write(writer.root, name, &vec![7; 39_000]).await;
        }
        writer.overwrite("gap", 100, &[0; 100]).await;
        writer.write(writer.root, "hole", &[7; 8192]).await;
        writer.overwrite("hole", 40_960, &[7; 4096]).await;
        pause(4).await;
        for group in cluster.nodes[&2].groups() {
            if group
                .replica()
                .state()
                .descriptor()
                .is_some_and(|it| it.space == Space::Data)
            {
                group.replica().fall_silent();
            }
        }
        machine.clock().set_wall_skew(-skew);
        writer.overwrite("hole", 20_000, &[8; 10]).await;
        writer.overwrite("gap", 100, &[8; 100]).await;
        writer.overwrite("in-page", 39_000, &[8; 10]).await;
        writer
            .overwrite("new-pages", 39_000, &vec![8; 39_000])
            .await;
        truncate(&writer, "regrown", 5000).await;
        truncate(&writer, "regrown", 8000).await;
        writer.write(writer.root, "new", &vec![8; 39_000]).await;
        pause(4).await;
        cluster.kill(1).await;
        for _ in 0..2 {
            let (mount, _) = mount_stale(&cluster, "default").await;
            for name in ["in-page", "new-pages", "regrown", "new", "hole", "gap"] {
                let found = read(&mount, name).await.map(|it| it.len());
                assert_eq!(found, Err(FsError::Io), "missed bytes were read: {name}");
            }
            for (name, content) in &files {
                assert_eq!(
                    read(&mount, name).await.map(|it| it == *content),
                    Ok(true),
                    "{name}"
                );
            }
            cluster.kill(2).await;
            cluster.start(2).await;
        }
    });
}

#[test]
fn a_running_quorum_proves_data_on_a_node_without_metadata() {
    once(async || {
        let cluster = grown(5, 5).await;
        let access = Access::inside(cluster.nodes[&1].clone());
        let policy = Policy::new(Replicas::Count(1), None, false);
        for name in ["a", "b", "c", "d", "e"] {
            volume::policy::create(&access, name, &VolumeOptions::default(), &[], Some(&policy))
                .await
                .unwrap();
            let files = fill(&cluster.mount_volume(1, name).await).await;
            pause(2).await;
            verify(&mount_stale(&cluster, name).await.0, &files).await;
        }
    });
}

#[test]
fn files_at_rest_read_right_although_others_changed_until_the_power_cut() {
    once(async || {
        let mut cluster = grown(4, 3).await;
        let writer = cluster.mount(1).await;
        let files = fill(&writer).await;
        for number in 0..AT_REST_SECONDS * 8 {
            writer
                .write(writer.root, &format!("f{number}"), &vec![9; 35_000])
                .await;
            time::sleep(Duration::from_millis(100)).await;
        }
        kill_all_but(&mut cluster, &[]).await;
        cluster.start(3).await;
        let (mount, _) = mount_stale(&cluster, "default").await;
        for (name, content) in &files {
            let found = read(&mount, name).await.map(|it| it == *content);
            assert_eq!(found, Ok(true), "{name}");
        }
    });
}

/// In the second case node 3 misses writes, which the earlier reports must not cover.
#[test]
fn hibernated_replicas_prove_what_they_have_and_no_more() {
    each(0..2, async |case| {
        let (mut cluster, writer, _) = at_rest_with(200).await;
        let mut files = fill(&writer).await;
        let gaps = Vec::from_iter((0..8).map(|number| format!("gap {number}")));
        for name in &gaps {
            writer.write(writer.root, name, &vec![7; 39_000]).await;
            writer.overwrite(name, 100, &[0; 100]).await;
        }
        pause(60).await;
        let is_asleep = |it: &&Group<_>| it.replica().is_asleep();
        assert!(cluster.nodes[&3].groups().iter().filter(is_asleep).count() > 8);
        // The first change gathers the reports, and the others rely on them.
        for _ in 0..3 {
            truncate(&writer, "padded", files["padded"].len() as u64 + 1).await;
            files.get_mut("padded").unwrap().push(0);
            pause(AT_REST_SECONDS).await;
        }
        if case == 1 {
            for group in cluster.nodes[&3].groups() {
                let region = group.replica().state().descriptor();
                if region.is_some_and(|it| it.space == Space::Data) {
                    group.replica().fall_silent();
                }
            }
            for name in &gaps {
                writer.overwrite(name, 100, &[8; 100]).await;
            }
            pause(AT_REST_SECONDS).await;
        }
        kill_all_but(&mut cluster, &[3]).await;
        let (mount, _) = mount_stale(&cluster, "default").await;
        for (name, content) in &files {
            let found = read(&mount, name).await.map(|it| it == *content);
            assert_eq!(found, Ok(true), "{name}");
        }
        // It has the writes to the regions that it leads.
        let mut missed = 0;
        for name in &gaps {
            match read(&mount, name).await {
                Ok(found) => assert_eq!(found[100], if case == 1 { 8 } else { 0 }, "{name}"),
                Err(_) => missed += 1,
            }
        }
        assert_eq!(missed > 0, case == 1);
    });
}

#[test]
fn a_node_lists_every_hibernated_replica_whose_log_has_grown() {
    once(async || {
        let (cluster, writer, dir) = at_rest_with(200).await;
        let access = Access::inside(cluster.nodes[&1].clone());
        let ask = async |position| {
            let groups = Vec::from_iter(cluster.groups());
            let request = Box::new(StaleRequest::LogEndsAndWakeups(groups, position));
            let limit = Duration::from_secs(5);
            let call = access.call(NodeId(2), wire::Call::Stale(request), vec![], limit);
            match call.await {
                Some((wire::Reply::Stale(reply), _)) => match *reply {
                    StaleReply::LogEndsAndWakeups(reply) => reply,
                    other => panic!("{other:?}"),
                },
                _ => panic!("the node responds"),
            }
        };
        let before = ask(None).await;
        assert!(before.woken.is_none() && before.hibernated.len() > 8);
        assert_eq!(ask(Some(before.position)).await.woken, Some(vec![]));
        for number in 0..20 {
            writer
                .write(dir, &format!("{number}"), &vec![1; 39_000])
                .await;
        }
        pause(60).await;
        let after = ask(Some(before.position)).await;
        let mut grown = before.hibernated;
        grown.retain(|it| !after.hibernated.contains(it));
        let woken = after.woken.expect("few have woken");
        assert!(!grown.is_empty() && grown.iter().all(|it| woken.contains(&it.0)));
    });
}

#[test]
fn a_mount_follows_the_freshest_replicas_across_splits() {
    once(async || {
        let mut cluster = grown(2, 3).await;
        let writer = cluster.mount(1).await;
        let old = fill(&writer).await;
        pause(AT_REST_SECONDS).await;
        cluster.kill(3).await;
        let mut files = old.clone();
        for name in (0..100).map(|it| format!("f{it}")).chain(["inline".into()]) {
            writer.write(writer.root, &name, &[9; 4000]).await;
            files.insert(name, vec![9; 4000]);
        }
        let (name, value) = ("region_size".into(), "256KiB".into());
        cluster.propose(Entry::Set { name, value }).await;
        cluster
            .until("the root is split", |_| {
                writer.client.spans_regions(writer.root)
            })
            .await;
        pause(AT_REST_SECONDS).await;
        kill_all_but(&mut cluster, &[]).await;
        cluster.start(3).await;
        let (mount, _) = mount_stale(&cluster, "default").await;
        verify(&mount, &old).await;
        cluster.fabric.cut("m2", "m3", true);
        cluster.start(2).await;
        pause(15).await;
        verify(&mount, &files).await;
        let root = mount.call(Call::GetAttr { ino: mount.root }).await;
        assert!(matches!(root, Ok(Reply::Attr(attr)) if attr.size == files.len() as u64));
        cluster.kill(2).await;
        pause(15).await;
        verify(&mount, &old).await;
    });
}

#[test]
fn borrowed_and_sealed_chunks_need_enough_shards() {
    once(async || {
        let mut cluster = grown(3, 4).await;
        let access = Access::inside(cluster.nodes[&1].clone());
        let writer = cluster.mount(1).await;
        let files = fill(&writer).await;
        erasure::set(&access, "default", Some(Duration::from_secs(1)))
            .await
            .unwrap();
        let sealed = async {
            while health::status(&access)
                .await
                .is_none_or(|it| it.blocks == 0)
            {
                pause(1).await;
            }
        };
        assert!(
            time::timeout(Duration::from_secs(180), sealed)
                .await
                .is_ok()
        );
        clones::create(&access, "default", None, "clone", &|_| {})
            .await
            .unwrap();
        writer.overwrite("padded", 0, b"later").await;
        pause(4).await;
        let fullest = (1..=4)
            .max_by_key(|node| cluster.nodes[node].groups().len())
            .unwrap();
        kill_all_but(&mut cluster, &[fullest, fullest % 4 + 1]).await;
        let (mount, _) = mount_stale(&cluster, "clone").await;
        verify(&mount, &files).await;
        kill_all_but(&mut cluster, &[fullest]).await;
        let started = time::Instant::now();
        assert_eq!(
            read(&mount, "chunks").await.map(|it| it.len()),
            Err(FsError::Io)
        );
        assert!(
            started.elapsed() < Duration::from_secs(15),
            "it waited for the timeout"
        );
    });
}
