//! Machines that reach each other only through a third node.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use polyfs_access::Access;
use polyfs_access::status::look;
use polyfs_access::tolerance::{Depth, assess};
use polyfs_client::ClientConfig;
use polyfs_model::calls;
use polyfs_net::find::Finder;
use polyfs_net::runtime::{FrameReceiver as _, FrameSender as _, Net as _, Runtime as _};
use polyfs_net::wire::{Dialler, Hello, Message, WIRE_VERSION};
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::Levels;
use polyfs_schema::messages::RefusalReason;
use polyfs_schema::place::Ino;
use polyfs_schema::relay::{Endpoint, TunnelId, TunnelMessage};
use polyfs_schema::security::{Principal, PublicKey};
use polyfs_schema::vfs::{Call, LockKind, LockOwner, LockRange, Reply};

use crate::nodes::support::cluster::{Cluster, address, name};
use crate::nodes::support::masterless::GROUP;
use crate::nodes::support::mount::{Mount, read_write};
use crate::nodes::support::{each, once, sample, time};

/// The longest call while one link is broken.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Longer than a session.
const FAULT_TIME: Duration = Duration::from_secs(15);
const WHOLE_FILE: LockRange = calls::range(0, u64::MAX, LockKind::Exclusive);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Drops,
    OneWay,
    Rejects,
    DropsLargePackets,
    Flaps,
}

const FAULTS: [Fault; 5] = [
    Fault::Drops,
    Fault::OneWay,
    Fault::Rejects,
    Fault::DropsLargePackets,
    Fault::Flaps,
];

async fn sleep_ms(millis: u64) {
    time::sleep(Duration::from_millis(millis)).await;
}

async fn grown(seed: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::bootstrap(seed).await;
    for _ in 1..nodes {
        cluster.join().await;
    }
    cluster
        .until_ok(usize::try_from(nodes).expect("the cluster is small"))
        .await;
    cluster
}

/// Returns at once, except that flapping takes [`FAULT_TIME`].
async fn break_link(cluster: &Cluster, one: &str, other: &str, fault: Fault) {
    let (fabric, began) = (&cluster.fabric, time::Instant::now());
    let (network, a, b) = (fabric.network(), fabric.machine(one), fabric.machine(other));
    match fault {
        Fault::Drops => network.partition(&[&a], &[&b]),
        Fault::OneWay => network.one_way(&a, &b),
        Fault::Rejects => {
            network.break_between(&a, &b);
            network.reject_between(&a, &b);
        }
        Fault::DropsLargePackets => network.set_frame_limit(&a, &b, Some(1_400)),
        Fault::Flaps => {
            while began.elapsed() < FAULT_TIME {
                network.partition(&[&a], &[&b]);
                sleep_ms(100 + fabric.host(one).random() % 2_500).await;
                network.heal_between(&a, &b);
                sleep_ms(100 + fabric.host(one).random() % 5_000).await;
            }
        }
    }
}

fn relay_between(cluster: &Cluster, one: u64, other: u64) -> Option<NodeId> {
    let conn = cluster.nodes[&one].links().to(NodeId(other));
    conn.expect("they are connected").relay()
}

async fn outsider(cluster: &Cluster, machine: &str, through: u64) -> Access<SimRuntime> {
    let host = cluster.fabric.host(machine);
    let finder = Finder::nodes(host.clone(), vec![address(through)]);
    Access::outside(host, finder).await.expect("it connects")
}

async fn mount_outside(cluster: &Cluster, machine: &str, through: u64) -> Mount {
    let config = ClientConfig {
        volume: "default".into(),
        read_only: false,
        write_back_bytes_max: 64 << 20,
    };
    let access = outsider(cluster, machine, through).await;
    let opened = polyfs_driver::open_through(access, config).await;
    let (client, root) = opened.expect("it mounts");
    Mount { client, root }
}

/// Creates a file and locks it.
async fn lock(mount: &Mount, name: String) -> Ino {
    mount.write(mount.root, &name, b"locked").await;
    let (dir, name) = (mount.root, name.into());
    let Ok(Reply::Attr(attr)) = mount.call(Call::Lookup { dir, name }).await else {
        panic!("the file exists")
    };
    let (ino, flags) = (attr.ino, read_write());
    mount
        .call(Call::Open { ino, flags })
        .await
        .expect("the file exists");
    let call = calls::set_lock(ino, LockOwner(1), WHOLE_FILE, false);
    mount.call(call).await.expect("nobody else holds it");
    ino
}

