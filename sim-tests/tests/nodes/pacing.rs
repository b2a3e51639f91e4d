//! Counts the replicas that a death, a return and a start wake on nodes with hundreds of regions.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_access::Access;
use polyfs_access::status::{ClusterView, look};
use polyfs_master::controller::health::Verdict;
use polyfs_master::entry::Entry;
use polyfs_raft::replica::Replica;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::{GroupId, Renewal, SessionId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{once, set_poll_micros, time};

const FILES: usize = 200;
/// More than a region holds.
const CONTENT: &[u8] = &[7; 68 << 10];
/// Long enough for the mount to stop renewing its regions, and for the groups to hibernate.
const REST: Duration = Duration::from_secs(40);
/// The master group, and the regions that an idle mount keeps awake.
const AWAKE_MAX: usize = 9;
/// One turn of two nodes' pacers.
const BURST_MAX: usize = 2 * 16;

async fn set(cluster: &Cluster, name: &str, value: &str) {
    let (name, value) = (name.into(), value.into());
    cluster.propose(Entry::Set { name, value }).await;
}

async fn at_rest(files: usize) -> (Cluster, Mount) {
    let mut cluster = Cluster::bootstrap(71).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    let mount = cluster.mount(1).await;
    for number in 0..files {
        mount.write(mount.root, &number.to_string(), CONTENT).await;
    }
    set(&cluster, "moves_per_node", "256").await;
    set(&cluster, "region_size", "64KiB").await;
    cluster
        .until("the regions split", |it| it.regions.data >= files * 3 / 4)
        .await;
    set(&cluster, "region_size", "1GiB").await;
    time::sleep(REST).await;
    // Leader balancing wakes regions too.
    set(&cluster, "moves_per_node", "1").await;
    time::sleep(REST).await;
    assert_asleep(&cluster, AWAKE_MAX, "at first");
    (cluster, mount)
}

fn groups_on(
    cluster: &Cluster,
    node: u64,
    wanted: fn(&Replica<SimRuntime>) -> bool,
) -> BTreeSet<GroupId> {
    let groups = cluster.nodes[&node].groups();
    let replicas = groups.iter().map(|group| group.replica());
    replicas
        .filter(|it| wanted(it))
        .map(Replica::group)
        .collect()
}

fn assert_asleep(cluster: &Cluster, most: usize, when: &str) {
    for node in cluster.nodes.keys() {
        let resident = groups_on(cluster, *node, |it| !it.is_shelved());
        assert!(
            resident.len() <= most,
            "{when}, too many replicas are awake on n{node}: {resident:?}"
        );
    }
}

/// The most replicas that wake on node 1 within 40 ms, during the next three seconds.
async fn largest_burst(cluster: &Cluster) -> usize {
    let awake = || groups_on(cluster, 1, |it| !it.is_quiet());
    let mut largest = 0;
    for _ in 0..75 {
        let before = awake();
        time::sleep(Duration::from_millis(40)).await;
        largest = largest.max(awake().difference(&before).count());
    }
    largest
}

async fn assert_degraded_and_asleep(cluster: &Cluster, when: &str) {
    for _ in 0..REST.as_secs() {
        time::sleep(Duration::from_secs(1)).await;
        let status = cluster.status().await.expect("the master responds");
        assert_ne!(
            status.health,
            Verdict::Unavailable,
            "{when}: {:?}",
            status.why
        );
    }
    let status = cluster.status().await.expect("the master responds");
    assert_eq!(status.health, Verdict::Degraded, "{when}");
    assert_asleep(cluster, AWAKE_MAX, when);
}

#[test]
fn a_slow_master_is_asked_once_and_its_late_response_counts() {
    once(async || {
        let mut cluster = Cluster::bootstrap(71).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        time::sleep(Duration::from_secs(5)).await;
        let master = cluster.leader(GroupId::MASTER).expect("it is healthy");
        let entries = || {
            cluster.nodes[&master].status().replicas[0]
                .last
                .expect("it has a log")
        };
        let before = entries();
        (1..=3).for_each(|node| cluster.fabric.stall_disk(&name(node)));
        let access = Access::inside(cluster.nodes[&master].clone());
        let Some(MasterReply::Status(status)) = access.ask_master(MasterRequest::Status).await
        else {
            panic!("the late response was dropped");
        };
        assert_eq!(status.health, Verdict::Unavailable);
        assert_eq!(entries(), before + 1, "each request proposes an entry");
        (1..=3).for_each(|node| cluster.fabric.resume_disk(&name(node)));
    });
}

/// Writes and polls the status until the cluster is healthy, and most replicas are quiescent.
async fn assert_serves_until_settled(cluster: &Cluster, mount: &Mount, when: &str) {
    let access = Access::inside(cluster.nodes[&1].clone());
    for round in 0..120 {
        let ClusterView::Cluster(status) = look(&access).await else {
            panic!("{when}, overload has collapsed the master");
        };
        let awake = groups_on(cluster, 1, |it| !it.is_quiet()).len();
        println!("{when}, round {round}: {awake} awake, {:?}", status.why);
        assert_ne!(
            status.health,
            Verdict::Unavailable,
            "{when}, overload has collapsed regions"
        );
        mount
            .write(mount.root, &format!("{when} {round}"), CONTENT)
            .await;
        if status.health == Verdict::Ok && awake <= BURST_MAX {
            return;
        }
        time::sleep(Duration::from_secs(1)).await;
    }
    panic!("{when}, the overload sustains itself");
}

/// The processor can run the timers of only a fraction of the groups. Without load shedding, the cluster collapses.
#[test]
fn a_starved_cluster_serves_while_all_regions_wake_or_elect() {
    once(async || {
        let (mut cluster, mount) = at_rest(80).await;
        set_poll_micros(250);
        for group in cluster.nodes.values().flat_map(|it| it.groups()) {
            group.replica().wake(Duration::from_secs(1));
        }
        time::sleep(Duration::from_secs(1)).await;
        assert_serves_until_settled(&cluster, &mount, "after a wake-up").await;
        for node in 1..=3 {
            cluster.kill(node).await;
        }
        for node in 1..=3 {
            cluster.start(node).await;
        }
        let mount = cluster.mount(1).await;
        assert_serves_until_settled(&cluster, &mount, "after a restart").await;
        assert_eq!(mount.read(mount.root, "0").await, CONTENT);
    });
}

#[test]
fn a_death_and_a_start_leave_few_replicas_awake() {
    once(async || {
        let (mut cluster, _mount) = at_rest(80).await;
        let gone = 2 + u64::from(cluster.leader(GroupId::MASTER) == Some(2));
        cluster.kill(gone).await;
        assert_degraded_and_asleep(&cluster, "after a death").await;
        cluster.start(gone).await;
        assert_asleep(&cluster, AWAKE_MAX, "right after a start");
        cluster.until_ok(3).await;
    });
}

#[test]
#[ignore = "takes 40 s"]
fn regions_sleep_while_a_node_is_down_and_wake_in_turn() {
    once(async || {
        let (mut cluster, mount) = at_rest(FILES).await;
        let gone = 2 + u64::from(cluster.leader(GroupId::MASTER) == Some(2));
        let led = groups_on(&cluster, gone, Replica::is_leader).len();
        assert!(led > BURST_MAX + AWAKE_MAX, "it leads only {led}");
        cluster.kill(gone).await;
        let burst = largest_burst(&cluster).await;
        assert!(
            (1..=BURST_MAX).contains(&burst),
            "{burst} replicas woke at once"
        );
        assert!(
            cluster
                .groups()
                .iter()
                .all(|it| cluster.leader(*it).is_some())
        );
        mount.write(mount.root, "missed", CONTENT).await;
        assert_degraded_and_asleep(&cluster, "after a death").await;

        cluster.start(gone).await;
        assert_asleep(&cluster, AWAKE_MAX, "right after a start");
        let (_, took) = cluster.until_ok(3).await;
        assert!(took < Duration::from_secs(15), "it caught up in {took:?}");
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 3);
        }

        // Leaders whose heartbeats are never acknowledged cannot become quiescent.
        for group in cluster.nodes[&1].groups() {
            group.replica().rouse().await;
        }
        cluster.fabric.freeze(&name(1));
        time::sleep(Duration::from_secs(15)).await;
        let awake = groups_on(&cluster, 1, |it| !it.is_quiet()).len();
        assert!(awake <= 32 + AWAKE_MAX, "{awake} replicas shed no load");
        cluster.fabric.thaw(&name(1));
        cluster.until_ok(3).await;
    });
}

