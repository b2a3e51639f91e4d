//! Pools are created, split, shared with clones and dropped, while nodes fail (P19).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::channel::oneshot;
use polyfs_access::volume::{self, clones, policy};
use polyfs_access::{Access, fsck};
use polyfs_master::controller::Directive;
use polyfs_master::entry::Entry;
use polyfs_master::state::MasterState;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId, VolumeId};
use polyfs_schema::pool::{FirstRegion, Policy, PoolPhase, Replicas};
use polyfs_schema::volume::VolumeOptions;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{each, once, restarted, seeds, time};

pub(super) const CONTENT: &[u8] = &[7; 40_000];
const INITIAL_GROUPS: usize = 5;

pub(super) async fn pause(seconds: u64) {
    time::sleep(Duration::from_secs(seconds)).await;
}

async fn three_nodes(seed: u64) -> Cluster {
    let mut cluster = Cluster::bootstrap(seed).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    cluster
}

fn master(cluster: &Cluster) -> u64 {
    cluster.leader(GroupId::MASTER).expect("there is one")
}

fn state(cluster: &Cluster) -> MasterState {
    cluster.state(master(cluster))
}

pub(super) fn access(cluster: &Cluster) -> Access<SimRuntime> {
    Access::inside(cluster.nodes[&master(cluster)].clone())
}

pub(super) async fn create(
    access: &Access<SimRuntime>,
    name: &str,
    replicas: Replicas,
) -> VolumeId {
    let (options, policy) = (VolumeOptions::default(), Policy::new(replicas, None, true));
    let created = policy::create(access, name, &options, &[], Some(&policy)).await;
    created.expect("it is created").id
}

pub(super) async fn unmount(mount: Mount) {
    let (done, wait) = oneshot::channel::<()>();
    mount.client.unmount(Box::new(move || drop(done)));
    let _dropped = wait.await;
}

/// Creates a volume with a pool, and files that are named by their numbers.
pub(super) async fn filled(cluster: &Cluster, name: &str, files: usize) -> VolumeId {
    let id = create(&access(cluster), name, Replicas::Default).await;
    let mount = cluster.mount_volume(master(cluster), name).await;
    for file in 0..files {
        mount.write(mount.root, &file.to_string(), CONTENT).await;
    }
    unmount(mount).await;
    id
}

pub(super) async fn assert_intact(cluster: &Cluster, name: &str, files: usize) {
    let mount = cluster.mount_volume(master(cluster), name).await;
    for file in 0..files {
        assert!(mount.read(mount.root, &file.to_string()).await == CONTENT);
    }
    unmount(mount).await;
}

pub(super) async fn purge(cluster: &Cluster, name: &str) {
    volume::remove(&access(cluster), name, true)
        .await
        .expect("it is unmounted");
}

pub(super) fn regions(cluster: &Cluster, id: VolumeId) -> Vec<GroupId> {
    let mut groups = state(cluster).groups;
    groups.retain(|_, it| {
        it.region
            .is_some_and(|(_, places)| places.pool() == Some(id))
    });
    groups.into_keys().collect()
}

pub(super) async fn assert_no_pool_remains(cluster: &Cluster) {
    pause(15).await;
    assert_eq!(state(cluster).catalog.iter().count(), 1);
    assert!(state(cluster).catalog.pools().is_empty());
    assert_eq!(
        cluster.groups(),
        state(cluster).groups.into_keys().collect()
    );
    for node in cluster.nodes.values() {
        assert!(node.unused_lineages().expect("the disk works").is_empty());
    }
    cluster.until_ok(cluster.nodes.len()).await;
}

