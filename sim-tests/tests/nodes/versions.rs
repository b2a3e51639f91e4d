//! Peers that speak another version of the wire: each is told so, at a node's port and at a waypoint's, and the others
//! are served on. So are those that share no feature level with it; one level in common is enough.

use bytes::Bytes;
use polyfs_node::links::cluster_at;
use polyfs_node::runtime::{FrameReceiver, FrameSender, Listener, Net, Runtime};
use polyfs_node::waypoint;
use polyfs_node::wire::{Dialler, Hello, HelloRefusal, Message, WIRE_VERSION};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::waypoint::{Answer, Request};

use crate::support::world::*;
use crate::support::{Fabric, Machine as Host, once};

const NEWER: u16 = WIRE_VERSION + 1;
const OLDER: u16 = WIRE_VERSION - 1;
/// A release that begins where this one ends, and one that begins after it.
const NEXT: Levels = Levels {
    oldest: Levels::BUILD.newest,
    newest: Level(u16::MAX),
};
const APART: Levels = Levels {
    oldest: Level(Levels::BUILD.newest.0 + 1),
    ..NEXT
};

/// The answer to the first frame of a connection, after which there is nothing more.
async fn told(host: &Host, address: &str, first: Message) -> Message {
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
fn a_node_refuses_other_versions_and_serves_on() {
    once(async {
        let world = World::new(90).await;
        world.put(1, 1, Bytes::new()).await;
        let host = Host::new(&world.fabric, "newer", 1);
        for node in world.nodes.values() {
            let (address, cluster) = (node.address(), node.identity().cluster);
            for version in [NEWER, OLDER, u16::MAX] {
                // The version comes first: a newer one is not judged by what else it says.
                for cluster in [cluster, ClusterId(99)] {
                    let answer = told(&host, &address, hello(version, NEXT, cluster)).await;
                    assert_eq!(
                        answer,
                        Message::Welcome(Err(HelloRefusal::Version(WIRE_VERSION)))
                    );
                }
            }
            for (levels, refusal) in [
                (APART, HelloRefusal::Apart(Levels::BUILD, APART)),
                (NEXT, HelloRefusal::Cluster(cluster)),
            ] {
                let answer =
                    told(&host, &address, hello(WIRE_VERSION, levels, ClusterId(99))).await;
                assert_eq!(answer, Message::Welcome(Err(refusal)));
            }
            assert_eq!(cluster_at(&host, &address).await, Ok(cluster));
        }
        world.put(1, 2, Bytes::new()).await;
        assert_eq!(world.get(1).await, Some(2));
    });
}

#[test]
fn a_waypoint_refuses_other_versions_and_serves_on() {
    once(async {
        let fabric = Fabric::default();
        let door = Host::new(&fabric, "door", 1);
        let address = waypoint::serve(&door, "door:7790", None).await;
        let address = address.expect("the address is free");
        let host = Host::new(&fabric, "newer", 2);
        for version in [NEWER, OLDER, u16::MAX] {
            let answer = told(&host, &address, question(version, NEXT)).await;
            assert_eq!(
                answer,
                Message::Told(Err(HelloRefusal::Version(WIRE_VERSION)))
            );
        }
        let answer = told(&host, &address, question(WIRE_VERSION, APART)).await;
        let refusal = HelloRefusal::Apart(Levels::BUILD, APART);
        assert_eq!(answer, Message::Told(Err(refusal)));
        let answer = told(&host, &address, question(WIRE_VERSION, NEXT)).await;
        assert!(matches!(answer, Message::Told(Ok(_))), "{answer:?}");
        let reply = waypoint::ask(&host, &address, Request::Where).await;
        assert_eq!(reply.expect("it serves on").answer, Answer::JustStarted);
    });
}

/// A listener of a newer version, which refuses whoever comes first.
async fn newer(host: &Host, refuse: fn(HelloRefusal) -> Message) -> String {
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

/// Both versions, and what to do.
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
fn who_is_refused_for_their_version_says_both_and_what_to_do() {
    once(async {
        let fabric = Fabric::default();
        let (them, us) = (
            Host::new(&fabric, "newer", 1),
            Host::new(&fabric, "older", 2),
        );
        let node = newer(&them, |refusal| Message::Welcome(Err(refusal))).await;
        let said = cluster_at(&us, &node).await.expect_err("it is refused");
        names_both(&said.to_string());
        let waypoint = newer(&them, |refusal| Message::Told(Err(refusal))).await;
        let said = waypoint::ask(&us, &waypoint, Request::Where).await;
        names_both(&said.expect_err("it is refused").to_string());
    });
}
