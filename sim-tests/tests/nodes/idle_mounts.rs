//! What an idle mount sends, and that its silence delays no other mount.

use std::time::Duration;

use polyfs_access::{Access, volume};
use polyfs_client::port::{Input, MessageId, Output};
use polyfs_client::{Client, ClientConfig};
use polyfs_master::entry::Entry;
use polyfs_model::calls;
use polyfs_net::find::Finder;
use polyfs_net::frame::PREFIX_BYTES;
use polyfs_net::wire::Message;
use polyfs_region::orphan;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::attr::Attr;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::level::Levels;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::request::Space;
use polyfs_schema::time::Now;
use polyfs_schema::vfs::{Call, OpenFlags, Reply};
use polyfs_schema::volume::VolumeOptions;

use crate::nodes::support::cluster::{Cluster, address, name};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{each, once, time};

/// A mount is dormant this long after it has closed its last file.
const SETTLING: Duration = Duration::from_secs(20);

fn config() -> ClientConfig {
    ClientConfig {
        volume: "default".into(),
        read_only: false,
        write_back_bytes_max: 64 << 20,
    }
}

async fn cluster_of(nodes: usize, seed: u64, levels: Levels) -> Cluster {
    let mut cluster = Cluster::bootstrap_with_levels(seed, levels).await;
    if nodes >= 7 {
        // The counts of connections assume three replicas of the metadata.
        let (name, value) = ("replicas".into(), "3".into());
        cluster.propose(Entry::Set { name, value }).await;
    }
    for _ in 1..nodes {
        cluster.join().await;
    }
    if nodes > 1 {
        cluster.until_ok(nodes).await;
    }
    cluster
}

async fn connect(cluster: &Cluster, machine: &str) -> Access<SimRuntime> {
    let host = cluster.fabric.host(machine);
    let finder = Finder::nodes(host.clone(), vec![address(1)]);
    let access = Access::outside(host, finder).await;
    let access = access.expect("the cluster is there");
    access.await_level().await;
    access
}

/// A mount on a machine of its own, which has written one file of that name.
async fn used_mount(cluster: &Cluster, machine: &str) -> (Mount, Access<SimRuntime>) {
    let access = connect(cluster, machine).await;
    let opened = polyfs_driver::open_through(access.clone(), config()).await;
    let (client, root) = opened.expect("it mounts");
    let mount = Mount { client, root };
    mount.write(root, machine, b"small").await;
    (mount, access)
}

async fn bytes_during(cluster: &Cluster, machine: &str, work: impl Future<Output = ()>) -> u64 {
    let before = cluster.fabric.bytes_sent(machine);
    work.await;
    cluster.fabric.bytes_sent(machine) - before
}

async fn bytes_in(cluster: &Cluster, machine: &str, seconds: u64) -> u64 {
    bytes_during(cluster, machine, time::sleep(Duration::from_secs(seconds))).await
}

async fn renew(access: &Access<SimRuntime>) {
    let session = SessionId(1);
    let reply = access
        .ask_master(MasterRequest::RenewWithSettings { session })
        .await;
    assert!(
        matches!(reply, Some(MasterReply::RenewedWithSettings { .. })),
        "{reply:?}"
    );
}

/// The region that holds an inode.
fn region_of(cluster: &Cluster, ino: Ino) -> RegionLine {
    let master = cluster.leader(GroupId::MASTER).expect("it is led");
    let (_, lines) = cluster.state(master).map_since(0);
    let holds = |line: &RegionLine| line.space == Space::Meta && line.places.contains(ino.place());
    (lines.into_iter().find(holds)).expect("regions tile the places")
}

/// The region that holds the volume's root, and the node that leads it.
fn root_leader(cluster: &Cluster) -> (GroupId, u64) {
    let group = region_of(cluster, VolumeId::DEFAULT.root()).group;
    (group, cluster.leader(group).expect("it is led"))
}

