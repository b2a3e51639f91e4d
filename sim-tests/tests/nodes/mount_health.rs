//! Status shows what mounts experience, and the master keeps their losses.

use std::time::Duration;

use futures::future::join;
use polyfs_access::mount_health;
use polyfs_driver::health;
use polyfs_net::runtime::Lane;
use polyfs_schema::ids::GroupId;
use polyfs_schema::level::Levels;
use polyfs_schema::mount_health::MountHealth;
use polyfs_schema::status::Verdict;

use crate::nodes::pool_life::{access, pause, unmount};
use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::{each, once};

async fn three(levels: Levels) -> Cluster {
    let mut cluster = Cluster::bootstrap_with_levels(71, levels).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    cluster
}

async fn listed(cluster: &Cluster) -> MountHealth {
    let health = mount_health::list(&access(cluster)).await;
    health.expect("the master responds")
}

#[test]
fn reads_that_hang_make_the_cluster_unavailable_until_they_resume() {
    once(async || {
        let cluster = three(Levels::BUILD).await;
        let (writer, content) = (cluster.mount(1).await, vec![7; 1 << 20]);
        writer.write(writer.root, "file", &content).await;
        unmount(writer).await;
        let reader = cluster.mount(2).await;
        pause(5).await;
        for node in 1..=3 {
            cluster.fabric.stall_lane(&name(node), Lane::Read);
        }
        let watch = async {
            pause(10).await;
            let status = cluster.status().await.expect("the logs work");
            assert_eq!(status.health, Verdict::Unavailable, "{status:?}");
            let problem = listed(&cluster).await.problems.remove(0);
            assert_eq!(problem.mount.volume, "default");
            let leader = cluster.leader(problem.trouble.region);
            assert_eq!(problem.culprit.node().map(|it| it.0), leader);
            (1..=3).for_each(|node| cluster.fabric.resume_disk(&name(node)));
        };
        let (read, ()) = join(reader.read_only(reader.root, "file"), watch).await;
        assert!(read == content);
        let (_, took) = cluster.until_ok(3).await;
        assert!(took <= Duration::from_secs(3), "{took:?}");
        assert_eq!(listed(&cluster).await, MountHealth::default());
    });
}

#[test]
fn a_loss_outlives_its_mount_and_the_master() {
    each([0, 1], async |unmounts_at_once| {
        let mut cluster = three(Levels::BUILD).await;
        let master = cluster.leader(GroupId::MASTER).expect("it is ok");
        let mount = cluster.mount(1 + master % 3).await;
        health::set_name(&mount.client, "host", "/mnt");
        mount.client.mark_lost(&[mount.root]);
        if unmounts_at_once == 1 {
            unmount(mount).await;
        } else {
            pause(3).await;
        }
        cluster.kill(master).await;
        cluster.start(master).await;
        cluster.until_ok(3).await;
        let losses = listed(&cluster).await.losses;
        assert!(matches!(&losses[..], [(it, _)] if it.mountpoint == "/mnt"));
    });
}