/// Writes and reads on every mount during `faults`, while each holds a lock. Returns the longest write and read of a file.
async fn work_during(mounts: &[Mount], faults: impl Future<Output = ()>) -> Duration {
    let mut locked = Vec::new();
    for (number, mount) in mounts.iter().enumerate() {
        locked.push(lock(mount, format!("lock {number}")).await);
    }
    let began = time::Instant::now();
    let work = async |(number, mount): (usize, &Mount)| {
        let (mut longest, mut round) = (Duration::ZERO, 0_u8);
        while began.elapsed() < FAULT_TIME {
            round += 1;
            let (name, started) = (format!("{number}-{round}"), time::Instant::now());
            let content = vec![round; [100, 70_000, 300_000][usize::from(round % 3)]];
            mount.write(mount.root, &name, &content).await;
            let reader = &mounts[(number + 1) % mounts.len()];
            assert!(reader.read_only(mount.root, &name).await == content);
            longest = longest.max(started.elapsed());
            sleep_ms(500).await;
        }
        longest
    };
    let (longest, ()) = join(join_all(mounts.iter().enumerate().map(work)), faults).await;
    for (number, ino) in locked.into_iter().enumerate() {
        let (owner, lock) = (LockOwner(2), WHOLE_FILE);
        let tested = mounts[(number + 1) % mounts.len()].call(Call::TestLock { ino, owner, lock });
        let tested = tested.await;
        assert!(matches!(tested, Ok(Reply::Lock(Some(_)))), "{tested:?}");
    }
    longest.into_iter().max().expect("there are mounts")
}

/// The number of nodes and the broken links of each incomplete graph in which all pairs are within two hops.
fn graphs() -> Vec<(u64, Vec<(u64, u64)>)> {
    let mut all = Vec::new();
    for nodes in 3..=5 {
        let pairs = Vec::from_iter((1..=nodes).flat_map(|b| (1..b).map(move |a| (a, b))));
        for mask in 1..1_u32 << pairs.len() {
            let chosen = pairs.iter().enumerate().filter(|it| mask >> it.0 & 1 == 1);
            let broken = Vec::from_iter(chosen.map(|it| *it.1));
            let works = |a: u64, b: u64| a != b && !broken.contains(&(a.min(b), a.max(b)));
            let has_relay = |&(a, b): &(u64, u64)| (1..=nodes).any(|c| works(a, c) && works(c, b));
            if broken.iter().all(has_relay) {
                all.push((nodes, broken));
            }
        }
    }
    all
}

#[test]
fn no_call_fails_and_no_lock_is_lost_if_all_pairs_are_within_two_hops() {
    let count = graphs().len() as u64;
    assert_eq!(count, 3 + 25 + 367);
    each(sample(0..count, 4), async move |seed| {
        // The stride has no factor in common with the count, and spreads a sample over the sizes.
        let index = usize::try_from(seed * 137 % count).unwrap();
        let (nodes, broken) = graphs().swap_remove(index);
        let cluster = grown(seed, nodes).await;
        let mounts = join_all((1..=nodes).map(|node| cluster.mount(node))).await;
        let draw = || usize::try_from(cluster.fabric.host("m1").random() % 10).unwrap();
        let faults = Vec::from_iter(broken.iter().map(|&(a, b)| match draw() {
            drawn @ ..5 => (name(a), name(b), FAULTS[drawn]),
            drawn => (name(b), name(a), FAULTS[drawn - 5]),
        }));
        println!("seed {seed}: {nodes} nodes, {faults:?}");
        let broken_links = faults
            .iter()
            .map(|it| break_link(&cluster, &it.0, &it.1, it.2));
        let longest = work_during(&mounts, async { drop(join_all(broken_links).await) }).await;
        // A relay may learn only from a tunnel that its own link drops large packets.
        let limit = PAUSE_MAX * u32::try_from(broken.len().min(3)).unwrap();
        assert!(longest <= limit, "seed {seed}: {longest:?}");
    });
}

