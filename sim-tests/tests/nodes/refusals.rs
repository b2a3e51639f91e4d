//! What a node refuses: frames addressed to another replica, votes just after a start, and copies of a store.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use polyfs_net::links::Links;
use polyfs_net::replica::{SnapshotMeta, Vote, log_id};
use polyfs_net::wire::{
    Call, Ends, NodeIdentity, RaftCall, RaftReply, Refused, Reply, SnapshotPiece, VoteAsk,
};
use polyfs_schema::ids::{BootNumber, NodeId, ReplicaId, StoreId};
use polyfs_schema::level::Levels;

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::masterless::*;
use crate::nodes::support::{once, time};

fn vote_call(to: u64) -> Call {
    let ends = Ends {
        group: GROUP,
        from: ReplicaId(12),
        to: ReplicaId(to),
    };
    let ask = VoteAsk {
        vote: Vote::new(0, 12),
        last: None,
        transfer: false,
    };
    Call::Raft {
        ends,
        body: RaftCall::Vote(ask),
    }
}

#[test]
fn a_replica_refuses_frames_addressed_to_another() {
    once(async || {
        let cluster = Cluster::masterless(40).await;
        cluster.put(1, 1, Bytes::new()).await;
        let conn = cluster.nodes[&2]
            .links()
            .reach(NodeId(1))
            .await
            .expect("it is there");
        let (told, _) = conn.call(vote_call(11), vec![]).await.expect("it answers");
        assert!(
            matches!(told, Reply::Raft(RaftReply::Vote { granted: false, .. })),
            "{told:?}"
        );
        let (told, _) = conn.call(vote_call(99), vec![]).await.expect("it answers");
        assert_eq!(
            told,
            Reply::Refused(Refused::NoReplica),
            "a replica of before answers (P1)"
        );
        // Node 3 does not hold replica 12, and may not send frames on its behalf.
        let conn = cluster.nodes[&3]
            .links()
            .reach(NodeId(1))
            .await
            .expect("it is there");
        let (told, _) = conn.call(vote_call(11), vec![]).await.expect("it answers");
        assert_eq!(told, Reply::Refused(Refused::NotYours));
    });
}

#[test]
fn a_node_that_just_started_grants_no_vote_for_a_lease() {
    once(async || {
        let mut cluster = Cluster::masterless(41).await;
        cluster.put(1, 1, Bytes::new()).await;
        cluster.kill(1).await;
        cluster.start(1).await;
        // Node 2 backs off if it has dialled while node 1 was down.
        for _ in 0..50 {
            if cluster.nodes[&2].links().reach(NodeId(1)).await.is_none() {
                time::sleep(Duration::from_millis(10)).await;
            }
        }
        let conn = cluster.nodes[&2]
            .links()
            .reach(NodeId(1))
            .await
            .expect("it is there");
        let (told, _) = conn.call(vote_call(11), vec![]).await.expect("it answers");
        assert_eq!(
            told,
            Reply::Refused(Refused::JustStarted),
            "it may have promised otherwise (P2)"
        );
        time::sleep(Duration::from_secs(2)).await;
        let conn = cluster.nodes[&2]
            .links()
            .reach(NodeId(1))
            .await
            .expect("it is there");
        let (told, _) = conn.call(vote_call(11), vec![]).await.expect("it answers");
        assert!(
            matches!(told, Reply::Raft(RaftReply::Vote { .. })),
            "{told:?}"
        );
    });
}

#[test]
fn a_copy_of_a_store_is_refused() {
    once(async || {
        let cluster = Cluster::masterless(42).await;
        cluster.put(1, 1, Bytes::new()).await;
        cluster.nodes[&2]
            .links()
            .reach(NodeId(1))
            .await
            .expect("node 1 knows node 2 now");
        let real = cluster.nodes[&2].identity();
        let reached = async |identity: NodeIdentity| {
            let links = Links::new(cluster.fabric.host("copy"), identity, Levels::BUILD);
            links.set_incoming(std::sync::Arc::new(Deaf));
            links.set_address(NodeId(1), &cluster.nodes[&1].address());
            links.reach(NodeId(1)).await.is_some()
        };
        assert!(
            !reached(NodeIdentity {
                store: StoreId(1),
                ..real
            })
            .await,
            "another store (P1)"
        );
        let earlier = BootNumber(real.boot.0 - 1);
        assert!(
            !reached(NodeIdentity {
                boot: earlier,
                ..real
            })
            .await,
            "a rolled back store (P1)"
        );
    });
}