#[test]
#[ignore = "takes 40 s"]
fn regions_sleep_beside_a_frozen_node_and_without_a_quorum() {
    once(async || {
        let (mut cluster, _mount) = at_rest(FILES).await;
        let gone = 2 + u64::from(cluster.leader(GroupId::MASTER) == Some(2));
        cluster.fabric.freeze(&name(gone));
        time::sleep(REST).await;
        let resident = groups_on(&cluster, 1, |it| !it.is_shelved());
        assert!(
            resident.len() <= AWAKE_MAX,
            "beside a frozen node: {resident:?}"
        );
        cluster.fabric.thaw(&name(gone));
        let (_, took) = cluster.until_ok(3).await;
        assert!(took < Duration::from_secs(15), "it caught up in {took:?}");

        for node in 1..=3 {
            cluster.kill(node).await;
        }
        cluster.start(2).await;
        time::sleep(Duration::from_secs(10)).await;
        let resident = groups_on(&cluster, 2, |it| !it.is_shelved()).len();
        assert!(
            resident < FILES / 2,
            "{resident} are awake without a quorum"
        );

        // The pacer of a node that has just started is still waiting, and that of its peer begins with the first groups.
        cluster.start(3).await;
        let last = groups_on(&cluster, 3, Replica::is_parked)
            .pop_last()
            .expect("most are parked");
        let group = cluster.nodes[&3].group(last).expect("it runs");
        while !group.replica().reaches_quorum() {
            time::sleep(Duration::from_millis(5)).await;
        }
        assert!(group.replica().is_parked(), "nothing to show");
        group.renew(SessionId(1), Renewal(1), None, Box::new(|_, _| {}));
        time::sleep(Duration::from_millis(5)).await;
        assert!(!group.replica().is_parked(), "a request waits its turn");

        cluster.start(1).await;
        cluster.until_ok(3).await;
        let mount = cluster.mount(1).await;
        assert_eq!(mount.read(mount.root, "0").await, CONTENT);
    });
}
