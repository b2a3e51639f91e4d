//! A small log: no write load stops a replica (P10).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Lane;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::RAFT_ELECTION_MIN;
use polyfs_schema::request::Space;
use polyfs_store::disk::Dir as _;
use polyfs_store::wal::LogConfig;

use crate::nodes::support::cluster::{Cluster, leave_free, name};
use crate::nodes::support::masterless::*;
use crate::nodes::support::{each, once, sample, time};

/// Sixteen segments of 256 KiB, which fill quickly.
fn small() -> LogConfig {
    LogConfig {
        segment_bytes: 256 << 10,
        segments_initial: 2,
        batch_bytes_max: 128 << 10,
        cache_bytes_max: 256 << 10,
        ..LogConfig::default()
    }
}

fn all_run(cluster: &Cluster) {
    for node in cluster.nodes.values() {
        let status = node.status();
        assert_eq!(status.failure, None, "seed {}", cluster.seed);
        for replica in status.replicas {
            let group = replica.group;
            assert!(replica.running, "seed {}: {group} stopped", cluster.seed);
        }
    }
}

#[test]
fn a_full_log_delays_a_busy_group_and_stops_no_replica() {
    // Covers a restart from a log whose commit index is beyond its entries, and a follower that must apply more than
    // its log can hold.
    each(sample(2..5, 1).chain([15]), async |seed| {
        let mut cluster = Cluster::masterless_with_log(seed, small()).await;
        // Six groups that are written once, into what will be the oldest segment, and then rarely.
        for quiet in 20..26 {
            cluster.create_region(GroupId(quiet), Space::Meta).await;
        }
        let mut key = 0;
        for round in 0..6 {
            // More at once than the whole log holds.
            let payload = Bytes::from(vec![7; 60_000]);
            let puts = (key..key + 120).map(|key| cluster.put(key, key * 3, payload.clone()));
            futures::future::join_all(puts).await;
            key += 120;
            all_run(&cluster);
            if round % 2 == 1 {
                let node = 1 + (seed + round) % NODES;
                cluster.kill(node).await;
                cluster.start(node).await;
            }
        }
        for key in (0..key).step_by(37) {
            assert_eq!(cluster.get(key).await, Some(key * 3), "seed {seed}");
        }
        cluster.converge().await;
        all_run(&cluster);
    });
}

