//! Two releases side by side: a node that knows only level 10 stands for release 0.4.0.

use std::time::Duration;

use polyfs_access::Access;
use polyfs_access::status::{look_with_reasons, operate};
use polyfs_client::ClientConfig;
use polyfs_driver as client;
use polyfs_master::status::ClusterStatus;
use polyfs_net::find::{FindError, Finder};
use polyfs_net::links::Links;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::admin::{Answer, Order, Request};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::{Level, Levels, UnknownLevel};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::messages::{HealthReason, RefusalReason};
use polyfs_schema::typed_reasons::CommandOutcome;
use polyfs_server::node::NodeError;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{once, time};

const NEW: Levels = Levels::BUILD;
const OLD: Levels = Levels {
    oldest: Level::FIRST,
    newest: Level::BASE,
};
const REFUSAL: UnknownLevel = UnknownLevel::Newer(NEW.newest, OLD);

/// What a mount on a machine without a node does first.
async fn outsider(
    cluster: &Cluster,
    name: &str,
    known: Levels,
) -> Result<Access<SimRuntime>, FindError> {
    let host = cluster.fabric.host(name);
    let finder = Finder::nodes(host.clone(), vec![cluster.nodes[&1].address()]);
    Access::outside(host, finder.knowing(known)).await
}

/// Three old nodes with some files.
async fn old_cluster() -> Cluster {
    let mut cluster = Cluster::bootstrap_with_levels(70, OLD).await;
    cluster.join().await;
    cluster.join().await;
    let mount = cluster.mount(1).await;
    for number in 0..8 {
        let name = format!("file {number}");
        mount.write(mount.root, &name, &vec![7; 100_000]).await;
    }
    cluster
}

async fn restart(cluster: &mut Cluster, node: u64, known: Levels) {
    cluster.kill(node).await;
    cluster.levels = known;
    cluster.start(node).await;
}

#[test]
fn a_mixed_cluster_serves_is_raised_after_its_last_upgrade_and_refuses_the_old() {
    once(async || {
        let mut cluster = old_cluster().await;
        cluster.until_ok(3).await;
        for node in 1..=2 {
            restart(&mut cluster, node, NEW).await;
            let old: Vec<_> = (node + 1..=3).map(NodeId).collect();
            let is_mixed = |status: &ClusterStatus| status.level.held_back_by == old;
            cluster.until("the others hold it back", is_mixed).await;
            let (upgraded, other) = (cluster.mount(node).await, cluster.mount(3).await);
            let name = format!("by {node}");
            upgraded.write(upgraded.root, &name, b"mixed").await;
            assert_eq!(other.read(other.root, &name).await, b"mixed"[..]);
            let (status, _) = cluster.until_ok(3).await;
            assert_eq!(status.level.current, Level::BASE);
        }
        let old_mount = outsider(&cluster, "old mount", OLD).await;
        let old_mount = old_mount.expect("it knows the level");

        restart(&mut cluster, 3, NEW).await;
        let is_raised = |status: &ClusterStatus| status.level.current == NEW.newest;
        let (status, _) = cluster.until("the level is raised", is_raised).await;
        assert_eq!(status.level.held_back_by, []);

        let is_told = |_: &ClusterStatus| old_mount.links().gate().left_out() == Some(REFUSAL);
        cluster.until("the old mount is told", is_told).await;
        let refused = outsider(&cluster, "late mount", OLD).await.err();
        assert_eq!(refused, Some(FindError::Level(REFUSAL)));
        assert!(outsider(&cluster, "new mount", NEW).await.is_ok());

        // A node that has not seen the new level is refused by its peers ...
        cluster.levels = OLD;
        let late = cluster.join().await;
        let gate = cluster.nodes[&late].links().gate();
        let is_told = |_: &ClusterStatus| gate.left_out() == Some(REFUSAL);
        cluster.until("the old node is told", is_told).await;
        assert!(cluster.nodes[&late].groups().is_empty());
        cluster.kill(late).await;

        // ... and one that has, by its own data directory.
        let noted = cluster.nodes[&3].checkpoint().await;
        noted.expect("the disk works");
        cluster.kill(3).await;
        let refused = cluster.try_start(3).await;
        let is_refused = matches!(refused, Err(NodeError::Level(REFUSAL)));
        assert!(is_refused, "{refused:?}");
        let mount = cluster.mount(1).await;
        assert_eq!(mount.read(mount.root, "file 7").await, vec![7; 100_000]);
    });
}