async fn churn(volumes: usize) {
    let cluster = three_nodes(1).await;
    for number in 0..volumes {
        let began = time::Instant::now();
        filled(&cluster, "db", 1).await;
        assert!(
            began.elapsed() < Duration::from_secs(1),
            "volume {number}: {:?}",
            began.elapsed()
        );
        purge(&cluster, "db").await;
        assert_eq!(state(&cluster).groups.len(), INITIAL_GROUPS);
    }
    assert_no_pool_remains(&cluster).await;
    // The peer maps are pruned at the next change.
    filled(&cluster, "db", 1).await;
    pause(2).await;
    for node in cluster.nodes.values() {
        assert_eq!(node.peers().replicas.len(), 3 * (INITIAL_GROUPS + 1));
        assert!(node.awake_groups().is_subset(&cluster.groups()));
        let groups = 0..state(&cluster).header.last_group.0;
        let tombstones = groups.filter(|id| {
            node.was_destroyed(GroupId(*id), ReplicaId(0))
                .expect("the disk works")
        });
        assert!(tombstones.count() <= 32);
    }
}

#[test]
fn purged_volumes_leave_nothing_on_the_nodes() {
    once(async || churn(36).await);
}

#[test]
#[ignore = "takes a minute"]
fn a_thousand_purged_volumes_leave_nothing_on_the_nodes() {
    once(async || churn(1000).await);
}

#[test]
fn a_node_that_was_away_follows_creations_splits_and_drops() {
    each(seeds(2..3), async |seed| {
        let mut cluster = three_nodes(seed).await;
        let away = master(&cluster) % 3 + 1;
        cluster.kill(away).await;
        let id = filled(&cluster, "db", 12).await;
        cluster.start(away).await;
        pause(10).await;
        assert_eq!(cluster.assert_same(regions(&cluster, id)[0]).await, 3);
        let (name, value) = ("region_size".into(), "256KiB".into());
        cluster.propose(Entry::Set { name, value }).await;
        pause(20).await;
        assert!(regions(&cluster, id).len() > 1);
        // This directive may have been sent before the master recorded the split.
        let (group, node) = (regions(&cluster, id)[1], &cluster.nodes[&away]);
        let replica = node.replica(group).unwrap().id();
        node.obey(vec![Directive::DestroyUnmapped { group, replica }]);
        pause(1).await;
        assert!(node.replica(group).is_some(), "a live region was destroyed");
        let away = master(&cluster) % 3 + 1;
        cluster.kill(away).await;
        assert_intact(&cluster, "db", 12).await;
        purge(&cluster, "db").await;
        pause(5).await;
        cluster.start(away).await;
        assert_no_pool_remains(&cluster).await;
    });
}

/// A purge closes a leader while its followers still respond.
#[test]
fn a_heartbeat_response_that_outlives_its_leader_is_no_error() {
    once(async || {
        let has_error = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_error);
        let errors = tracing_subscriber::fmt()
            .with_env_filter("openraft::core::heartbeat=error")
            .with_writer(move || {
                flag.store(true, Ordering::Relaxed);
                std::io::stderr()
            });
        let _guard = tracing::subscriber::set_default(errors.finish());
        let cluster = three_nodes(1).await;
        let group = regions(&cluster, filled(&cluster, "db", 1).await)[0];
        time::sleep(Duration::from_millis(500)).await;
        let leader = cluster.leader(group).unwrap();
        let replica = cluster.nodes[&leader].replica(group).unwrap();
        cluster.fabric.freeze(&name(leader));
        replica.raft().trigger().heartbeat().await.unwrap();
        time::sleep(Duration::from_millis(10)).await;
        replica.fall_silent();
        replica.close().await;
        cluster.fabric.thaw(&name(leader));
        time::sleep(Duration::from_millis(100)).await;
        assert!(
            !has_error.load(Ordering::Relaxed),
            "openraft logged an error"
        );
    });
}

