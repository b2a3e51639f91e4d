//! Groups that resume after hibernation.

use std::time::Duration;

use bytes::Bytes;
use openraft::ReadPolicy;
use openraft_rt::watch::WatchReceiver;
use polyfs_master::controller::Directive;
use polyfs_master::entry::Entry;
use polyfs_master::settings;
use polyfs_net::replica::Vote;
use polyfs_net::runtime::Lane;
use polyfs_net::wire::{RaftCall, RaftReply, Refused, Reply, VoteAsk};
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;
use polyfs_server::group::Group;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{once, time};

const FILES: usize = 100;
/// Long enough for splits to finish, the mount to stop renewing its regions, and the groups to hibernate.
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
            time::sleep(Duration::from_millis(50)).await;
            raft.trigger().purge_log(applied).await.expect("it runs");
        }
    }
}

/// Three nodes with many quiescent regions, and a directory that spans them.
async fn many_at_rest() -> (Cluster, Mount, Ino) {
    at_rest_with(FILES).await
}

pub(super) async fn at_rest_with(files: usize) -> (Cluster, Mount, Ino) {
    let mut cluster = Cluster::bootstrap(70).await;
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
    time::sleep(REST).await;
    (cluster, mount, dir)
}

/// Sending a whole region to a follower that lacks nothing would block its writers for seconds.
#[test]
fn a_hibernated_leader_with_an_empty_log_sends_no_snapshot() {
    once(async || {
        // A mount keeps its regions awake unless it uses more than eight.
        let (cluster, mount, dir) = at_rest_with(2 * FILES).await;
        empty_all_logs(&cluster).await;
        time::sleep(REST).await;
        let is_bare = |group: &_| {
            let leader = cluster.leader(*group).expect("it is led");
            let replica = cluster.nodes[&leader].replica(*group).expect("it runs");
            let metrics = replica.metrics().borrow_watched().clone();
            replica.is_shelved() && metrics.purged == metrics.last_applied
        };
        let bare = cluster.groups().into_iter().filter(is_bare).count();
        assert!(bare > 8, "only {bare} are shelved with an empty log");
        // Snapshots are read in this lane.
        for node in cluster.nodes.keys() {
            cluster.fabric.stall_lane(&name(*node), Lane::Read);
        }
        for number in 0..FILES {
            mount.write(dir, &format!("after {number}"), b"small").await;
        }
        assert_eq!(mount.names(dir).await, 3 * FILES);
    });
}

/// An election would cost the first request two syncs, and a wait for the leases of the earlier term.
#[test]
fn a_group_hibernates_and_wakes_in_one_term() {
    once(async || {
        let (cluster, mount, dir) = at_rest_with(2 * FILES).await;
        let mut replicas = Vec::new();
        for node in cluster.nodes.values() {
            let all = node.groups().into_iter().map(|it| it.replica().clone());
            replicas.extend(all.filter(|it| it.is_shelved()).map(|it| (it.term(), it)));
        }
        let leaders = replicas.iter().filter(|(_, it)| it.is_leader()).count();
        assert!(
            leaders > 8 && replicas.len() == 3 * leaders,
            "some are awake"
        );
        assert_eq!(mount.names(dir).await, 2 * FILES);
        for (_, leader) in replicas.iter().filter(|(_, it)| it.is_leader()) {
            leader.rouse().await;
            leader.raft().write_blank().await.expect("it still leads");
        }
        assert!(replicas.iter().all(|(term, it)| it.term() == *term));
    });
}

/// A new Raft instance would grant the lost leader another lease.
#[test]
fn a_hibernated_follower_that_has_lost_its_leader_grants_a_pre_vote_at_once() {
    once(async || {
        let (cluster, _mount, _) = many_at_rest().await;
        let groups = cluster.nodes[&1].groups();
        let mut replicas = groups.iter().map(Group::replica);
        let follower = replicas.find(|it| it.is_shelved() && !it.is_leader());
        let follower = follower.expect("one hibernates");
        let metrics = follower.metrics().borrow_watched().clone();
        let ask = VoteAsk {
            vote: Vote::new(metrics.current_term + 1, metrics.vote.leader_id.voted_for),
            last: metrics.last_applied,
            transfer: false,
        };
        follower.lose_leader(Duration::from_secs(1));
        let reply = follower.answer(RaftCall::PreVote(ask), Bytes::new()).await;
        let is_granted = matches!(reply, Reply::Raft(RaftReply::Vote { granted: true, .. }));
        assert!(is_granted, "{reply:?}");
    });
}

