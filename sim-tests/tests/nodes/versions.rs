//! Nodes and waypoints refuse peers with another wire version or no common feature level, and keep serving the others.
//! One common level is enough.

use bytes::Bytes;
use polyfs_net::links::cluster_at;
use polyfs_net::runtime::{FrameReceiver, FrameSender, Listener, Net, Runtime};
use polyfs_net::waypoint;
use polyfs_net::wire::{Dialler, Hello, HelloRefusal, Message, WIRE_VERSION};
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::ClusterId;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::waypoint::{Answer, Request};

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::{Fabric, once};

const NEWER: u16 = WIRE_VERSION + 1;
const OLDER: u16 = WIRE_VERSION - 1;
/// A release whose oldest level is this one's newest, and one with no level in common.
const NEXT: Levels = Levels {
    oldest: Levels::BUILD.newest,
    newest: Level(u16::MAX),
};
const APART: Levels = Levels {
    oldest: Level(Levels::BUILD.newest.0 + 1),
    ..NEXT
};

/// The response to the first frame of a connection, which must then be closed.
async fn told(host: &SimRuntime, address: &str, first: Message) -> Message {
    let (mut sender, mut receiver) = host.net().dial(address).await.expect("it listens");
    let sent = sender.send(vec![first.frame(vec![])]).await;
    sent.expect("it takes a frame");
    let frame = receiver.receive().await.expect("it answers");
    let more = receiver.receive().await;
    assert!(more.is_err(), "the connection goes on: {more:?}");
    Message::of(frame).expect("it is a message").0
}

fn hello(version: u16, levels: Levels, cluster: ClusterId) -> Message {
    Message::Hello(Hello {
        version,
        cluster,
        expects: None,
        from: Dialler::Mount,
        levels,
        level: None,
    })
}

fn question(version: u16, levels: Levels) -> Message {
    let request = Request::Where;
    Message::Ask {
        version,
        levels,
        request,
    }
}

#[test]
fn a_node_refuses_other_versions_and_keeps_serving() {
    once(async || {
        let cluster = Cluster::masterless(90).await;
        cluster.put(1, 1, Bytes::new()).await;
        let host = cluster.fabric.host("newer");
        for node in cluster.nodes.values() {
            let (address, cluster) = (node.address(), node.identity().cluster);
            for version in [NEWER, OLDER, u16::MAX] {
                // The version is checked before any other field.
                for cluster in [cluster, ClusterId(99)] {
                    let answer = told(&host, &address, hello(version, NEXT, cluster)).await;
                    assert_eq!(
                        answer,
                        Message::Welcome(Err(HelloRefusal::Version(WIRE_VERSION)))
                    );
                }
            }
            for (levels, refusal) in [
                (
                    APART,
                    HelloRefusal::Apart(Levels::BUILD.with_older(), APART),
                ),
                (NEXT, HelloRefusal::Cluster(cluster)),
            ] {
                let answer =
                    told(&host, &address, hello(WIRE_VERSION, levels, ClusterId(99))).await;
                assert_eq!(answer, Message::Welcome(Err(refusal)));
            }
            assert_eq!(cluster_at(&host, &address).await, Ok(cluster));
        }
        cluster.put(1, 2, Bytes::new()).await;
        assert_eq!(cluster.get(1).await, Some(2));
    });
}

#[test]
fn a_waypoint_refuses_other_versions_and_keeps_serving() {
    once(async || {
        let fabric = Fabric::default();
        let door = fabric.host("door");
        let address = polyfs_server::waypoint::serve(&door, "door:7790", None).await;
        let address = address.expect("the address is free");
        let host = fabric.host("newer");
        for version in [NEWER, OLDER, u16::MAX] {
            let answer = told(&host, &address, question(version, NEXT)).await;
            assert_eq!(
                answer,
                Message::Told(Err(HelloRefusal::Version(WIRE_VERSION)))
            );
        }
        let answer = told(&host, &address, question(WIRE_VERSION, APART)).await;
        let refusal = HelloRefusal::Apart(Levels::BUILD.with_older(), APART);
        assert_eq!(answer, Message::Told(Err(refusal)));
        let answer = told(&host, &address, question(WIRE_VERSION, NEXT)).await;
        assert!(matches!(answer, Message::Told(Ok(_))), "{answer:?}");
        let reply = waypoint::ask(&host, &address, Request::Where).await;
        assert_eq!(reply.expect("it serves on").answer, Answer::JustStarted);
    });
}

/// A listener of a newer version, which refuses its first connection.
async fn newer(host: &SimRuntime, refuse: fn(HelloRefusal) -> Message) -> String {
    let mut listener = host.net().listen("newer:0").await.expect("it is free");
    let address = listener.address();
    host.spawn(async move {
        let (mut sender, mut receiver, _) = listener.accept().await.expect("somebody comes");
        receiver.receive().await.expect("they say something");
        let refusal = refuse(HelloRefusal::Version(NEWER));
        let sent = sender.send(vec![refusal.frame(vec![])]).await;
        sent.expect("they listen");
    });
    address
}

/// Asserts that a message names both versions and the fix.
fn names_both(said: &str) {
    for word in [
        "wire version",
        &NEWER.to_string(),
        &WIRE_VERSION.to_string(),
        "upgrade the older one",
    ] {
        assert!(said.contains(word), "{word:?} is not in {said:?}");
    }
}

#[test]
fn a_version_refusal_names_both_versions_and_the_fix() {
    once(async || {
        let fabric = Fabric::default();
        let (them, us) = (fabric.host("newer"), fabric.host("older"));
        let node = newer(&them, |refusal| Message::Welcome(Err(refusal))).await;
        let said = cluster_at(&us, &node).await.expect_err("it is refused");
        names_both(&said.to_string());
        let waypoint = newer(&them, |refusal| Message::Told(Err(refusal))).await;
        let said = waypoint::ask(&us, &waypoint, Request::Where).await;
        names_both(&said.expect_err("it is refused").to_string());
    });
}