#[test]
fn a_dormant_mount_sends_one_renewal_every_two_seconds() {
    once(async || {
        let cluster = cluster_of(3, 1, Levels::BUILD).await;
        let (mount, access) = used_mount(&cluster, "idle").await;
        time::sleep(SETTLING).await;
        // Each end of a connection in use measures its round trip every 2 s, so a renewal may come with a ping each way.
        let pings = [Message::Ping, Message::Ack { arrived: u64::MAX }];
        let pings: usize = pings
            .iter()
            .map(|it| PREFIX_BYTES + it.frame(vec![]).header.len())
            .sum();
        renew(&access).await;
        let renewal = bytes_during(&cluster, "idle", renew(&access)).await;
        let exchange = renewal + pings as u64;
        for _ in 0..10 {
            let bytes = bytes_in(&cluster, "idle", 2).await;
            assert!((renewal..=exchange).contains(&bytes), "{bytes} bytes");
        }
        // Every 40 s it also sends a frame to each replica, and requests the member list.
        let bytes = bytes_in(&cluster, "idle", 120).await;
        println!("{renewal} bytes per renewal, {bytes} in two minutes");
        assert!(bytes <= (60 + 3 * 4) * exchange, "{bytes} bytes");
        assert_eq!(mount.read(mount.root, "idle").await, b"small"[..]);
    });
}

#[test]
fn a_mount_with_an_open_file_renews_its_leases() {
    once(async || {
        let cluster = cluster_of(1, 1, Levels::BUILD).await;
        let (mount, _) = used_mount(&cluster, "idle").await;
        let (dir, name) = (mount.root, "idle".into());
        let Ok(Reply::Attr(attr)) = mount.call(Call::Lookup { dir, name }).await else {
            panic!("the file exists")
        };
        let flags = OpenFlags {
            read: true,
            ..OpenFlags::default()
        };
        mount
            .call(Call::Open {
                ino: attr.ino,
                flags,
            })
            .await
            .expect("it opens");
        time::sleep(SETTLING).await;
        for _ in 0..10 {
            let frame = bytes_during(&cluster, "idle", time::sleep(Duration::from_millis(600)));
            assert!(frame.await > 0, "no lease frame");
        }
    });
}

#[test]
fn a_dormant_mount_sees_changes_and_delays_none() {
    once(async || {
        let cluster = cluster_of(3, 2, Levels::BUILD).await;
        let (idle, _) = used_mount(&cluster, "idle").await;
        assert_eq!(idle.names(idle.root).await, 1);
        time::sleep(SETTLING).await;
        let began = time::Instant::now();
        let (other, _) = used_mount(&cluster, "other").await;
        other.append_shared(other.root, "idle", b" and more").await;
        assert!(
            began.elapsed() < Duration::from_millis(400),
            "{:?}",
            began.elapsed()
        );
        assert_eq!(idle.names(idle.root).await, 2);
        assert_eq!(idle.read(idle.root, "idle").await, b"small and more"[..]);
    });
}

/// A new leader waits at least a second for a session that does not reassert its leases.
#[test]
fn a_new_leader_does_not_wait_for_a_dormant_mount() {
    each(0..4, async |case| {
        let mut cluster = cluster_of(3, case, Levels::BUILD).await;
        let (_idle, _) = used_mount(&cluster, "idle").await;
        let (other, _) = used_mount(&cluster, "other").await;
        time::sleep(SETTLING).await;
        let (group, old) = root_leader(&cluster);
        let follower = old % 3 + 1;
        let inside = cluster.mount(follower % 3 + 1).await;
        inside.make_dir("by a mount inside a node").await;
        time::sleep(SETTLING).await;
        assert_eq!(cluster.leader(group), Some(old));
        if case == 3 {
            // The restarted node has lost its routes.
            cluster.kill(follower).await;
            cluster.start(follower).await;
            time::sleep(Duration::from_secs(3)).await;
        }
        match case {
            0 => cluster.kill(old).await,
            1 => cluster.fabric.freeze(&name(old)),
            _ => {
                let replica = |node| {
                    cluster.nodes[&node]
                        .replica(group)
                        .expect("each node has one")
                };
                let raft = replica(old).raft();
                raft.trigger()
                    .transfer_leader(replica(follower).id().0)
                    .await
                    .expect("it runs");
            }
        }
        // The call also needs the master, whose election may come later than that of a quiescent region.
        let is_led = |group| cluster.leader(group).is_some_and(|leader| leader != old);
        let began = time::Instant::now();
        while !is_led(group) || case < 2 && !is_led(GroupId::MASTER) {
            assert!(began.elapsed().as_secs() < 30, "case {case}: no new leader");
            time::sleep(Duration::from_millis(10)).await;
        }
        let elected = time::Instant::now();
        other.make_dir("after").await;
        let waited = elected.elapsed();
        println!("case {case}: {waited:?}");
        assert!(
            waited < Duration::from_millis(700),
            "case {case}: the leader waited for a dormant mount, {waited:?}"
        );
    });
}

