//! The replicas and disks of a mounted volume follow its policy.

use std::time::Duration;

use polyfs_access::tolerance::ok_to_stop;
use polyfs_access::{placement, volume};
use polyfs_master::entry::Entry;
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::placement::VolumePlacement;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::status::Verdict;
use polyfs_schema::volume::VolumeOptions;

use crate::nodes::pool_life::{CONTENT, access};
use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::time::sleep;
use crate::nodes::support::{each, seeds};

const SECOND: Duration = Duration::from_secs(1);

/// Five nodes, of which the last three have SSDs, and the volume `db`.
async fn cluster(seed: u64, replicas: Replicas) -> (Cluster, VolumeId) {
    let mut cluster = Cluster::bootstrap(seed).await;
    for _ in 2..=5 {
        cluster.join().await;
    }
    for (id, node) in &cluster.nodes {
        node.report_tags([if *id > 2 { "ssd" } else { "hdd" }.into()].into());
    }
    cluster.until_ok(5).await;
    let (options, policy) = (VolumeOptions::default(), Policy::new(replicas, None, false));
    let created =
        volume::policy::create(&access(&cluster), "db", &options, &[], Some(&policy)).await;
    sleep(30 * SECOND).await;
    cluster.until_ok(5).await;
    (cluster, created.expect("it is created").id)
}

async fn placement(cluster: &Cluster, id: VolumeId) -> VolumePlacement {
    let status = placement::status(&access(cluster)).await;
    status.expect("the master responds").volumes[&id].clone()
}

async fn set(cluster: &Cluster, name: &str, value: &str) {
    let (name, value) = (name.into(), value.into());
    cluster.propose(Entry::Set { name, value }).await;
}

#[test]
fn a_policy_changes_under_a_writer() {
    each(seeds(1..2), async |seed| {
        let (cluster, id) = cluster(seed, Replicas::Count(1)).await;
        let (mount, mut files) = (cluster.mount_volume(1, "db").await, 0);
        for (replicas, disks, count, nodes) in [
            (Replicas::Count(1), Some("hdd"), 1, 1..=2),
            (Replicas::Count(1), Some("ssd"), 1, 3..=5),
            (Replicas::All, None, 5, 1..=5),
            (Replicas::Default, Some("ssd"), 3, 3..=5),
            (Replicas::Count(5), None, 5, 1..=5),
            (Replicas::Count(1), Some("hdd"), 1, 1..=2),
        ] {
            let (access, policy) = (
                access(&cluster),
                Policy::new(replicas, disks.map(String::from), false),
            );
            let found = volume::find(&access, "db").await.expect("it exists");
            volume::policy::set(&access, &found, policy)
                .await
                .expect("it can be met");
            for _ in 0..30 {
                mount.write(mount.root, &files.to_string(), CONTENT).await;
                files += 1;
                sleep(SECOND).await;
            }
            let placed = placement(&cluster, id).await;
            assert_eq!(
                (placed.nodes.len(), placed.health),
                (count, Verdict::Ok),
                "{replicas:?} {placed:?}"
            );
            assert!(
                placed.nodes.iter().all(|it| nodes.contains(&it.0)),
                "{disks:?} {placed:?}"
            );
        }
        let reader = cluster.mount_volume(3, "db").await;
        for file in 0..files {
            assert!(reader.read(reader.root, &file.to_string()).await == CONTENT);
        }
        let sole = placement(&cluster, id)
            .await
            .nodes
            .pop_first()
            .expect("one");
        let refusal = ok_to_stop(&access(&cluster), &[sole])
            .await
            .expect_err("db needs it");
        assert_eq!(refusal.code(), "stops_sole_replica");
        assert_eq!(ok_to_stop(&access(&cluster), &[NodeId(5)]).await, Ok(()));
    });
}

#[test]
fn copies_take_over_votes_and_catch_up_after_splits() {
    each(seeds(1..2), async |seed| {
        let (mut cluster, id) = cluster(seed, Replicas::All).await;
        set(&cluster, "dead_after", "30s").await;
        set(&cluster, "region_size", "4MiB").await;
        let metadata = |cluster: &Cluster| {
            cluster.nodes[&5]
                .replica(GroupId(1))
                .expect("it has a copy")
                .id()
        };
        let (mount, before) = (cluster.mount_volume(1, "db").await, metadata(&cluster));
        // Two of the three voters of the metadata die in turn.
        for node in [5, 4] {
            cluster.kill(node).await;
            for file in 0..15 {
                mount
                    .write(mount.root, &format!("{node}.{file}"), CONTENT)
                    .await;
                sleep(3 * SECOND).await;
            }
        }
        let placed = placement(&cluster, id).await;
        assert!(placed.regions > 1, "nothing was split");
        assert_eq!(placed.behind, [NodeId(4), NodeId(5)].into());
        cluster.start(4).await;
        cluster.start(5).await;
        sleep(30 * SECOND).await;
        cluster.until_ok(5).await;
        assert_eq!(metadata(&cluster), before, "the copy was rebuilt");
        for (group, known) in cluster.state(1).groups {
            if known
                .region
                .is_some_and(|(_, places)| places.pool().is_some())
            {
                cluster.assert_same(group).await;
                let replicas = cluster.nodes.values().filter_map(|it| it.replica(group));
                assert_eq!(
                    replicas
                        .filter(|it| it.is_quiet() && it.state().voters().len() == 3)
                        .count(),
                    5,
                    "{group}"
                );
            }
        }
    });
}