#[test]
fn a_mount_that_loses_only_the_leader_goes_on_and_returns() {
    each(0..5, async |seed| {
        let (cluster, fault) = (grown(seed, 3).await, FAULTS[usize::try_from(seed).unwrap()]);
        let leader = cluster.leader(GroupId::MASTER).unwrap();
        let laptop = mount_outside(&cluster, "laptop", leader).await;
        let mounts = [laptop, cluster.mount(leader).await];
        let node = name(leader);
        let longest = work_during(&mounts, break_link(&cluster, "laptop", &node, fault)).await;
        assert!(longest <= PAUSE_MAX, "{fault:?}: {longest:?}");
        let relayed = || cluster.nodes[&leader].links().routes(false, None).relayed;
        if !matches!(fault, Fault::Flaps) {
            let client = Endpoint::Client(cluster.fabric.ip("laptop").to_string());
            assert!(relayed().iter().map(|it| &it.0).eq([&client]), "{fault:?}");
        }
        let (fabric, network) = (&cluster.fabric, cluster.fabric.network());
        network.heal();
        network.set_frame_limit(&fabric.machine("laptop"), &fabric.machine(&node), None);
        sleep_ms(25_000).await;
        assert!(relayed().is_empty(), "{fault:?}");
    });
}

/// Its heartbeats and appends are small and still arrive. Only its responses to reads are lost, or the writes that it should
/// get, on whichever connection carries them. The larger clusters have more nodes than a search asks.
#[test]
fn a_leader_that_loses_large_packets_is_replaced() {
    each(0..6, async |seed| {
        let (nodes, is_outgoing) = ([12, 5, 9][(seed % 3) as usize], seed % 2 == 0);
        let cluster = grown(seed, nodes).await;
        let writer = mount_outside(&cluster, "writer", 1).await;
        let reader = mount_outside(&cluster, "reader", 1).await;
        let mut content = vec![1; 3_000];
        writer.write(writer.root, "log", &content).await;
        let leader = cluster.leader(GroupId(1)).unwrap();
        let others = (1..=nodes).filter(|it| *it != leader).map(name);
        for other in others.chain(["writer".into(), "reader".into()]) {
            let [from, to] = match is_outgoing {
                true => [name(leader), other],
                false => [other, name(leader)],
            };
            break_link(&cluster, &from, &to, Fault::DropsLargePackets).await;
        }
        let changed = if is_outgoing { 24 } else { content.len() };
        for round in 2..10 {
            let began = time::Instant::now();
            content[..changed].fill(round);
            writer.overwrite("log", 0, &content[..changed]).await;
            assert!(reader.read_only(reader.root, "log").await == content);
            let took = began.elapsed();
            assert!(took <= PAUSE_MAX, "seed {seed}: calls waited for {took:?}");
        }
        assert_ne!(cluster.leader(GroupId(1)), Some(leader));
    });
}

#[test]
fn a_command_names_the_relay_and_does_not_let_it_stop() {
    once(async || {
        let cluster = grown(1, 3).await;
        break_link(&cluster, "m1", "m2", Fault::Drops).await;
        break_link(&cluster, "m1", "tool", Fault::Drops).await;
        sleep_ms(5_000).await;
        let access = outsider(&cluster, "tool", 2).await;
        let view = look(&access).await;
        let tolerance = assess(&access, &view, Depth::Quick).await.tolerance;
        let [pair] = tolerance.relayed() else {
            panic!("{tolerance:?}")
        };
        let (node, peer) = (NodeId(1), Endpoint::Node(NodeId(2)));
        assert_eq!(
            (pair.node, &pair.peer, pair.relay),
            (node, &peer, NodeId(3))
        );
        let peer = NodeId(2);
        assert_eq!(
            [1, 2, 3].map(|node| tolerance.check(&[NodeId(node)])),
            [
                Ok(()),
                Ok(()),
                Err(RefusalReason::StopsSoleRelay { node, peer })
            ]
        );
    });
}

#[test]
fn nodes_behind_nat_are_reached_through_their_own_connections() {
    once(async || {
        let mut cluster = grown(2, 3).await;
        let (fabric, network) = (cluster.fabric.clone(), cluster.fabric.network());
        for hidden in ["m1", "m2"] {
            for other in ["m1", "m2", "m3", "tool"]
                .into_iter()
                .filter(|it| *it != hidden)
            {
                network.reject_dials(&fabric.machine(other), &fabric.machine(hidden));
                fabric.cut(other, hidden, false);
            }
        }
        cluster.kill(3).await;
        sleep_ms(3_000).await;
        cluster.start(3).await;
        cluster.until_ok(3).await;
        let mounts = join_all([1, 2, 3].map(|node| cluster.mount(node))).await;
        assert!(work_during(&mounts, async {}).await <= PAUSE_MAX);
        let access = outsider(&cluster, "tool", 3).await;
        for (node, relay) in [(1, Some(NodeId(3))), (3, None)] {
            assert!(access.members_of(NodeId(node)).await.is_some());
            let conn = cluster.nodes[&2].links().reach(NodeId(node)).await;
            assert_eq!(conn.expect("it connects").relay(), relay);
        }
    });
}