#[test]
fn a_mount_connects_on_demand_and_closes_unused_connections() {
    once(async || {
        let cluster = cluster_of(9, 3, Levels::BUILD).await;
        let (mount, access) = used_mount(&cluster, "idle").await;
        let connections = || access.links().reached().len();
        // The node that it asked first, the master, and the replicas of the root's region.
        assert!(connections() <= 5, "{} connections", connections());
        let content = vec![7; 300_000];
        mount.write(mount.root, "large", &content).await;
        for node in 1..=9 {
            access.keep_connected(NodeId(node));
        }
        time::sleep(Duration::from_secs(1)).await;
        assert_eq!(connections(), 9);
        time::sleep(Duration::from_secs(150)).await;
        assert!(connections() <= 4, "{} connections", connections());
        assert_eq!(mount.read(mount.root, "large").await, content);
    });
}

/// A mkdir in the root reserves its number in a random region, which the mount need not use otherwise.
#[test]
fn a_dormant_mount_keeps_no_deleted_file() {
    once(async || {
        let cluster = cluster_of(9, 6, Levels::BUILD).await;
        let mut mounts = Vec::new();
        let (dir, access) = loop {
            let machine = format!("idle{}", mounts.len());
            let (mount, access) = used_mount(&cluster, &machine).await;
            let dir = mount.make_dir(&format!("of {machine}")).await;
            mounts.push(mount);
            if region_of(&cluster, dir).group != root_leader(&cluster).0 {
                break (dir, access);
            }
        };
        time::sleep(Duration::from_secs(150)).await;
        for place in region_of(&cluster, dir).replicas {
            assert!(
                access.links().reaches(place.node),
                "a dormant mount keeps no route to {place:?}"
            );
        }
        let (other, _) = used_mount(&cluster, "other").await;
        other.write(dir, "deleted", b"small").await;
        let name = "deleted".into();
        let deleted = other.call(Call::Unlink { dir, name }).await;
        deleted.expect("the file exists");
        time::sleep(SETTLING).await;
        let region = region_of(&cluster, dir);
        for place in region.replicas {
            let replica = cluster.nodes[&place.node.0].replica(region.group);
            let replica = replica.expect("the cluster is at rest");
            let kept = replica.state().read(|state| orphan::list(state, 1));
            assert_eq!(kept, Ok(vec![]), "a dormant mount keeps a file");
        }
    });
}

#[test]
fn deleted_files_are_kept_only_for_mounts_of_their_volume() {
    once(async || {
        let cluster = cluster_of(1, 6, Levels::BUILD).await;
        let admin = Access::inside(cluster.nodes[&1].clone());
        let group = root_leader(&cluster).0;
        let mut bystanders = Vec::new();
        for number in 0..6 {
            let name = format!("v{number}");
            let created = volume::create(&admin, &name, &VolumeOptions::default()).await;
            created.expect("the cluster is up");
            let mount = cluster.mount_volume(1, &name).await;
            mount.write(mount.root, "f", b"small").await;
            bystanders.push(mount);
        }
        bystanders.retain(|it| region_of(&cluster, it.root).group == group);
        assert!(!bystanders.is_empty());
        let (writer, reader) = (cluster.mount(1).await, cluster.mount(1).await);
        let dir = writer.root;
        let mut holders = Vec::new();
        for name in ["first", "second"] {
            writer.write(dir, name, b"small").await;
            let found = reader
                .call(Call::Lookup {
                    dir,
                    name: name.into(),
                })
                .await;
            let Ok(Reply::Attr(Attr { ino, .. })) = found else {
                panic!("{found:?}");
            };
            let flags = OpenFlags {
                read: true,
                ..OpenFlags::default()
            };
            let Ok(Reply::Opened(handle)) = reader.call(Call::Open { ino, flags }).await else {
                panic!("the file does not open");
            };
            let deleted = writer
                .call(Call::Unlink {
                    dir,
                    name: name.into(),
                })
                .await;
            deleted.expect("the file exists");
            let replica = cluster.nodes[&1]
                .replica(group)
                .expect("it has every replica");
            let orphans = || {
                replica
                    .state()
                    .read(|state| orphan::list(state, 9))
                    .unwrap()
            };
            holders.push(orphans().iter().map(|(_, all)| all.len()).sum::<usize>());
            time::sleep(SETTLING).await;
            assert_eq!(orphans().len(), 1, "an open file was freed");
            reader
                .call(calls::release((ino, handle)))
                .await
                .expect("it closes");
            time::sleep(SETTLING).await;
            assert_eq!(orphans(), []);
        }
        assert_eq!(holders, [2 + bystanders.len(), 2]);
    });
}

