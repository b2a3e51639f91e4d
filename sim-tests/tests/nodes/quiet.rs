//! Groups that go on after they were shelved.

use std::time::Duration;

use openraft::ReadPolicy;
use openraft_rt::watch::WatchReceiver;
use polyfs_master::controller::Directive;
use polyfs_master::entry::Entry;
use polyfs_master::settings;
use polyfs_node::group::Group;
use polyfs_node::runtime::Lane;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;

use crate::support::cluster::{Cluster, Mount};
use crate::support::once;
use crate::support::world::name;

const FILES: usize = 100;
/// For splits to end, the mount to name no region any more, and groups to go quiet and be shelved.
const REST: Duration = Duration::from_secs(60);

async fn empty_all_logs(cluster: &Cluster) {
    for node in cluster.nodes.values() {
        node.checkpoint().await.expect("the disk works");
        for group in cluster.groups() {
            let replica = node.replica(group).expect("each node has all");
            replica.rouse().await;
            let applied = replica.metrics().borrow_watched().last_applied;
            let applied = applied.expect("something was written").index();
            let raft = replica.raft();
            raft.trigger().snapshot().await.expect("it runs");
            tokio::time::sleep(Duration::from_millis(50)).await;
            raft.trigger().purge_log(applied).await.expect("it runs");
        }
    }
}

/// Three nodes whose many regions have gone quiet, and a directory that lies in them.
async fn many_at_rest() -> (Cluster, Mount, Ino) {
    at_rest_with(FILES).await
}

async fn at_rest_with(files: usize) -> (Cluster, Mount, Ino) {
    let mut cluster = Cluster::found(70).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    let value = settings::check("region_size", "64KiB").expect("it is allowed");
    let setting = "region_size".into();
    cluster
        .propose(Entry::Set {
            name: setting,
            value,
        })
        .await;
    let mount = cluster.mount(1).await;
    let dir = mount.make_dir("dir").await;
    for number in 0..files {
        mount
            .write(dir, &format!("before {number}"), b"small")
            .await;
    }
    tokio::time::sleep(REST).await;
    (cluster, mount, dir)
}

/// A million files: whole regions were sent to followers that lacked nothing, and each time their writers waited for seconds.
#[test]
fn a_shelved_leader_with_an_empty_log_copies_nothing() {
    once(async {
        // A mount keeps its regions awake unless it uses more than eight.
        let (cluster, mount, dir) = at_rest_with(2 * FILES).await;
        empty_all_logs(&cluster).await;
        tokio::time::sleep(REST).await;
        let is_bare = |group: &_| {
            let leader = cluster.leader(*group).expect("it is led");
            let replica = cluster.nodes[&leader].replica(*group).expect("it runs");
            let metrics = replica.metrics().borrow_watched().clone();
            replica.is_shelved() && metrics.purged == metrics.last_applied
        };
        let bare = cluster.groups().into_iter().filter(is_bare).count();
        assert!(bare > 8, "only {bare} are shelved with an empty log");
        // Snapshots are read there.
        for node in cluster.nodes.keys() {
            cluster.fabric.stop_lane(&name(*node), Lane::Read);
        }
        for number in 0..FILES {
            mount.write(dir, &format!("after {number}"), b"small").await;
        }
        assert_eq!(mount.names(dir).await, 3 * FILES);
    });
}

