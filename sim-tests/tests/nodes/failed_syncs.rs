//! Nodes on which a sync failed: their replicas are verified, keep serving, and are replaced under new IDs (P1, P10).

use std::time::Duration;

use bytes::Bytes;
use polyfs_master::controller::Directive;
use polyfs_master::controller::health::Verdict;
use polyfs_raft::health::NodeFailure;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_store::disk::Dir;

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::cluster::name;
use crate::nodes::support::masterless::*;
use crate::nodes::support::{each, once, sample, seeds, time};
use crate::nodes::torn::forget;

/// Fails a node's next sync during writes, which stops the node.
async fn poison(cluster: &mut Cluster, victim: u64) {
    cluster.dirs[&victim].fail_sync_after(1);
    for key in 0..20 {
        cluster.put(key, key + 1, Bytes::new()).await;
    }
    let over = cluster.nodes[&victim].health().over();
    let end = time::timeout(Duration::from_secs(5), over).await;
    assert!(matches!(end, Ok(NodeFailure::Poisoned(_))), "{end:?}");
    cluster.kill(victim).await;
    assert!(has(cluster, victim, "POISON"));
}

fn has(cluster: &Cluster, node: u64, file: &str) -> bool {
    let names = cluster.dirs[&node].list().expect("it can be listed");
    names.iter().any(|name| name == file)
}

fn is_suspect(cluster: &Cluster, node: u64) -> bool {
    let node = &cluster.nodes[&node];
    let replica = node.replica(GROUP).expect("it runs");
    node.is_suspect(GROUP, replica.id())
}

#[test]
fn a_suspect_replica_serves_and_stays_suspect_until_it_is_replaced() {
    once(async || {
        let mut cluster = Cluster::masterless(6).await;
        for key in 0..20 {
            cluster.put(key, key, Bytes::new()).await;
        }
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        poison(&mut cluster, victim).await;
        cluster.start(victim).await;
        assert!(is_suspect(&cluster, victim));
        assert!(!has(&cluster, victim, "POISON"), "it was verified");
        cluster.put(1, 3, Bytes::new()).await;
        cluster.converge().await;
        // It is still suspect after another restart.
        cluster.kill(victim).await;
        cluster.start(victim).await;
        assert!(is_suspect(&cluster, victim));
        let node = cluster.nodes[&victim].clone();
        let old = node.replica(GROUP).expect("it runs").id();
        let create = |replica| Directive::CreateReplica {
            group: GROUP,
            replica,
        };
        for late in [old, ReplicaId(old.0 - 1)] {
            node.obey(vec![create(late)]);
            time::sleep(Duration::from_secs(1)).await;
            let held = node.replica(GROUP).expect("it still runs");
            assert_eq!(held.id(), old, "a late word replaces nothing");
        }
        let next = ReplicaId(old.0 + 100);
        node.obey(vec![create(next)]);
        time::sleep(Duration::from_secs(1)).await;
        let held = node.replica(GROUP).expect("the new one runs");
        assert_eq!(held.id(), next);
        for _ in 0..2 {
            assert!(!is_suspect(&cluster, victim), "the new one is sound");
            cluster.kill(victim).await;
            cluster.start(victim).await;
        }
        cluster.put(2, 4, Bytes::new()).await;
        assert_eq!(cluster.get(2).await, Some(4));
    });
}

/// It abstains for a minute, and no longer.
#[test]
fn an_isolated_suspect_replica_neither_votes_nor_campaigns_for_a_minute() {
    once(async || {
        let mut cluster = Cluster::masterless(7).await;
        cluster.put(1, 1, Bytes::new()).await;
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        poison(&mut cluster, victim).await;
        for other in (1..=NODES).filter(|other| *other != victim) {
            cluster.fabric.cut(&name(victim), &name(other), true);
        }
        cluster.start(victim).await;
        for _ in 0..59 {
            assert!(cluster.refuses_votes(victim).await);
            assert!(
                cluster.nodes[&victim]
                    .replica(GROUP)
                    .unwrap()
                    .is_held_back()
            );
            time::sleep(Duration::from_secs(1)).await;
        }
        time::sleep(Duration::from_secs(2)).await;
        assert!(!cluster.refuses_votes(victim).await);
    });
}

/// Both may have lost the same entries, so they need the third vote. They get it, so the election does not wait for a
/// minute.
#[test]
fn a_suspect_quorum_elects_at_once_with_all_votes() {
    each(sample(11..17, 3), async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        cluster.put(0, 1, Bytes::new()).await;
        let sound = 1 + seed % NODES;
        let victims: Vec<_> = (1..=NODES).filter(|node| *node != sound).collect();
        for victim in &victims {
            cluster.dirs[victim].fail_sync_after(1 + seed);
        }
        let mut acknowledged = 0;
        loop {
            let put = cluster.put(acknowledged + 1, 7, Bytes::new());
            if time::timeout(Duration::from_secs(5), put).await.is_err() {
                break;
            }
            acknowledged += 1;
        }
        for node in 1..=NODES {
            cluster.kill(node).await;
        }
        for node in 1..=NODES {
            cluster.start(node).await;
        }
        assert!(victims.iter().all(|victim| is_suspect(&cluster, *victim)));
        let started = time::Instant::now();
        while cluster.leader(GROUP).is_none() {
            time::sleep(Duration::from_millis(100)).await;
            let waited = started.elapsed();
            assert!(waited < Duration::from_secs(15), "seed {seed}: no leader");
        }
        println!("seed {seed}: a leader after {:?}", started.elapsed());
        for key in 1..=acknowledged {
            assert_eq!(cluster.get(key).await, Some(7), "seed {seed}: key {key}");
        }
        cluster.put(0, 2, Bytes::new()).await;
        cluster.converge().await;
        let held_back = |node: &u64| cluster.nodes[node].replica(GROUP).unwrap().is_held_back();
        assert!(!victims.iter().any(held_back), "seed {seed}");
    });
}

