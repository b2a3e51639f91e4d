//! Early elections after a leader's process exits, and failures that only look like an exit.

use std::time::Duration;

use bytes::Bytes;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::replica::{Vote, log_id};
use polyfs_net::wire::{RaftCall, Refused, Reply, VoteAsk};

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::masterless::{GROUP, NODES};
use crate::nodes::support::{each, once, time};

async fn sleep_ms(ms: u64) {
    time::sleep(Duration::from_millis(ms)).await;
}

fn highest_term(cluster: &Cluster) -> u64 {
    let replicas = cluster
        .nodes
        .values()
        .filter_map(|node| node.replica(GROUP));
    let terms = replicas.map(|replica| replica.metrics().borrow_watched().current_term);
    terms.max().expect("some node runs")
}

/// A world, its leader, and a follower chosen by the seed.
async fn settled(seed: u64) -> (Cluster, u64, u64) {
    let cluster = Cluster::masterless(seed).await;
    cluster.put(1, 1, Bytes::new()).await;
    cluster.converge().await;
    sleep_ms(2000).await;
    let leader = cluster.leader(GROUP).expect("it has responded");
    (cluster, leader, 1 + (leader + seed % 2) % NODES)
}

#[test]
fn a_killed_leader_is_replaced_in_one_election_after_400_ms() {
    each(0..8, async |seed| {
        let (lags, restarts) = (seed & 2 != 0, seed & 4 != 0);
        let (mut cluster, leader, follower) = settled(seed).await;
        let term = highest_term(&cluster);
        if lags {
            cluster.fabric.cut(&name(leader), &name(follower), true);
        }
        cluster.put(1, 2, Bytes::new()).await;
        let killed = time::Instant::now();
        cluster.kill(leader).await;
        if restarts {
            cluster.start(leader).await;
        }
        time::sleep_until(killed + Duration::from_millis(390)).await;
        assert_eq!(highest_term(&cluster), term, "seed {seed}: too early");
        sleep_ms(160).await;
        assert!(
            cluster.leader(GROUP).is_some_and(|new| new != leader),
            "seed {seed}: no new leader"
        );
        assert_eq!(
            highest_term(&cluster),
            term + 1,
            "seed {seed}: a split vote"
        );
        assert_eq!(cluster.get(1).await, Some(2));
    });
}

#[test]
fn resets_and_refusals_at_one_follower_depose_no_leader() {
    each(0..2, async |seed| {
        let (cluster, leader, _) = settled(seed).await;
        let term = highest_term(&cluster);
        // The followers take turns, so later rounds ask one that has waived the lease before.
        for refused_ms in [0, 300, 450, 700, 3000] {
            for follower in (1..=NODES).filter(|node| *node != leader) {
                cluster.fabric.cut(&name(leader), &name(follower), true);
                sleep_ms(refused_ms).await;
                cluster.fabric.heal(&name(leader), &name(follower));
                sleep_ms(2000).await;
                assert_eq!(
                    (cluster.leader(GROUP), highest_term(&cluster)),
                    (Some(leader), term)
                );
            }
        }
    });
}

#[test]
fn a_reset_of_all_connections_deposes_no_leader() {
    once(async || {
        let (cluster, leader, _) = settled(1).await;
        let term = highest_term(&cluster);
        for node in 1..=NODES {
            cluster.fabric.cut(&name(leader), &name(node), false);
        }
        // Redials are accepted, but the leader is silent for longer than the short lease.
        cluster.fabric.freeze(&name(leader));
        sleep_ms(600).await;
        cluster.fabric.thaw(&name(leader));
        sleep_ms(3000).await;
        assert_eq!(
            (cluster.leader(GROUP), highest_term(&cluster)),
            (Some(leader), term)
        );
    });
}

/// The leader serves reads on this follower's acknowledgements again.
#[test]
fn a_follower_refuses_votes_again_when_its_leader_is_back() {
    once(async || {
        let (cluster, leader, follower) = settled(2).await;
        cluster.fabric.cut(&name(leader), &name(follower), true);
        sleep_ms(600).await;
        cluster.fabric.heal(&name(leader), &name(follower));
        sleep_ms(2000).await;
        let replica = cluster.nodes[&follower].replica(GROUP).expect("it runs");
        let ask = VoteAsk {
            vote: Vote::new(highest_term(&cluster) + 1, 99),
            last: Some(log_id(999, 10_000)),
            transfer: false,
        };
        for call in [RaftCall::PreVote(ask), RaftCall::Vote(ask)] {
            let reply = replica.answer(call, Bytes::new()).await;
            assert!(matches!(reply, Reply::Refused(Refused::Led)), "{reply:?}");
        }
    });
}

/// A follower of an older release behaves like one that saw no reset: it keeps the full lease.
#[test]
fn a_follower_that_saw_nothing_votes_after_the_full_lease() {
    once(async || {
        let (cluster, leader, follower) = settled(3).await;
        let term = highest_term(&cluster);
        cluster.fabric.freeze(&name(leader));
        cluster.fabric.cut(&name(leader), &name(follower), true);
        sleep_ms(550).await;
        assert_eq!(highest_term(&cluster), term);
        sleep_ms(350).await;
        assert_eq!(highest_term(&cluster), term + 1);
    });
}
