//! When a leader answers queries: without a round while its majority has just answered, and never when another may lead.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use polyfs_master::controller::Directive;
use polyfs_node::wire::Reply;
use polyfs_schema::limits::CONFIRMED_FOR;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, MetaQuery, RequestBody};

use crate::support::once;
use crate::support::world::*;

/// Whether a node answers a query of its own machine's.
async fn answers(world: &World, node: u64) -> bool {
    let query = RequestBody::MetaQuery(MetaQuery::GetAttr { ino: Ino(1) });
    let (answer, answered) = oneshot::channel();
    let group = world.nodes[&node].group(GROUP).expect("it runs");
    let answer = Box::new(move |reply, _| drop(answer.send(reply)));
    group.request(request(1, query), Bytes::new(), answer);
    matches!(answered.await, Ok(Reply::Answer(Answer::Meta(Ok(_)))))
}

/// A world whose leader has just answered a query, and who that is.
async fn busy(seed: u64) -> (World, u64) {
    let world = World::new(seed).await;
    world.put(1, 1, Bytes::new()).await;
    world.converge().await;
    let leader = world.leader().expect("a write was acknowledged");
    assert!(answers(&world, leader).await);
    (world, leader)
}

#[test]
fn a_leader_needs_no_round_for_a_moment_after_a_commit_and_no_longer() {
    once(async {
        let (world, leader) = busy(1).await;
        tokio::time::sleep(CONFIRMED_FOR + Duration::from_millis(10)).await;
        world.put(1, 2, Bytes::new()).await;
        world.fabric.freeze(&name(leader));
        assert!(answers(&world, leader).await, "it has just committed");
        tokio::time::sleep(CONFIRMED_FOR).await;
        assert!(!answers(&world, leader).await, "nobody has confirmed it");
    });
}

/// Its heir is elected at once, whatever the voters have just promised.
#[test]
fn a_leader_that_hands_over_answers_nothing_on_earlier_answers() {
    once(async {
        let (world, leader) = busy(2).await;
        let replica = |node: u64| world.nodes[&node].replica(GROUP).expect("it runs");
        let (raft, heir) = (replica(leader).raft(), replica(1 + leader % NODES).id());
        // So that it does not hear of its successor.
        world.fabric.freeze(&name(leader));
        assert!(answers(&world, leader).await);
        let handed = raft.trigger().transfer_leader(heir.0).await;
        handed.expect("it runs");
        assert!(!answers(&world, leader).await);
    });
}

/// An only voter elects itself whatever it has just answered.
#[test]
fn a_leader_that_has_given_its_vote_away_answers_nothing_on_earlier_answers() {
    once(async {
        let (world, leader) = busy(3).await;
        let replica = |node: u64| world.nodes[&node].replica(GROUP).expect("it runs");
        let (raft, heir) = (replica(leader).raft(), replica(1 + leader % NODES).id());
        let changed = raft.change_membership(BTreeSet::from([heir.0]), true).await;
        changed.expect("all are there");
        world.fabric.freeze(&name(leader));
        assert!(replica(leader).is_leader(), "nothing to show");
        assert!(!answers(&world, leader).await, "its heir may lead");
    });
}

#[test]
fn a_late_word_to_hand_over_to_who_is_a_learner_by_now_silences_no_leader() {
    once(async {
        let (world, leader) = busy(4).await;
        let replica = |node: u64| world.nodes[&node].replica(GROUP).expect("it runs");
        let (raft, own) = (replica(leader).raft(), replica(leader).id());
        let changed = raft.change_membership(BTreeSet::from([own.0]), true).await;
        changed.expect("all are there");
        let (group, to) = (GROUP, replica(1 + leader % NODES).id());
        world.nodes[&leader].obey(vec![Directive::TransferLeader { group, to }]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(answers(&world, leader).await, "it answers no more");
    });
}