#[test]
fn renewals_share_the_heartbeats_that_confirm_the_master() {
    once(async || {
        let cluster = cluster_of(3, 4, Levels::BUILD).await;
        let (_mount, access) = used_mount(&cluster, "idle").await;
        time::sleep(SETTLING).await;
        let master = cluster.leader(GroupId::MASTER).expect("it is led");
        let follower = name(master % 3 + 1);
        let bytes_for = async |count: u64| {
            let renewals = (0..count).map(async |nth| {
                time::sleep(Duration::from_millis(nth * 1000 / count)).await;
                renew(&access).await;
            });
            let all = async { drop(futures::future::join_all(renewals).await) };
            bytes_during(&cluster, &follower, all).await
        };
        let (few, many) = (bytes_for(20).await, bytes_for(500).await);
        println!("a follower sent {few} bytes for 20 renewals, and {many} for 500");
        assert!(many < 2 * few, "{few} and {many} bytes");
    });
}

#[test]
fn the_master_sends_only_the_regions_that_changed() {
    once(async || {
        let mut cluster = cluster_of(1, 5, Levels::BUILD).await;
        let (name, value) = ("replicas".into(), "1".into());
        cluster.propose(Entry::Set { name, value }).await;
        let node = NodeId(cluster.join().await);
        let access = connect(&cluster, "tool").await;
        let since =
            async |version| match access.ask_master(MasterRequest::MapSince { version }).await {
                Some(MasterReply::Map { version, lines }) => {
                    (version, Vec::from_iter(lines.iter().map(|line| line.group)))
                }
                other => panic!("{other:?}"),
            };
        time::sleep(SETTLING).await;
        let (version, all) = since(0).await;
        assert_eq!(all.len(), 4);
        assert_eq!(since(version).await, (version, vec![]));
        assert_eq!(since(version + 1).await, (version, all));
        let (_, lines) = cluster.state(1).map_since(0);
        let is_elsewhere = |line: &&RegionLine| line.replicas.iter().all(|it| it.node != node);
        let group = lines
            .iter()
            .find(is_elsewhere)
            .expect("each region has one replica")
            .group;
        cluster.propose(Entry::Place { group, node }).await;
        assert_eq!(since(version).await.1, [group]);
    });
}

fn line(group: u64, node: u64) -> RegionLine {
    RegionLine {
        group: GroupId(group),
        space: if group == 1 { Space::Meta } else { Space::Data },
        places: Places::ALL,
        epoch: Epoch(1),
        replicas: vec![ReplicaPlace {
            replica: ReplicaId(node),
            node: NodeId(node),
        }],
        leader: None,
    }
}

fn requests(client: &mut Client) -> Vec<(MessageId, MasterRequest)> {
    let outputs = std::iter::from_fn(|| client.poll_output());
    let requests = outputs.filter_map(|output| match output {
        Output::SendMaster { message, request } => Some((message, request)),
        _ => None,
    });
    requests.collect()
}

#[test]
fn a_client_requests_and_merges_map_changes() {
    let now = Now::default();
    let mut client = Client::new(config(), 1, now);
    client.minimise_idle_traffic();
    let respond = |client: &mut Client, message, reply| {
        client.handle_input(now, Input::MasterAnswer { message, reply });
        requests(client)
    };
    let first = requests(&mut client);
    assert_eq!(first[1].1, MasterRequest::Map);
    let lines = vec![line(1, 1), line(2, 1)];
    respond(
        &mut client,
        first[1].0,
        MasterReply::Map { version: 5, lines },
    );
    let (session, renewal, root) = (SessionId(1), Renewal(1), VolumeId::DEFAULT.root());
    let sent = respond(
        &mut client,
        first[0].0,
        MasterReply::Opened {
            session,
            renewal,
            root,
        },
    );
    let renewed = MasterReply::Renewed {
        renewal,
        map: 6,
        low_on_space: false,
    };
    let sent = respond(&mut client, sent[0].0, renewed);
    assert_eq!(
        Vec::from_iter(sent.iter().map(|it| &it.1)),
        [&MasterRequest::MapSince { version: 5 }]
    );
    let lines = vec![line(2, 3)];
    assert_eq!(
        respond(
            &mut client,
            sent[0].0,
            MasterReply::Map { version: 6, lines }
        ),
        []
    );
    let replicas = [1, 2].map(|group| client.replica_nodes(GroupId(group)));
    assert_eq!(replicas, [[NodeId(1)], [NodeId(3)]]);
}
