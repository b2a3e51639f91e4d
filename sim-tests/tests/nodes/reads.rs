//! A leader serves reads without a round trip shortly after a quorum has responded, and never when another replica may
//! lead.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use polyfs_master::controller::Directive;
use polyfs_net::wire::Reply;
use polyfs_schema::limits::CONFIRMED_FOR;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, MetaQuery, RequestBody};

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::masterless::*;
use crate::nodes::support::{once, time};

/// Whether a node serves a local read.
async fn answers(cluster: &Cluster, node: u64) -> bool {
    let query = RequestBody::MetaQuery(MetaQuery::GetAttr { ino: Ino(1) });
    let (answer, answered) = oneshot::channel();
    let group = cluster.nodes[&node].group(GROUP).expect("it runs");
    let answer = Box::new(move |reply, _| drop(answer.send(reply)));
    group.request(request(1, query), Bytes::new(), answer);
    matches!(answered.await, Ok(Reply::Answer(Answer::Meta(Ok(_)))))
}

/// A world whose leader has just served a read, and that leader.
async fn busy(seed: u64) -> (Cluster, u64) {
    let cluster = Cluster::masterless(seed).await;
    cluster.put(1, 1, Bytes::new()).await;
    cluster.converge().await;
    let leader = cluster.leader(GROUP).expect("a write was acknowledged");
    assert!(answers(&cluster, leader).await);
    (cluster, leader)
}

#[test]
fn a_leader_needs_no_round_for_a_moment_after_a_commit_and_no_longer() {
    once(async || {
        let (cluster, leader) = busy(1).await;
        time::sleep(CONFIRMED_FOR + Duration::from_millis(10)).await;
        cluster.put(1, 2, Bytes::new()).await;
        cluster.fabric.freeze(&name(leader));
        assert!(answers(&cluster, leader).await, "it has just committed");
        time::sleep(CONFIRMED_FOR).await;
        assert!(!answers(&cluster, leader).await, "nobody has confirmed it");
    });
}

/// The transfer target is elected at once, despite the leases that the voters have just granted.
#[test]
fn a_leadership_transfer_ends_the_read_lease() {
    once(async || {
        let (cluster, leader) = busy(2).await;
        let replica = |node: u64| cluster.nodes[&node].replica(GROUP).expect("it runs");
        let (raft, heir) = (replica(leader).raft(), replica(1 + leader % NODES).id());
        // So that it does not learn of its successor.
        cluster.fabric.freeze(&name(leader));
        assert!(answers(&cluster, leader).await);
        let handed = raft.trigger().transfer_leader(heir.0).await;
        handed.expect("it runs");
        assert!(!answers(&cluster, leader).await);
    });
}

/// A sole voter elects itself despite a lease that it has just granted.
#[test]
fn granting_a_vote_ends_the_read_lease() {
    once(async || {
        let (cluster, leader) = busy(3).await;
        let replica = |node: u64| cluster.nodes[&node].replica(GROUP).expect("it runs");
        let (raft, heir) = (replica(leader).raft(), replica(1 + leader % NODES).id());
        let changed = raft.change_membership(BTreeSet::from([heir.0]), true).await;
        changed.expect("all are there");
        cluster.fabric.freeze(&name(leader));
        assert!(replica(leader).is_leader(), "nothing to show");
        assert!(!answers(&cluster, leader).await, "its heir may lead");
    });
}

#[test]
fn a_late_transfer_to_a_learner_does_not_stop_reads() {
    once(async || {
        let (cluster, leader) = busy(4).await;
        let replica = |node: u64| cluster.nodes[&node].replica(GROUP).expect("it runs");
        let (raft, own) = (replica(leader).raft(), replica(leader).id());
        let changed = raft.change_membership(BTreeSet::from([own.0]), true).await;
        changed.expect("all are there");
        let (group, to) = (GROUP, replica(1 + leader % NODES).id());
        cluster.nodes[&leader].obey(vec![Directive::TransferLeader { group, to }]);
        time::sleep(Duration::from_secs(1)).await;
        assert!(answers(&cluster, leader).await, "it answers no more");
    });
}