/// A sole voter has no follower that could acknowledge the entries for which its own log has no space yet.
#[test]
fn a_sole_voter_accepts_more_at_once_than_the_log_holds() {
    once(async || {
        let cluster = Cluster::masterless_with_log(8, small()).await;
        cluster.put(0, 0, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("it took a write");
        let replica = cluster.nodes[&leader].replica(GROUP).expect("it leads");
        let alone = BTreeSet::from([replica.id().0]);
        let changed = replica.raft().change_membership(alone, true).await;
        changed.expect("the others are there");
        let payload = Bytes::from(vec![7; 60_000]);
        let puts = (1..=120).map(|key| cluster.put(key, key, payload.clone()));
        let all = futures::future::join_all(puts);
        let ended = time::timeout(Duration::from_secs(30), all).await;
        assert!(ended.is_ok(), "room is never made");
        all_run(&cluster);
    });
}

/// Creating a segment writes and syncs tens of megabytes of zeros.
#[test]
fn batches_do_not_wait_for_segment_creation() {
    once(async || {
        let cluster = Cluster::masterless_with_log(7, small()).await;
        cluster.put(0, 0, Bytes::new()).await;
        for node in 1..=NODES {
            cluster.fabric.stall_lane(&name(node), Lane::Read);
        }
        let fill_one = async {
            for key in 1..8 {
                cluster.put(key, key, Bytes::from(vec![7; 50_000])).await;
            }
        };
        let filled = time::timeout(Duration::from_secs(1), fill_one).await;
        assert!(filled.is_ok(), "a batch waited");
    });
}

/// Its leader needs log space, and offers it a snapshot of entries that it was already sent.
#[test]
fn a_follower_that_was_sent_more_than_its_log_holds_catches_up() {
    each(sample(1..4, 1), async |seed| {
        let cluster = Cluster::masterless_with_log(seed, small()).await;
        cluster.put(0, 0, Bytes::new()).await;
        cluster.converge().await;
        let slow = name(1 + cluster.leader(GROUP).expect("it took a write") % NODES);
        cluster.fabric.stall_disk(&slow);
        let payload = Bytes::from(vec![7; 60_000]);
        let puts = (1..=80).map(|key| cluster.put(key, key, payload.clone()));
        futures::future::join_all(puts).await;
        time::sleep(Duration::from_secs(2)).await;
        cluster.fabric.resume_disk(&slow);
        cluster.converge().await;
        all_run(&cluster);
    });
}

/// Fills a node's log: it makes no checkpoints, while the group commits `entries`. The log holds about 60 of them.
async fn overfill(cluster: &Cluster, node: u64, entries: u64) {
    cluster.fabric.stall_lane(&name(node), Lane::Checkpoint);
    let leader = cluster.leader(GROUP).expect("it took a write");
    let raft = cluster.nodes[&leader].replica(GROUP).expect("it leads");
    let (raft, payload) = (raft.raft(), Bytes::from(vec![7; 60_000]));
    let commands = (1..=entries).map(|key| put_command(key, key, payload.clone()));
    for command in commands {
        raft.client_write_ff(command, None).await.expect("it runs");
    }
    time::sleep(Duration::from_millis(900)).await;
}

/// Its followers commit them. The apply then waits for space, and blocks openraft's snapshot and purge.
#[test]
fn a_leader_whose_committed_entries_overfill_its_log_catches_up() {
    each(sample(1..4, 1), async |seed| {
        let mut cluster = Cluster::masterless_with_log(seed, small()).await;
        cluster.put(0, 0, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("it took a write");
        let learner = cluster.add_learner().await;
        cluster.kill(learner).await;
        overfill(&cluster, leader, 200).await;

        // The learner returns after one early purge, and needs entries that openraft believes to be in the log.
        cluster.fabric.resume_disk(&name(leader));
        time::sleep(Duration::from_millis(30)).await;
        cluster.fabric.stall_lane(&name(leader), Lane::Checkpoint);
        cluster.start(learner).await;
        time::sleep(Duration::from_millis(900)).await;
        cluster.fabric.resume_disk(&name(leader));
        cluster.converge().await;
        assert_eq!(cluster.get(200).await, Some(200));
        all_run(&cluster);
    });
}

/// It ignores the commit index while the entry waits for its disk. The leader quiesces as soon as it has been stored.
#[test]
fn a_learner_applies_the_last_entry_of_a_quiescent_group() {
    once(async || {
        let mut cluster = Cluster::masterless(14).await;
        cluster.put(0, 0, Bytes::new()).await;
        let learner = cluster.add_learner().await;
        cluster.converge().await;
        cluster.fabric.stall_lane(&name(learner), Lane::Read);
        for key in 1..4 {
            cluster.put(key, key, Bytes::from(vec![7; 900_000])).await;
        }
        time::sleep(Duration::from_secs(6)).await;
        let replica = cluster.nodes[&learner].replica(GROUP).expect("it runs");
        let metrics = replica.metrics().borrow_watched().clone();
        let committed = metrics.local_committed.map(|id| id.index());
        assert!(committed < metrics.last_log_index, "an apply waits");
        cluster.fabric.resume_disk(&name(learner));
        let leader = &cluster.nodes[&cluster.leader(GROUP).expect("it took a write")];
        let leader = leader.replica(GROUP).expect("it leads");
        while !leader.is_quiet() {
            time::sleep(Duration::from_millis(1)).await;
            leader.quiesce_leader(|member| Some(NodeId(member - 10)));
        }
        cluster.converge().await;
    });
}

/// Its vote overtakes the entries that wait for space. Its followers must not conclude that it lacks them.
#[test]
fn a_leader_whose_last_entries_wait_for_space_is_no_fork() {
    once(async || {
        let mut cluster = Cluster::masterless_with_log(13, small()).await;
        cluster.put(0, 0, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("it took a write");
        let full = 1 + leader % NODES;
        overfill(&cluster, full, 70).await;

        cluster.fabric.freeze(&name(leader));
        let _frozen = cluster.nodes.remove(&leader);
        time::sleep(RAFT_ELECTION_MIN + Duration::from_millis(10)).await;
        let replica = cluster.nodes[&full].replica(GROUP).expect("it runs");
        replica.raft().trigger().elect(true).await.expect("it runs");
        time::sleep(Duration::from_millis(100)).await;
        let term = || replica.metrics().borrow_watched().current_term;
        let (won, voter) = (term(), &cluster.nodes[&(1 + full % NODES)]);
        assert_eq!(cluster.leader(GROUP), Some(full));
        let voter = voter.replica(GROUP).expect("it runs").metrics();
        let follows = voter.borrow_watched().current_leader;
        assert_eq!(follows, Some(replica.id().0), "the leader is refused");

        cluster.fabric.resume_disk(&name(full));
        cluster.put(0, 1, Bytes::new()).await;
        assert_eq!(term(), won);
    });
}

/// Only the destruction of a replica frees the disk, and that needs a record in the log.
#[test]
fn a_burst_beside_a_full_disk_leaves_space_in_the_log() {
    once(async || {
        let mut log = small();
        log.segments_initial = 4;
        let cluster = Cluster::masterless_with_log(12, log).await;
        cluster.put(0, 0, Bytes::new()).await;
        cluster.converge().await;
        let full = 1 + cluster.leader(GROUP).expect("it took a write") % NODES;
        cluster.fabric.stall_disk(&name(full));
        leave_free(&cluster.dirs[&full], 200 << 10);
        let payload = Bytes::from(vec![7; 20_000]);
        let puts = (1..=70).map(|key| cluster.put(key, key, payload.clone()));
        futures::future::join_all(puts).await;
        time::sleep(Duration::from_millis(500)).await;
        cluster.fabric.resume_disk(&name(full));
        time::sleep(Duration::from_secs(2)).await;

        let node = &cluster.nodes[&full];
        let replica = node.replica(GROUP).expect("it follows").id();
        let destroyed = node.destroy_replica(GROUP, replica);
        let destroyed = time::timeout(Duration::from_secs(5), destroyed).await;
        assert!(matches!(destroyed, Ok(Ok(()))), "the log is stuck");
    });
}

/// Creating a segment costs as much I/O as filling one, and every start reads it.
#[test]
fn a_log_recycles_as_few_segments_as_its_load_needs() {
    once(async || {
        let cluster = Cluster::masterless_with_log(9, small()).await;
        cluster.create_region(GroupId(20), Space::Meta).await;
        // About one segment every ten seconds, and more than twenty in all.
        for key in 0..240 {
            cluster
                .put(key % 4, key, Bytes::from(vec![7; 20_000]))
                .await;
            time::sleep(Duration::from_secs(1)).await;
        }
        for (node, dir) in &cluster.dirs {
            let names = dir.list().expect("its disk is well");
            let segments = names.iter().filter(|name| name.starts_with("log-")).count();
            assert!(segments <= 4, "node {node} has {segments} segments");
        }
        cluster.converge().await;
    });
}