#[test]
fn a_creation_outlasts_the_failure_of_its_only_node() {
    each(seeds(3..4), async |seed| {
        let cluster = three_nodes(seed).await;
        let outside = crate::nodes::support::handmade::outside(&cluster, "admin").await;
        let freeze = async {
            loop {
                let pool = state(&cluster).catalog.pools().values().next().cloned();
                if let Some(PoolPhase::Reserved(region)) = pool.map(|it| it.phase) {
                    let node = region.voters.values().next().unwrap().0;
                    cluster.fabric.freeze(&name(node));
                    return (node, region.group);
                }
                time::sleep(Duration::from_micros(100)).await;
            }
        };
        let created = create(&outside, "db", Replicas::Count(1));
        let (id, (node, abandoned)) = futures::future::join(created, freeze).await;
        assert!(regions(&cluster, id)[0] > abandoned);
        cluster.fabric.thaw(&name(node));
        pause(10).await;
        assert_eq!(cluster.groups().len(), INITIAL_GROUPS + 1);
        let mount = cluster.mount_volume(node, "db").await;
        mount.write(mount.root, "0", CONTENT).await;
        assert_intact(&cluster, "db", 1).await;
    });
}

#[test]
fn a_late_directive_never_initialises_a_voter_again() {
    once(async || {
        let mut cluster = three_nodes(4).await;
        let node = master(&cluster) % 3 + 1;
        cluster.kill(node).await;
        let [backup, disk] = [0, 0].map(|seed| restarted(&cluster.dirs[&node], seed));
        cluster.dirs.insert(node, disk);
        cluster.start(node).await;
        pause(5).await;
        let boot = cluster.nodes[&node].identity().boot;
        let id = filled(&cluster, "db", 1).await;
        let (group, places) = (regions(&cluster, id)[0], id.pool().unwrap());
        let placed = state(&cluster).groups.remove(&group).unwrap().replicas;
        let voters = placed.iter().map(|(id, it)| (*id, it.node)).collect();
        let region = FirstRegion { group, voters };
        let late = Directive::CreateRegion {
            region,
            places,
            boot,
        };
        let is_created = async |cluster: &Cluster| {
            cluster.nodes[&node].obey(vec![late.clone()]);
            time::sleep(Duration::from_millis(300)).await;
            // A running leader notices the missing entries, and the node then retires the replica.
            let is_retired = cluster.nodes[&node].lost().keys().any(|it| it.0 == group);
            is_retired || cluster.nodes[&node].replica(group).is_some()
        };
        let (own, _) = placed
            .iter()
            .find(|(_, it)| it.node == NodeId(node))
            .unwrap();
        cluster.nodes[&node]
            .destroy_replica(group, *own)
            .await
            .unwrap();
        assert!(!is_created(&cluster).await, "a destroyed voter is back");
        cluster.kill(node).await;
        cluster.dirs.insert(node, backup);
        // The master would refuse a second process with the same boot number.
        drop(cluster.open(node).await);
        cluster.start(node).await;
        assert!(!is_created(&cluster).await, "a rolled-back voter is back");
        assert_intact(&cluster, "db", 1).await;
    });
}

#[test]
fn a_clone_copies_on_write_from_the_pool_of_its_purged_origin() {
    once(async || {
        let cluster = three_nodes(5).await;
        let origin = filled(&cluster, "db", 2).await;
        let clone = clones::create(&access(&cluster), "db", None, "copy", &|_| ())
            .await
            .unwrap()
            .id;
        purge(&cluster, "db").await;
        pause(10).await;
        assert_eq!(state(&cluster).pool_list().active, [origin, clone].into());
        let mount = cluster.mount_volume(1, "copy").await;
        mount.overwrite("1", 0, b"new").await;
        unmount(mount).await;
        let mount = cluster.mount_volume(2, "copy").await;
        assert!(mount.read(mount.root, "1").await == [&b"new"[..], &CONTENT[3..]].concat());
        unmount(mount).await;
        assert_intact(&cluster, "copy", 1).await;
        assert_eq!(
            fsck::run(access(&cluster), &|_| {}).await.unwrap().findings,
            []
        );
        purge(&cluster, "copy").await;
        assert_no_pool_remains(&cluster).await;
    });
}
