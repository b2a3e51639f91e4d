//! Which replicas serve a read with a log position, and how a mount finds those on its machine.

use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use polyfs_net::wire::Reply;
use polyfs_region::replica_read::SERVED;
use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::{Fence, NodeId};
use polyfs_schema::request::{
    Answer, ChunkRead, DataOp, DataQuery, DataReply, LogPosition, RequestBody, Space,
};

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::handmade::{bootstrap_cluster, outside};
use crate::nodes::support::images::PlainImages as _;
use crate::nodes::support::masterless::{DATA, NODES, chunk, request};
use crate::nodes::support::{once, time};

const LEN: u32 = 128 << 10;

async fn read(cluster: &Cluster, node: u64, position: Option<LogPosition>) -> (Reply, Bytes) {
    let read = ChunkRead {
        chunk: chunk(0),
        fence: Fence(0),
        offset: 0,
        len: LEN,
        absent_is_hole: false,
    };
    let mut request = request(
        1,
        RequestBody::DataQuery(DataQuery::ReadAt { read, position }),
    );
    request.header.group = DATA;
    let (sender, response) = oneshot::channel();
    let answer = Box::new(move |reply, bytes| drop(sender.send((reply, bytes))));
    cluster.nodes[&node].request(request, Bytes::new(), answer);
    response.await.expect("each request has a response")
}

/// The first byte that a replica serves; `None` if it refuses, which must not take time.
async fn served(cluster: &Cluster, node: u64, position: LogPosition) -> Option<u8> {
    let response = time::timeout(
        Duration::from_millis(5),
        read(cluster, node, Some(position)),
    );
    let (reply, bytes) = response.await.expect("a follower never waits");
    matches!(reply, Reply::Answer(answer) if answer == SERVED).then(|| bytes[0])
}

/// Fills the chunk with a byte. Returns a position after that, and the leader.
async fn write(cluster: &Cluster, byte: u8) -> (LogPosition, u64) {
    let write = CommandBody::Data(DataOp::Write {
        chunk: chunk(0),
        fence: Fence(0),
        offset: 0,
    });
    cluster
        .order(DATA, byte.into(), write, vec![byte; LEN as usize].into())
        .await;
    time::sleep(Duration::from_secs(2)).await;
    for node in 1..=NODES {
        if let (Reply::Answer(Answer::Data(Ok(DataReply::Confirmed(at)))), _) =
            read(cluster, node, None).await
        {
            return (at, node);
        }
    }
    panic!("no leader confirms a read");
}

/// A world, a follower that has served a read, and that read's position.
async fn serving(seed: u64) -> (Cluster, u64, LogPosition) {
    let cluster = Cluster::masterless(seed).await;
    cluster.create_region(DATA, Space::Data).await;
    let (position, leader) = write(&cluster, 1).await;
    let follower = 1 + leader % NODES;
    assert_eq!(served(&cluster, follower, position).await, Some(1));
    (cluster, follower, position)
}

fn partition(cluster: &Cluster, node: u64) {
    for other in (1..=NODES).filter(|other| *other != node) {
        cluster.fabric.cut(&name(node), &name(other), true);
    }
}

#[test]
fn a_partitioned_follower_serves_only_what_it_has_applied() {
    once(async || {
        let (cluster, follower, first) = serving(1).await;
        partition(&cluster, follower);
        let (second, _) = write(&cluster, 2).await;
        assert_eq!(served(&cluster, follower, first).await, Some(1));
        assert_eq!(served(&cluster, follower, second).await, None);
    });
}

#[test]
fn a_follower_that_may_have_been_rolled_back_refuses() {
    once(async || {
        let (mut cluster, follower, position) = serving(2).await;
        partition(&cluster, follower);
        cluster.nodes[&follower]
            .replica(DATA)
            .expect("it runs")
            .hold_back();
        assert_eq!(served(&cluster, follower, position).await, None);
        // After a restart no leader has compared its history yet.
        cluster.nodes[&follower]
            .checkpoint()
            .await
            .expect("the disk works");
        cluster.kill(follower).await;
        partition(&cluster, follower);
        cluster.start(follower).await;
        assert_eq!(served(&cluster, follower, position).await, None);
    });
}

#[test]
fn a_damaged_follower_refuses() {
    once(async || {
        let (cluster, follower, position) = serving(3).await;
        let disk = &cluster.dirs[&follower];
        let at = disk
            .plain_image("data-0000")
            .iter()
            .position(|byte| *byte == 1);
        disk.flip("data-0000", at.expect("the extent was written"), 4);
        assert_eq!(served(&cluster, follower, position).await, None);
    });
}

#[test]
fn a_mount_recognises_a_node_on_its_machine_under_another_address() {
    once(async || {
        let cluster = Cluster::masterless(4).await;
        bootstrap_cluster(&cluster).await;
        for (machine, local) in [
            (format!("{}.container", name(2)), vec![NodeId(2)]),
            ("c1".into(), vec![]),
        ] {
            let access = outside(&cluster, &machine).await;
            for node in 1..=NODES {
                access.links().reach(NodeId(node)).await.expect("it runs");
            }
            assert_eq!(access.links().local_nodes(), local);
        }
    });
}
