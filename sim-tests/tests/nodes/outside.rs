//! Mounts in separate processes, on a hand-made cluster of three nodes that fail.

use std::time::Duration;

use polyfs_access::Access;
use polyfs_net::find::{FindError, Finder};
use polyfs_net::links::cluster_at;
use polyfs_schema::ids::NodeId;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::handmade::*;
use crate::nodes::support::masterless::*;
use crate::nodes::support::{each, once, sample, time};

#[test]
fn two_mounts_outside_share_files_and_recall_each_other() {
    once(async || {
        let cluster = Cluster::masterless(50).await;
        bootstrap_cluster(&cluster).await;
        let one = Mount::outside(&cluster, "c1").await;
        let two = Mount::outside(&cluster, "c2").await;
        one.write("a", b"first").await;
        // The leader recalls the dirty data of `one` over that mount's connection.
        assert_eq!(two.read("a").await, b"first");
        two.write("a", b"second, and longer").await;
        assert_eq!(one.read("a").await, b"second, and longer");
        let long = vec![7; 300_000];
        one.write("b", &long).await;
        assert_eq!(two.read("b").await, long);
        two.unmount().await;
        one.unmount().await;
    });
}

#[test]
fn a_mount_outside_outlives_any_node() {
    each(sample(60..63, 1), async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        bootstrap_cluster(&cluster).await;
        let mount = Mount::outside(&cluster, "c1").await;
        let mut written = Vec::new();
        for victim in 1..=NODES {
            for number in 0..5 {
                let name = format!("{victim}-{number}");
                mount.write(&name, name.as_bytes()).await;
                written.push(name);
            }
            cluster.kill(victim).await;
            cluster.fabric.cut(&name(victim), "c1", true);
            for number in 5..10 {
                let name = format!("{victim}-{number}");
                mount.write(&name, name.as_bytes()).await;
                written.push(name);
            }
            cluster.start(victim).await;
            cluster.fabric.heal(&name(victim), "c1");
            // The node rejoins its groups.
            time::sleep(Duration::from_secs(3)).await;
        }
        let other = Mount::outside(&cluster, "c2").await;
        for name in written {
            assert_eq!(other.read(&name).await, name.as_bytes(), "seed {seed}");
        }
    });
}

#[test]
fn a_mount_inside_a_node_that_leads_nothing_works_and_is_recalled() {
    once(async || {
        let cluster = Cluster::masterless(70).await;
        bootstrap_cluster(&cluster).await;
        let mut mounts = Vec::new();
        for node in 1..=NODES {
            mounts.push(Mount::inside(&cluster, node).await);
        }
        for (number, mount) in mounts.iter().enumerate() {
            mount.write("shared", format!("{number}").as_bytes()).await;
            for other in &mounts {
                assert_eq!(other.read("shared").await, format!("{number}").as_bytes());
            }
        }
    });
}

#[test]
fn an_unreachable_cluster_is_reported_in_time() {
    once(async || {
        let cluster = Cluster::masterless(80).await;
        let host = cluster.fabric.host("c1");
        let before = time::Instant::now();
        let finder = Finder::nodes(host.clone(), vec!["nobody:1".into()]);
        let error = Access::outside(host.clone(), finder).await.err();
        assert_eq!(error, Some(FindError::NoNode("nobody:1".into())));
        assert!(before.elapsed() <= Duration::from_secs(6));
        let error = Access::outside(host.clone(), Finder::nodes(host.clone(), vec![])).await;
        assert_eq!(error.err(), Some(FindError::NobodyToAsk));
        let address = cluster.nodes[&1].address();
        let id = cluster_at(&host, &address).await.expect("a node answers");
        assert_eq!(id, cluster.nodes[&1].identity().cluster);
        let access = Access::outside(host.clone(), Finder::nodes(host, vec![address]))
            .await
            .expect("it is there");
        // One address is enough to discover all nodes.
        assert_eq!(access.links().addresses().len(), 3);
        let members = access.members_of(NodeId(2)).await.expect("it answers");
        assert_eq!(members.addresses.len(), 3);
    });
}