/// One has lost an acknowledged entry and another never had it. They are a quorum, but wait for the third.
#[test]
fn a_quorum_with_a_suspect_replica_does_not_elect_without_the_third() {
    each(sample(21..25, 1), async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        cluster.put(0, 1, Bytes::new()).await;
        cluster.converge().await;
        let leader = cluster.leader(GROUP).expect("somebody leads");
        let (behind, victim) = (1 + leader % NODES, 1 + (leader + 1) % NODES);
        cluster.kill(behind).await;
        for key in 1..10 {
            cluster.put(key, 7, Bytes::new()).await;
        }
        cluster.dirs[&victim].fail_sync_after(1);
        let put = cluster.put(0, 2, Bytes::new());
        let alone = time::timeout(Duration::from_secs(5), put).await;
        assert!(alone.is_err(), "a third is no majority");
        for node in [leader, victim] {
            cluster.kill(node).await;
        }
        for _ in 0..3 {
            forget(&cluster.dirs[&victim]);
        }
        for node in [behind, victim] {
            cluster.start(node).await;
        }
        assert!(is_suspect(&cluster, victim));
        for _ in 0..50 {
            assert_eq!(
                cluster.leader(GROUP),
                None,
                "seed {seed}: it lacks something"
            );
            time::sleep(Duration::from_secs(1)).await;
        }
        cluster.start(leader).await;
        for key in 1..10 {
            assert_eq!(cluster.get(key).await, Some(7), "seed {seed}: key {key}");
        }
        cluster.converge().await;
    });
}

/// An unreadable list may have named any replica, so all are verified again and marked suspect.
#[test]
fn a_damaged_list_of_suspects_makes_everything_suspect() {
    once(async || {
        let mut cluster = Cluster::masterless(8).await;
        cluster.put(1, 1, Bytes::new()).await;
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        cluster.kill(victim).await;
        cluster.dirs[&victim].put_image("suspect", vec![7; 40]);
        for _ in 0..2 {
            cluster.start(victim).await;
            assert!(is_suspect(&cluster, victim));
            cluster.kill(victim).await;
        }
        assert_ne!(cluster.dirs[&victim].image("suspect"), vec![7; 40]);
    });
}

fn replicas(cluster: &Cluster, node: u64) -> Vec<(GroupId, ReplicaId)> {
    let status = cluster.nodes[&node].status();
    let replicas = status.replicas.iter();
    replicas.map(|held| (held.group, held.replica)).collect()
}

/// A fault common to all disks (a shared array, a thin pool): nothing is lost, service resumes automatically, and every
/// replica is replaced.
#[test]
fn service_resumes_and_replicas_are_replaced_after_any_number_of_failed_syncs() {
    each(seeds(1..4), async |seed| {
        let mut cluster = Cluster::bootstrap(seed).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let mount = cluster.mount(1).await;
        let dir = mount.make_dir("dir").await;
        for number in 0..12 {
            mount
                .write(dir, &format!("file {number}"), &vec![7; 40_000])
                .await;
        }
        drop(mount);
        let victims: Vec<u64> = (1..=3)
            .take(usize::try_from(seed).expect("small"))
            .collect();
        let before: Vec<_> = victims.iter().map(|v| replicas(&cluster, *v)).collect();
        for victim in &victims {
            cluster.dirs[victim].fail_sync_after(1);
        }
        for victim in &victims {
            cluster.nodes[victim].health().over().await;
        }
        for victim in &victims {
            cluster.kill(*victim).await;
        }
        for victim in &victims {
            cluster.start(*victim).await;
        }
        let served = |health| health != Verdict::Unavailable;
        let (_, took) = cluster
            .until("served", |status| served(status.health))
            .await;
        println!("seed {seed}: served after {took:?}");
        let mount = cluster.mount(2).await;
        for number in 0..12 {
            let name = format!("file {number}");
            assert!(
                mount.read(dir, &name).await[..] == vec![7; 40_000],
                "{name}"
            );
            mount.write(dir, &format!("more {number}"), b"x").await;
        }
        let suspects = |node: u64, held: &[(GroupId, ReplicaId)]| {
            held.iter()
                .any(|(group, id)| cluster.nodes[&node].is_suspect(*group, *id))
        };
        assert!(
            victims
                .iter()
                .all(|v| suspects(*v, &replicas(&cluster, *v)))
        );
        let (_, took) = cluster.until_ok(3).await;
        println!("seed {seed}: replaced after {took:?}");
        for (victim, before) in victims.iter().zip(before) {
            let now = replicas(&cluster, *victim);
            assert!(!suspects(*victim, &now));
            assert!(before.iter().all(|old| !now.contains(old)), "{now:?}");
        }
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 3, "{group}");
        }
    });
}