/// TCP delivers a lossy follower's requests in a burst. The first wakes the leader.
#[test]
fn a_quiescent_leader_refuses_a_repeated_pre_vote() {
    once(async || {
        let (cluster, _mount, _) = many_at_rest().await;
        let groups = Vec::from_iter(cluster.nodes.values().flat_map(|it| it.groups()));
        let mut replicas = groups.iter().map(Group::replica);
        let leader = replicas.find(|it| it.is_quiet() && it.is_leader());
        let leader = leader.expect("one is quiescent");
        let metrics = leader.metrics().borrow_watched().clone();
        let ask = VoteAsk {
            vote: Vote::new(metrics.current_term + 1, metrics.vote.leader_id.voted_for),
            last: metrics.last_applied,
            transfer: false,
        };
        for _ in 0..2 {
            let reply = leader.answer(RaftCall::PreVote(ask), Bytes::new()).await;
            assert!(matches!(reply, Reply::Refused(Refused::Led)), "{reply:?}");
        }
    });
}

/// After a transfer attempt its followers no longer honour its lease. It serves nothing, so the group must stay awake
/// for an election.
#[test]
fn a_leader_whose_transfer_fails_does_not_quiesce() {
    const NOBODY: u64 = 1 << 40;
    once(async || {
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
        // At successive offsets around the time at which they would become quiescent again.
        time::sleep(Duration::from_millis(4500)).await;
        for (replica, _) in &leaders {
            replica.rouse().await;
            let handed = replica.raft().trigger().transfer_leader(NOBODY).await;
            handed.expect("it runs");
            time::sleep(Duration::from_millis(100)).await;
        }
        time::sleep(REST).await;
        for (replica, term) in leaders {
            let now = replica.metrics().borrow_watched().current_term;
            assert!(now > term, "{} is led as before", replica.group());
        }
    });
}

/// A request would also wake them, but would then wait for the election.
#[test]
fn followers_of_a_quiescent_group_elect_without_a_request() {
    once(async || {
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
        time::sleep(Duration::from_secs(3)).await;
        let forsaken = led_by_it();
        assert!(forsaken.is_empty(), "nobody has taken over {forsaken:?}");
    });
}

/// Until the master notices that a node is down, transfers to it would make calls wait for one election after another.
#[test]
fn no_leadership_is_transferred_to_a_node_that_has_just_died() {
    once(async || {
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
        time::sleep(Duration::from_millis(700)).await;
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

/// Quiescent or not, the group continues without it, and the master must not use its stale membership.
#[test]
fn a_partitioned_leader_claims_no_group() {
    once(async || {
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
        time::sleep(Duration::from_secs(3)).await;
        assert_eq!(claims(), 0, "it still speaks for its groups");
        // Once it is replaced nothing would wake it, and it would report stale state when it reconnects.
        let groups = cluster.nodes[&2].groups();
        let is_asleep =
            |group: &Group<_>| group.replica().is_leader() && group.replica().is_quiet();
        assert!(!groups.iter().any(is_asleep), "it sleeps on");
    });
}

#[test]
fn hibernated_groups_fail_over_early_only_if_a_quorum_lost_the_leader() {
    once(async || {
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
        time::sleep(Duration::from_secs(1)).await;
        assert!(
            groups
                .iter()
                .all(|group| cluster.leader(*group) == Some(gone))
        );
        cluster.fabric.heal(&name(gone), &name(other));
        time::sleep(REST).await;
        let groups = hibernated(&cluster);
        cluster.kill(gone).await;
        time::sleep(Duration::from_millis(550)).await;
        assert!(groups.iter().all(|group| cluster.leader(*group).is_some()));
    });
}
