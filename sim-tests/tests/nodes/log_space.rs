//! A small log: no write load stops a replica (P10).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use polyfs_net::runtime::Lane;
use polyfs_schema::ids::GroupId;
use polyfs_schema::request::Space;
use polyfs_store::disk::Dir as _;
use polyfs_store::wal::LogConfig;

use crate::nodes::support::cluster::{Cluster, name};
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