/// P5: the end of an earlier transfer may arrive when a later one has begun.
#[test]
fn a_late_end_makes_no_part_of_a_snapshot_current() {
    once(async || {
        let cluster = Cluster::masterless(43).await;
        cluster.put(1, 1, Bytes::new()).await;
        let links = cluster.nodes[&2].links();
        let conn = links.reach(NodeId(1)).await.expect("it is there");
        let ends = Ends {
            group: GROUP,
            from: ReplicaId(12),
            to: ReplicaId(11),
        };
        let last = Some(log_id(1, 999));
        let meta = SnapshotMeta {
            last_log_id: last,
            ..SnapshotMeta::default()
        };
        let from_leader = Vote::new(0, 12);
        let ask = async |body| {
            let told = conn.call(Call::Raft { ends, body }, vec![]).await;
            told.expect("it answers").0
        };
        let begin = RaftCall::SnapshotBegin {
            from_leader,
            meta: meta.clone(),
        };
        let at = |pieces| Reply::Raft(RaftReply::SnapshotAt(pieces));
        assert_eq!(ask(begin.clone()).await, at(0));
        let piece = SnapshotPiece {
            last,
            number: 0,
            pairs: vec![(Bytes::from_static(b"key"), Bytes::from_static(b"value"))],
            chunks: vec![],
        };
        assert_eq!(ask(RaftCall::SnapshotPiece(piece.clone())).await, at(1));
        let end = |pieces| RaftCall::SnapshotEnd {
            from_leader,
            meta: meta.clone(),
            pieces,
        };
        assert_eq!(ask(end(2)).await, Reply::Refused(Refused::NoReplica));
        let staged = || cluster.nodes[&1].unused_lineages().expect("it is readable");
        assert_eq!(staged().len(), 1);
        // A complete snapshot reaches openraft, which decides whether its sender still leads.
        let told = ask(end(1)).await;
        assert!(
            matches!(told, Reply::Raft(RaftReply::SnapshotDone(_))),
            "{told:?}"
        );
        time::sleep(Duration::from_secs(1)).await;
        assert_eq!(staged().len(), 0, "what nobody wants takes no space");
        // A replica that is destroyed during a transfer leaves nothing behind either.
        assert_eq!(ask(begin).await, at(0));
        assert_eq!(ask(RaftCall::SnapshotPiece(piece)).await, at(1));
        let destroyed = cluster.nodes[&1]
            .destroy_replica(GROUP, ReplicaId(11))
            .await;
        destroyed.expect("the disk works");
        time::sleep(Duration::from_secs(1)).await;
        assert_eq!(staged().len(), 0, "of a replica that is gone");
    });
}

/// A returning node replaces its dead connection, and the state of that connection is dropped.
#[test]
fn closing_a_connection_notifies_its_frame_handler() {
    once(async || {
        let cluster = Cluster::masterless(44).await;
        let counted = std::sync::Arc::new(Counted::default());
        let id = cluster.nodes[&1].identity().cluster;
        let links = Links::outside(cluster.fabric.host("tool"), id, Levels::BUILD);
        links.set_incoming(counted.clone());
        links.set_address(NodeId(1), &cluster.nodes[&1].address());
        let conn = links.reach(NodeId(1)).await.expect("it is there");
        conn.close();
        time::sleep(Duration::from_millis(100)).await;
        assert_eq!(counted.0.load(Ordering::Relaxed), 1);
    });
}

/// Pending requests fail inside `stop`, and their callbacks may request a new connection at once.
#[test]
fn the_callback_of_a_closed_connection_may_reconnect_at_once() {
    once(async || {
        let cluster = Cluster::masterless(45).await;
        let links = cluster.nodes[&1].links().clone();
        let outside = Links::outside(cluster.fabric.host("tool"), links.cluster(), Levels::BUILD);
        outside.set_incoming(std::sync::Arc::new(Deaf));
        outside.set_address(NodeId(1), &cluster.nodes[&1].address());
        let conn = outside.reach(NodeId(1)).await.expect("it is there");
        let (asker, told) = (outside.clone(), std::sync::Arc::new(AtomicU64::new(0)));
        let tell = std::sync::Arc::clone(&told);
        conn.ask(
            Call::Members,
            vec![],
            Box::new(move |_, _| {
                let another = asker.to(NodeId(1));
                tell.fetch_add(1 + u64::from(another.is_some()), Ordering::Relaxed);
            }),
        );
        outside.stop();
        assert_eq!(
            told.load(Ordering::Relaxed),
            1,
            "told once, and no other way"
        );
    });
}

#[derive(Default)]
struct Counted(AtomicU64);

impl polyfs_net::conn::Incoming for Counted {
    fn incoming(
        &self,
        _: &std::sync::Arc<polyfs_net::conn::Conn>,
        _: polyfs_net::wire::Message,
        _: Bytes,
    ) {
    }
    fn closed(&self, _: &std::sync::Arc<polyfs_net::conn::Conn>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Discards every frame.
struct Deaf;

impl polyfs_net::conn::Incoming for Deaf {
    fn incoming(
        &self,
        _: &std::sync::Arc<polyfs_net::conn::Conn>,
        _: polyfs_net::wire::Message,
        _: Bytes,
    ) {
    }
    fn closed(&self, _: &std::sync::Arc<polyfs_net::conn::Conn>) {}
}