/// Three nodes with one group, its leader, the follower that has lost the link to it, and their relay.
async fn relayed_follower(seed: u64) -> (Cluster, [u64; 3]) {
    let cluster = Cluster::masterless(seed).await;
    cluster.put(1, 1, Bytes::new()).await;
    cluster.converge().await;
    let leader = cluster.leader(GROUP).expect("it has responded");
    let (follower, relay) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let fault = [Fault::Drops, Fault::Rejects][usize::from(seed % 2 == 1)];
    break_link(&cluster, &name(leader), &name(follower), fault).await;
    sleep_ms(4_000).await;
    assert_eq!(cluster.leader(GROUP), Some(leader));
    assert_eq!(
        relay_between(&cluster, follower, leader),
        Some(NodeId(relay))
    );
    (cluster, [leader, follower, relay])
}

#[test]
fn a_killed_leader_behind_a_relay_is_replaced_as_fast() {
    each(0..2, async |seed| {
        let (mut cluster, [leader, ..]) = relayed_follower(seed).await;
        cluster.put(1, 2, Bytes::new()).await;
        let killed = time::Instant::now();
        cluster.kill(leader).await;
        time::sleep_until(killed + Duration::from_millis(550)).await;
        assert!(cluster.leader(GROUP).is_some(), "seed {seed}");
    });
}

#[test]
fn the_death_of_a_relay_does_not_look_like_the_peers() {
    each(0..2, async |seed| {
        let (mut cluster, [leader, follower, relay]) = relayed_follower(seed).await;
        let process = cluster.nodes[&leader].identity();
        cluster.kill(relay).await;
        for _ in 0..100 {
            assert!(!cluster.nodes[&follower].links().seems_exited(process));
            sleep_ms(50).await;
        }
    });
}

#[test]
fn a_token_neither_vouches_for_others_nor_acts_as_a_node_nor_reaches_strangers() {
    once(async || {
        let cluster = Cluster::masterless(1).await;
        let (fabric, network) = (&cluster.fabric, cluster.fabric.network());
        for node in 1..=3 {
            network.set_principal(&fabric.machine(&name(node)), Principal::Cluster);
            fabric.cut(&name(node), &name(node % 3 + 1), false);
        }
        let token = Principal::Token(PublicKey([1; 32]));
        network.set_principal(&fabric.machine("guest"), token);
        sleep_ms(2_000).await;
        let hello = |from| {
            Message::Hello(Hello {
                version: WIRE_VERSION,
                cluster: cluster.nodes[&1].identity().cluster,
                expects: None,
                from,
                levels: Levels::BUILD,
                level: None,
            })
            .frame(vec![])
        };
        let host = fabric.host("guest");
        let (mut sender, mut receiver) = host.net().dial(&address(1)).await.unwrap();
        sender.send(vec![hello(Dialler::Mount)]).await.unwrap();
        receiver.receive().await.unwrap();
        let mut exchange = async |id, body, payload| {
            let id = TunnelId(id);
            let frame = Message::Tunnel { id, body }.frame(payload);
            sender.send(vec![frame]).await.unwrap();
            loop {
                let (message, _) = Message::of(receiver.receive().await.unwrap()).unwrap();
                if let Message::Tunnel { id: of, body } = message
                    && of == id
                {
                    return body;
                }
            }
        };
        let (origin, principal) = (Endpoint::Node(NodeId(3)), Principal::Cluster);
        let forged = TunnelMessage::Incoming { origin, principal };
        assert_eq!(exchange(1, forged, vec![]).await, TunnelMessage::Close);
        let open = |node| TunnelMessage::Open { to: NodeId(node) };
        assert_eq!(
            exchange(2, open(9), vec![]).await,
            TunnelMessage::Unreachable
        );
        let node = Dialler::Node(cluster.nodes[&3].identity());
        for (id, from, is_welcome) in [(3, node, false), (4, Dialler::Mount, true)] {
            let opened = exchange(id, open(2), vec![]).await;
            assert_eq!(opened, TunnelMessage::Opened { principal });
            let header = hello(from).header;
            let header_bytes = u32::try_from(header.len()).unwrap();
            let response = exchange(id, TunnelMessage::Frame { header_bytes }, vec![header]).await;
            assert_eq!(response != TunnelMessage::Close, is_welcome);
        }
    });
}
