//! Clusters that grow automatically, and keep serving when a node is killed.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_master::controller::Directive;
use polyfs_master::controller::health::Verdict;
use polyfs_master::entry::Entry;
use polyfs_master::status::ClusterStatus;
use polyfs_master::status::NodeState;
use polyfs_memory_disk::MemoryDir;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_store::disk::Dir;

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::{disk, each, once, time};

/// The content of a numbered file: inline for some numbers, in chunks for others.
fn content(number: usize) -> Vec<u8> {
    let bytes = [10, 15_000, 70_000, 1_300_000][number % 4];
    let fill = u8::try_from(number % 250 + 1).expect("small");
    vec![fill; bytes]
}

#[test]
fn two_joins_give_three_replicas_and_the_first_node_may_fail() {
    once(async || {
        let mut cluster = Cluster::bootstrap(1).await;
        let mount = cluster.mount(1).await;
        let dir = mount.make_dir("dir").await;
        for number in 0..24 {
            let name = format!("file {number}");
            mount.write(dir, &name, &content(number)).await;
        }
        cluster
            .until("one copy", |status| status.health == Verdict::Degraded)
            .await;
        cluster.join().await;
        cluster.join().await;
        let (status, took) = cluster.until_ok(3).await;
        println!("threefold after {took:?}");
        assert_eq!(status.mrg.members.len(), 3, "{status:#?}");
        assert_eq!(status.why, Vec::<String>::new());
        assert!(
            status
                .nodes
                .iter()
                .all(|node| node.state == NodeState::Alive)
        );
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 3, "{group}");
        }
        let other = cluster.mount(2).await;
        drop(mount);
        cluster.kill(1).await;
        for number in 0..24 {
            let name = format!("file {number}");
            assert!(other.read(dir, &name).await == content(number), "{name}");
            other
                .write(dir, &format!("more {number}"), &content(number))
                .await;
        }
        cluster.start(1).await;
        cluster.until_ok(3).await;
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 3, "{group}");
        }
    });
}

#[test]
fn a_new_cluster_is_replicated_within_two_seconds_and_places_each_replica_once() {
    each(0..6, async |seed| {
        let (nodes, master_replicas) = if seed < 4 { (3, 3) } else { (5, 5) };
        let mut cluster = Cluster::bootstrap(seed).await;
        for _ in 1..nodes {
            time::sleep(Duration::from_millis(seed * 40)).await;
            cluster.join().await;
        }
        let (_, took) = cluster.until_ok(nodes).await;
        println!("{nodes} nodes are replicated after {took:?}");
        assert!(nodes > 3 || took <= Duration::from_secs(2), "{took:?}");
        time::sleep(Duration::from_secs(30)).await;
        let state = cluster.state(1);
        assert_eq!(
            state.header.last_replica,
            ReplicaId(master_replicas + 4 * 3)
        );
        let has_region = |node: &polyfs_server::node::Node<_>| node.groups().len() > 1;
        assert!(cluster.nodes.values().all(has_region));
    });
}

#[test]
fn two_nodes_report_that_one_disk_holds_the_only_vote() {
    once(async || {
        let mut cluster = Cluster::bootstrap(2).await;
        cluster.join().await;
        let says = "one disk holds the only vote of 5 groups";
        let (status, _) = cluster
            .until("a learner for each", |status| {
                status.why.iter().any(|why| why == says)
            })
            .await;
        assert_eq!(status.health, Verdict::Degraded);
        let names = |why: &String| why.contains("depend on the disk of node n1 at m1:7000");
        assert!(status.why.iter().any(names), "{:?}", status.why);
        let mut copies = 0;
        for _ in 0..600 {
            copies = cluster.nodes[&2].groups().len();
            if copies == 5 {
                break;
            }
            time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(copies, 5, "the second node has a copy of everything");
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 2, "{group}");
        }
    });
}

#[test]
fn any_two_of_three_nodes_serve_after_one_was_dead() {
    once(async || {
        let mut cluster = Cluster::bootstrap(9).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let (name, value) = ("dead_after".into(), "5s".into());
        cluster.propose(Entry::Set { name, value }).await;
        cluster.kill(3).await;
        time::sleep(Duration::from_secs(20)).await;
        assert!(cluster.state(1).dead.contains(&NodeId(3)));
        let master = cluster.leader(GroupId::MASTER).expect("there is one");
        let mount = cluster.mount(master).await;
        mount.write(mount.root, "file", &content(3)).await;
        cluster.kill(master).await;
        cluster.start(3).await;
        let is_served = |status: &ClusterStatus| status.health == Verdict::Degraded;
        cluster.until("two of three serve", is_served).await;
        let mount = cluster.mount(3).await;
        assert!(mount.read(mount.root, "file").await == content(3));
    });
}

#[test]
fn group_zero_has_five_members_at_most() {
    once(async || {
        let mut cluster = Cluster::bootstrap(3).await;
        for _ in 0..4 {
            cluster.join().await;
        }
        let (status, took) = cluster.until_ok(5).await;
        println!("five nodes after {took:?}");
        assert_eq!(status.mrg.members.len(), 5);
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(7).await;
        time::sleep(Duration::from_secs(20)).await;
        let (status, _) = cluster.until_ok(7).await;
        assert_eq!(status.mrg.members.len(), 5);
        let members: BTreeSet<NodeId> = status.mrg.members.iter().copied().collect();
        assert_eq!(members.len(), 5, "on five nodes");
        assert_eq!(status.regions.meta + status.regions.data, 4);
        let leader = cluster.leader(GroupId::MASTER).expect("there is one");
        assert_eq!(status.master, NodeId(leader));
    });
}

