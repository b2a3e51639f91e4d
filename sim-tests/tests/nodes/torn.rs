//! After a torn log tail, replicas neither vote nor campaign until they have caught up or 5 s have passed (P10).

use std::time::Duration;

use bytes::Bytes;
use polyfs_memory_disk::MemoryDir;
use polyfs_store::wal;

use crate::nodes::support::cluster::{Cluster, name, store_config};
use crate::nodes::support::images::PlainImages as _;
use crate::nodes::support::masterless::*;
use crate::nodes::support::{data_dir, each, once, time};

const BLOCK: usize = 4096;

/// The last batch of the log.
struct LastBatch {
    sequence: u64,
    file: String,
    image: Vec<u8>,
    at: usize,
    end: usize,
}

fn last_batch(dir: &MemoryDir) -> Option<LastBatch> {
    let number = |bytes: &[u8], at: usize| {
        u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
    };
    let mut last = None;
    for segment in 1..=16 {
        let name = format!("log-{segment:04}");
        if !polyfs_store::disk::Dir::list(dir)
            .expect("it can be listed")
            .contains(&name)
        {
            continue;
        }
        let image = dir.plain_image(&name);
        for at in (BLOCK..image.len()).step_by(BLOCK) {
            if image[at..at + 8] == *b"PolyFSwb" {
                let sequence = number(&image[at..], 40);
                let body = number(&image[at..], 68) & 0xffff_ffff;
                let body = usize::try_from(body).expect("it is small");
                let end = at + (84 + body).next_multiple_of(BLOCK);
                last = last.max(Some((sequence, segment, at, end)));
            }
        }
    }
    let (sequence, segment, at, end) = last?;
    let file = format!("log-{segment:04}");
    let image = dir.plain_image(&file);
    Some(LastBatch {
        sequence,
        file,
        image,
        at,
        end,
    })
}

/// Appends a partly written batch to the log.
fn tear(dir: &MemoryDir) {
    let mut last = last_batch(dir).expect("the log has a batch");
    last.image.copy_within(last.at..last.at + 84, last.end);
    last.image[last.end + 83] ^= 1;
    dir.put_plain_image(&last.file, &last.image);
}

/// Removes the last batch of the log, as if the disk had acknowledged it without writing it.
pub(crate) fn forget(dir: &MemoryDir) {
    let mut last = last_batch(dir).expect("the log has a batch");
    last.image[last.at..last.end].fill(0);
    dir.put_plain_image(&last.file, &last.image);
}

/// The index of the group's last entry in the log.
fn last_entry(dir: &MemoryDir) -> Option<u64> {
    let log = wal::recover(&*data_dir(dir), &store_config().log).expect("the disk works");
    let report = log.expect("there is a log").report;
    Some(report.groups.get(&GROUP)?.entries?.last)
}

async fn torn_cluster(seed: u64, victim: u64) -> Cluster {
    let mut cluster = Cluster::masterless(seed).await;
    for key in 0..20 {
        cluster.put(key, key * 3, Bytes::from(vec![7; 1000])).await;
    }
    cluster.kill(victim).await;
    tear(&cluster.dirs[&victim]);
    cluster
}

#[test]
fn an_isolated_torn_replica_abstains_for_five_seconds() {
    once(async || {
        let mut cluster = torn_cluster(1, 3).await;
        for other in [1, 2] {
            cluster.fabric.cut(&name(3), &name(other), true);
        }
        cluster.start(3).await;
        for _ in 0..48 {
            assert!(cluster.refuses_votes(3).await, "it may have voted for more");
            assert!(cluster.nodes[&3].replica(GROUP).unwrap().is_held_back());
            time::sleep(Duration::from_millis(100)).await;
        }
        time::sleep(Duration::from_millis(400)).await;
        assert!(
            !cluster.refuses_votes(3).await,
            "nothing is waited for longer"
        );
    });
}

/// The first start has truncated the tail, so the log is valid but still short.
#[test]
fn a_torn_replica_still_abstains_after_a_second_restart() {
    once(async || {
        let mut cluster = torn_cluster(1, 3).await;
        for other in [1, 2] {
            cluster.fabric.cut(&name(3), &name(other), true);
        }
        let held_back =
            |cluster: &Cluster| cluster.nodes[&3].replica(GROUP).unwrap().is_held_back();
        for _ in 0..3 {
            cluster.start(3).await;
            assert!(held_back(&cluster));
            time::sleep(Duration::from_millis(4_500)).await;
            assert!(held_back(&cluster));
            cluster.kill(3).await;
        }
        cluster.start(3).await;
        time::sleep(Duration::from_millis(5_500)).await;
        cluster.kill(3).await;
        cluster.start(3).await;
        assert!(!held_back(&cluster), "that was all");
    });
}

#[test]
fn a_torn_replica_votes_again_once_it_has_caught_up() {
    each(2..6, async |seed| {
        let mut cluster = torn_cluster(seed, 1 + seed % 3).await;
        cluster.put(99, 1, Bytes::new()).await;
        let victim = 1 + seed % 3;
        cluster.start(victim).await;
        let replica = cluster.nodes[&victim].replica(GROUP).expect("it runs");
        assert!(replica.is_held_back(), "seed {seed}");
        let mut waited = 0;
        while replica.is_held_back() {
            time::sleep(Duration::from_millis(100)).await;
            waited += 1;
        }
        assert!(waited < 30, "seed {seed}: {waited}");
        assert!(!replica.is_held_back());
        cluster.converge().await;
    });
}

/// The disk shows no trace of the loss, but the leader still knows what was acknowledged. In the second half almost
/// nothing is left of the log, and the replica knows no voters.
#[test]
fn a_replica_that_lost_acknowledged_entries_is_retired() {
    each(1..7, async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        for key in 0..20 {
            cluster.put(key, key * 3, Bytes::from(vec![7; 1000])).await;
        }
        cluster.converge().await;
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        let id = cluster.nodes[&victim].replica(GROUP).expect("it runs").id();
        cluster.kill(victim).await;
        let dir = &cluster.dirs[&victim];
        let acknowledged = last_entry(dir);
        for _ in 0..3 {
            forget(dir);
        }
        // The last batches may hold only commit indices.
        while last_entry(dir) == acknowledged {
            forget(dir);
        }
        while seed > 3 && last_batch(dir).is_some_and(|last| last.sequence > 1) {
            forget(dir);
        }
        cluster.start(victim).await;
        let node = cluster.nodes[&victim].clone();
        let mut waited = 0;
        while node.replica(GROUP).is_some() {
            time::sleep(Duration::from_millis(100)).await;
            waited += 1;
            assert!(waited < 30, "seed {seed}: it still speaks");
        }
        // The replica stops before its mark is durable.
        time::sleep(Duration::from_millis(100)).await;
        cluster.kill(victim).await;
        cluster.start(victim).await;
        let lost = cluster.nodes[&victim].lost();
        let why = &lost[&(GROUP, id)];
        assert!(why.contains("acknowledged entry"), "seed {seed}: {why}");
        cluster.put(99, 1, Bytes::new()).await;
        assert_eq!(cluster.get(7).await, Some(21));
    });
}