#[test]
fn an_old_mount_holds_the_level_back_through_failover_and_disconnection() {
    once(async || {
        let mut cluster = Cluster::bootstrap_with_levels(71, OLD).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let access = outsider(&cluster, "laptop", OLD)
            .await
            .expect("it knows the level");
        let config = ClientConfig {
            volume: "default".into(),
            read_only: false,
            write_back_bytes_max: 1 << 20,
        };
        let (client, root) = client::open_through(access, config)
            .await
            .expect("it mounts");
        let mount = Mount { client, root };
        for node in 1..=3 {
            restart(&mut cluster, node, NEW).await;
            // A kill resets only the connections between nodes.
            cluster.fabric.cut(&name(node), "laptop", false);
            cluster.until_ok(3).await;
        }
        let origin = format!("from {}", cluster.fabric.ip("laptop"));
        let is_named = |status: &ClusterStatus| {
            assert_eq!(status.level.current, Level::BASE);
            status.why.iter().any(|why| why.contains(&origin))
        };
        cluster.until("the mount is named", is_named).await;
        // Shorter and longer than a session's lifetime, each time under a new master.
        for seconds in [4, 20] {
            (1..=3).for_each(|node| cluster.fabric.cut(&name(node), "laptop", true));
            let master = cluster.leader(GroupId::MASTER).expect("there is one");
            restart(&mut cluster, master, NEW).await;
            time::sleep(Duration::from_secs(seconds)).await;
            (1..=3).for_each(|node| cluster.fabric.heal(&name(node), "laptop"));
            cluster.until("the mount is back", is_named).await;
            mount
                .write(root, &format!("after {seconds}"), b"saved")
                .await;
        }
        mount.client.unmount(Box::new(|| {}));
        let is_raised = |status: &ClusterStatus| status.level.current == NEW.newest;
        cluster.until("the level is raised", is_raised).await;
        assert_eq!(
            cluster.mount(1).await.read(root, "after 20").await,
            b"saved"[..]
        );
    });
}

/// A stalled disk holds the raise in the master's log while the old mount's session is appended behind it.
#[test]
fn an_old_mount_gets_no_session_while_the_level_is_being_raised() {
    once(async || {
        let mut cluster = Cluster::bootstrap_with_levels(72, OLD).await;
        restart(&mut cluster, 1, NEW).await;
        let access = outsider(&cluster, "laptop", OLD)
            .await
            .expect("it knows the level");
        cluster.until("the master leads", |_| true).await;
        cluster.fabric.stall_disk(&name(1));
        time::sleep(Duration::from_secs(2)).await;
        assert_eq!(cluster.state(1).level, Level::BASE);
        let open = MasterRequest::OpenSession {
            volume: "default".into(),
            read_only: false,
            nonce: 1,
        };
        let resume = async {
            time::sleep(Duration::from_millis(10)).await;
            cluster.fabric.resume_disk(&name(1));
        };
        let (reply, ()) = futures::future::join(access.ask_master(open), resume).await;
        let state = cluster.state(1);
        assert_eq!((state.level, state.sessions.len()), (NEW.newest, 1));
        let is_opened = matches!(reply, Some(MasterReply::Opened { .. }));
        assert!(!is_opened, "the mount would accept writes and lose them");
    });
}

#[test]
fn reasons_are_the_same_as_texts_and_as_codes() {
    once(async || {
        let cluster = Cluster::bootstrap(79).await;
        let is_ready = |it: &ClusterStatus| it.reasons().contains(&HealthReason::SingleNode);
        cluster.until("the node serves", is_ready).await;
        let access = outsider(&cluster, "admin", NEW).await.unwrap();
        let (view, reasons) = look_with_reasons(&access).await;
        assert!(reasons.contains(&HealthReason::SingleNode), "{reasons:?}");
        assert_eq!(view.reasons(), reasons);

        let node = NodeId(9);
        let (order, reason) = (Order::Undrain { node }, RefusalReason::UnknownNode { node });
        let released = operate(&access, &Request::Order(order.clone())).await;
        assert_eq!(released, Some(Answer::Refused(reason.released_text())));
        let answer = operate(&access, &Request::TypedOrder(order)).await;
        let outcome = CommandOutcome::from_answer(&answer.unwrap());
        assert_eq!(outcome, Some(CommandOutcome::Refused(reason.into())));
    });
}

/// Only a node that awaits the migration stops, and only for a node. It stops no process of the old cluster.
#[test]
fn a_peer_below_level_10_is_refused() {
    const BELOW: Levels = Levels {
        oldest: Level::FIRST,
        newest: Level(9),
    };
    once(async || {
        let cluster = Cluster::masterless(80).await;
        let host = cluster.fabric.host("old");
        let mut identity = cluster.nodes[&1].identity();
        identity.node = NodeId(4);
        for (id, node) in &cluster.nodes {
            let gate = node.links().gate();
            if *id != 1 {
                gate.require_migration();
            }
            if *id == 2 {
                node.learn_level(Level::BASE).await;
            }
            let mount = Links::outside(host.clone(), identity.cluster, BELOW);
            let old = Links::new(host.clone(), identity, BELOW);
            let newer = (*id == 2).then_some(UnknownLevel::Newer(Level::BASE, BELOW));
            for (peer, stops) in [(mount, false), (old, *id == 3)] {
                assert!(peer.introduce(&node.address()).await.is_err());
                assert_eq!(peer.gate().left_out(), newer, "node {id}");
                let older = stops.then_some(UnknownLevel::Older(Level(9), NEW));
                assert_eq!(gate.left_out(), older, "node {id}");
            }
        }
    });
}