/// Its followers stand by it no more, and shelved it would forget that: it would answer queries beside a successor.
#[test]
fn a_leader_whose_handover_fails_does_not_go_quiet() {
    const NOBODY: u64 = 1 << 40;
    once(async {
        let (cluster, _mount, _) = many_at_rest().await;
        let mut leaders = Vec::new();
        for group in cluster
            .groups()
            .into_iter()
            .filter(|group| *group != GroupId::MASTER)
        {
            let leader = cluster.leader(group).expect("it is led");
            let replica = cluster.nodes[&leader].replica(group).expect("it runs");
            replica.rouse().await;
            let term = replica.metrics().borrow_watched().current_term;
            leaders.push((replica, term));
        }
        // One after the other, around the time at which they would go quiet again.
        tokio::time::sleep(Duration::from_millis(4500)).await;
        for (replica, _) in &leaders {
            replica.rouse().await;
            let handed = replica.raft().trigger().transfer_leader(NOBODY).await;
            handed.expect("it runs");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        tokio::time::sleep(REST).await;
        for (replica, term) in leaders {
            let now = replica.metrics().borrow_watched().current_term;
            assert!(now > term, "{} is led as before", replica.group());
        }
    });
}

/// A request would wake them too; but then it is that request which waits for the election.
#[test]
fn followers_of_a_quiet_group_elect_though_nobody_asks() {
    once(async {
        let (cluster, _mount, _) = many_at_rest().await;
        let gone = 2 + u64::from(cluster.leader(GroupId::MASTER) == Some(2));
        let led_by_it = || {
            let mut groups = cluster.groups();
            groups.retain(|group| cluster.leader(*group) == Some(gone));
            groups
        };
        let is_quiet = |group: &GroupId| {
            let replica = cluster.nodes[&1].replica(*group);
            replica.expect("each node has all").is_quiet()
        };
        assert!(led_by_it().iter().any(is_quiet), "nothing to show");
        cluster.fabric.freeze(&name(gone));
        tokio::time::sleep(Duration::from_secs(3)).await;
        let forsaken = led_by_it();
        assert!(forsaken.is_empty(), "nobody has taken over {forsaken:?}");
    });
}

/// Cluster seeds 415 and 446: the master had not missed that node yet, and calls waited for one election after another.
#[test]
fn no_group_is_handed_to_a_node_that_has_just_died() {
    once(async {
        let (cluster, _mount, _) = many_at_rest().await;
        let gone = 2 + u64::from(cluster.leader(GroupId::MASTER) == Some(2));
        cluster.fabric.freeze(&name(gone));
        let mut leaders = Vec::new();
        for group in cluster.groups() {
            let leader = cluster.leader(group).expect("it is led");
            let replica = |node| cluster.nodes[&node].replica(group).expect("each has all");
            let (led, to) = (replica(leader), replica(gone).id());
            if leader != gone && led.is_quiet() {
                let term = led.metrics().borrow_watched().current_term;
                leaders.push((led, term));
                cluster.nodes[&leader].obey(vec![Directive::TransferLeader { group, to }]);
            }
        }
        assert!(!leaders.is_empty(), "nothing to show");
        tokio::time::sleep(Duration::from_millis(700)).await;
        for (led, term) in leaders {
            let is_as_before = led.metrics().borrow_watched().current_term == term;
            let confirmed = led.raft().ensure_linearizable(ReadPolicy::ReadIndex).await;
            assert!(
                is_as_before && confirmed.is_ok(),
                "{} has lost its leader",
                led.group()
            );
        }
    });
}

/// Quiet or not: the others go on without it, and the master must not take its members for the group's.
#[test]
fn a_leader_that_is_cut_off_claims_nothing() {
    once(async {
        let (cluster, _mount, _) = many_at_rest().await;
        let claims = || {
            let held = cluster.nodes[&2].heartbeat().report.replicas.into_iter();
            held.filter(|held| held.leader.is_some()).count()
        };
        let before = claims();
        assert!(before > 0, "it leads its share");
        cluster.fabric.cut(&name(2), &name(1), true);
        assert_eq!(claims(), before, "with one other it has a majority");
        cluster.fabric.cut(&name(2), &name(3), true);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(claims(), 0, "it still speaks for its groups");
        // Once the others have replaced it nobody would wake it, and it would speak again when it is back.
        let groups = cluster.nodes[&2].groups();
        let is_asleep =
            |group: &Group<_>| group.replica().is_leader() && group.replica().is_quiet();
        assert!(!groups.iter().any(is_asleep), "it sleeps on");
    });
}

#[test]
fn hibernated_groups_fail_over_early_only_if_a_quorum_lost_the_leader() {
    once(async {
        let (mut cluster, _mount, _) = many_at_rest().await;
        let gone = 2 + u64::from(cluster.leader(GroupId::MASTER) == Some(2));
        let other = 5 - gone;
        let hibernated = |cluster: &Cluster| {
            let mut groups = cluster.groups();
            groups.retain(|group| {
                let replica = cluster.nodes[&other].replica(*group).expect("each has all");
                cluster.leader(*group) == Some(gone) && replica.is_shelved()
            });
            assert!(!groups.is_empty(), "nothing to show");
            groups
        };
        let groups = hibernated(&cluster);
        cluster.fabric.cut(&name(gone), &name(other), true);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(
            groups
                .iter()
                .all(|group| cluster.leader(*group) == Some(gone))
        );
        cluster.fabric.heal(&name(gone), &name(other));
        tokio::time::sleep(REST).await;
        let groups = hibernated(&cluster);
        cluster.kill(gone).await;
        tokio::time::sleep(Duration::from_millis(550)).await;
        assert!(groups.iter().all(|group| cluster.leader(*group).is_some()));
    });
}
