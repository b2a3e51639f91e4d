//! A lone payload of up to 256 KiB is durable with the log's sync alone, and a stream's payloads are written once.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use polyfs_net::runtime::Lane;
use polyfs_schema::level::Level;
use polyfs_server::metrics::sync_times;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::masterless::{GROUP, NODES};
use crate::nodes::support::time::{sleep, timeout};
use crate::nodes::support::{each, once, sample};

const KIB: usize = 1 << 10;
const PAUSE: Duration = Duration::from_millis(10);

async fn cluster(seed: u64) -> Cluster {
    let cluster = Cluster::masterless(seed).await;
    for node in cluster.nodes.values() {
        node.learn_level(Level::BASE).await;
    }
    cluster.put(0, 0, Bytes::new()).await;
    cluster.converge().await;
    cluster
}

/// The bytes written to a node's first log segment, which these tests do not fill.
fn logged(cluster: &Cluster, node: u64) -> usize {
    cluster.dirs[&node].bytes_written("log-0001")
}

#[test]
fn a_lone_commit_takes_one_sync_and_survives_a_power_cut() {
    each(sample(0..8, 2), async |seed| {
        let mut cluster = cluster(seed).await;
        let leader = cluster.leader(GROUP).expect("it has committed");
        for node in 1..=NODES {
            // No extent can be written, and no checkpoint.
            cluster.fabric.stall_lane(&name(node), Lane::Read);
            cluster.fabric.stall_lane(&name(node), Lane::Checkpoint);
        }
        for (key, bytes) in (1..).zip([64 * KIB, 100_001, 256 * KIB]) {
            sleep(10 * PAUSE).await;
            let before = sync_times(&cluster.nodes[&leader]).count();
            let put = cluster.put(key, key, vec![7; bytes].into());
            assert!(
                timeout(5 * PAUSE, put).await.is_ok(),
                "it waits for an extent"
            );
            assert!(sync_times(&cluster.nodes[&leader]).count() <= before + 1);
        }
        let written = cluster.content(leader);
        for node in 1..=NODES {
            cluster.fabric.resume_disk(&name(node));
            cluster.kill(node).await;
        }
        for node in 1..=NODES {
            cluster.start(node).await;
        }
        assert_eq!(cluster.get(3).await, Some(3));
        cluster.converge().await;
        assert!(cluster.content(leader) == written, "seed {seed}");
    });
}

#[test]
fn a_stream_of_small_extents_stays_out_of_the_log() {
    once(async || {
        let (cluster, payload) = (&cluster(1).await, &Bytes::from(vec![7; 128 * KIB]));
        let before = Vec::from_iter((1..=NODES).map(|node| logged(cluster, node)));
        let writers = (0..128).map(|number| async move {
            // As from a link of 1 Gbit/s: each is an append of its own.
            sleep(Duration::from_millis(number)).await;
            cluster.put(number % 3, number, payload.clone()).await;
        });
        join_all(writers).await;
        cluster.converge().await;
        for (node, before) in (1..).zip(before) {
            let percent = (logged(cluster, node) - before) * 100 / (128 * payload.len());
            println!("node {node} logged {percent}% of the stream");
            assert!(percent <= 15, "the stream was written twice");
        }
    });
}

#[test]
fn a_node_that_knows_the_level_logs_a_lone_payload() {
    once(async || {
        let cluster = Cluster::bootstrap(1).await;
        let (mount, content) = (cluster.mount(1).await, vec![7; 256 * KIB]);
        sleep(Duration::from_secs(2)).await;
        let before = logged(&cluster, 1);
        mount.write(mount.root, "file", &content).await;
        assert_eq!((logged(&cluster, 1) - before) / content.len(), 1);
    });
}