/// Waits until a node has this many replicas, and returns them.
async fn replicas(cluster: &Cluster, node: u64, count: usize) -> Vec<(GroupId, ReplicaId)> {
    for _ in 0..600 {
        let groups = cluster.nodes[&node].groups();
        let held = groups.iter().map(|group| group.replica());
        let held: Vec<_> = held.map(|held| (held.group(), held.id())).collect();
        if held.len() == count {
            return held;
        }
        time::sleep(Duration::from_millis(100)).await;
    }
    panic!("node {node} never has {count} replicas");
}

#[test]
fn a_destroyed_replica_never_comes_back() {
    once(async || {
        let mut cluster = Cluster::bootstrap(4).await;
        let mount = cluster.mount(1).await;
        mount.write(mount.root, "file", &content(3)).await;
        let node = NodeId(cluster.join().await);
        let old = replicas(&cluster, 2, 5).await;
        let drain = |draining| Entry::SetDraining { node, draining };
        cluster.propose(drain(true)).await;
        replicas(&cluster, 2, 0).await;
        for restarted in [false, true] {
            if restarted {
                cluster.kill(2).await;
                cluster.start(2).await;
            }
            // Delayed directives.
            let late = old.iter().map(|(group, replica)| Directive::CreateReplica {
                group: *group,
                replica: *replica,
            });
            cluster.nodes[&2].obey(late.collect());
            time::sleep(Duration::from_millis(300)).await;
            assert_eq!(
                cluster.nodes[&2].groups().len(),
                0,
                "restarted: {restarted}"
            );
        }
        cluster.propose(drain(false)).await;
        let new = replicas(&cluster, 2, 5).await;
        for (group, replica) in &new {
            assert!(!old.contains(&(*group, *replica)), "a new id");
            assert_eq!(cluster.assert_same(*group).await, 2, "{group}");
        }
    });
}

/// A written chunk that was punched out entirely still exists. Otherwise its zeros could not be told from lost data.
#[test]
fn a_snapshot_includes_a_chunk_that_is_all_hole() {
    once(async || {
        let mut cluster = Cluster::bootstrap(8).await;
        let mount = cluster.mount(1).await;
        let dir = mount.make_dir("dir").await;
        mount.write(dir, "hole", &[7; 102_400]).await;
        mount.punch(dir, "hole", 102_400).await;
        assert!(mount.read(dir, "hole").await[..] == [0; 102_400]);
        drop(mount);
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let mount = cluster.mount(2).await;
        cluster.kill(1).await;
        assert!(mount.read(dir, "hole").await[..] == [0; 102_400]);
    });
}

/// A copy of a data directory, as if made while its node was down.
fn copied(dir: &MemoryDir) -> MemoryDir {
    let copy = disk(1);
    for name in dir.list().expect("it can be listed") {
        copy.put_image(&name, dir.image(&name));
    }
    copy
}

/// P1: a data directory from when the cluster had one node elects itself without contacting any peer.
#[test]
fn a_restored_first_node_detects_that_it_is_stale() {
    once(async || {
        let mut cluster = Cluster::bootstrap(7).await;
        cluster.kill(1).await;
        let old = copied(&cluster.dirs[&1]);
        cluster.start(1).await;
        cluster.kill(1).await;
        cluster.start(1).await;
        cluster.join().await;
        assert!(!cluster.nodes[&1].is_of_before());
        cluster.join().await;
        cluster.until_ok(3).await;
        assert!(cluster.nodes.values().all(|node| !node.is_of_before()));
        cluster.kill(1).await;
        for known in [true, false] {
            cluster.dirs.insert(1, copied(&old));
            if !known {
                // The peers have forgotten its later starts.
                cluster.kill(2).await;
                cluster.start(2).await;
            }
            cluster.start(1).await;
            let founder = cluster.nodes[&1].clone();
            let met = founder.links().introduce("m2:7000").await;
            assert_eq!(met.is_err(), known);
            let mut waited = 0;
            while !founder.is_of_before() && waited < 100 {
                time::sleep(Duration::from_millis(100)).await;
                waited += 1;
            }
            assert!(
                known || waited < 100,
                "it leads, and meets what it never let in"
            );
            cluster.kill(1).await;
        }
    });
}

/// Above twelve nodes, each gets only its part of the peer map.
#[test]
fn late_nodes_take_over_with_partial_peer_maps() {
    once(async || {
        let mut cluster = Cluster::bootstrap(48).await;
        let mount = cluster.mount(1).await;
        let dir = mount.make_dir("dir").await;
        mount.write(dir, "file", &content(2)).await;
        drop(mount);
        for _ in 2..=18 {
            cluster.join().await;
        }
        cluster.until_ok(18).await;
        let known = cluster.nodes[&18].peers().replicas;
        assert!(
            known
                .keys()
                .map(|(group, _)| *group)
                .collect::<BTreeSet<_>>()
                .len()
                < 5,
            "{known:?}"
        );
        for node in (1..=13).map(NodeId) {
            cluster
                .propose(Entry::SetDraining {
                    node,
                    draining: true,
                })
                .await;
        }
        let is_drained =
            |status: &ClusterStatus| status.nodes[..13].iter().all(|it| it.replicas == 0);
        let (status, _) = cluster.until("the early nodes are empty", is_drained).await;
        assert!(
            cluster
                .nodes
                .values()
                .all(|node| node.peers().addresses.len() == 18)
        );
        cluster.kill(status.master.0).await;
        cluster
            .until("another master", |it| it.master != status.master)
            .await;
        assert!(cluster.mount(13).await.read(dir, "file").await == content(2));
    });
}
