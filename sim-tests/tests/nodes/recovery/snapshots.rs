//! A snapshot after the loss of a whole metadata region.

use polyfs_access::{Access, fsck, snapshot};
use polyfs_client::ClientConfig;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::error::FsError;
use polyfs_schema::finding::Finding;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::Space;
use polyfs_server::offline::Image;

use super::{dirs, kill_all, pause, restart, set};
use crate::nodes::fsck::lines;
use crate::nodes::support::cluster::{Cluster, store_config};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::once;

const FILES: usize = 120;

async fn damage(access: &Access<SimRuntime>) -> Vec<String> {
    let report = fsck::run(access.clone(), &|_| {}).await;
    let findings = report.expect("it serves").findings.into_iter();
    let what = |found| match found {
        Finding::SnapshotDamaged { what, .. } => Some(what),
        _ => None,
    };
    findings.filter_map(what).collect()
}

async fn list_in_snapshot(access: &Access<SimRuntime>, dir: Ino) -> Result<usize, FsError> {
    let config = ClientConfig {
        volume: "default".into(),
        read_only: true,
        write_back_bytes_max: 1 << 20,
    };
    let opened = polyfs_driver::open_snapshot(access.clone(), config, "before").await;
    let (client, root) = opened.expect("it mounts");
    Mount { client, root }.try_names(dir).await
}

#[test]
fn a_directory_that_has_lost_entries_fails_and_fsck_names_it() {
    once(async || {
        let mut cluster = Cluster::bootstrap(1).await;
        let mount = cluster.mount(1).await;
        let root = mount.root;
        for number in 0..FILES {
            mount.write(root, &format!("f{number}"), &[7; 1000]).await;
        }
        let names = mount.names(root).await;
        set(&cluster, "region_size", "1MiB").await;
        pause(30).await;
        let access = Access::inside(cluster.nodes[&1].clone());
        snapshot::create(&access, VolumeId(1), "before")
            .await
            .expect("the cluster is up");
        assert_eq!(list_in_snapshot(&access, root).await, Ok(names));
        assert_eq!(damage(&access).await, [""; 0]);

        let lines = lines(&access).await;
        let lost = lines.iter().find(|it| {
            let has_entries = it.places.overlap(root.bucket().places()).is_some();
            it.space == Space::Meta && has_entries && !it.places.contains(root.place())
        });
        let lost = lost.expect("the directory spans two regions").group;
        drop((mount, access));
        kill_all(&mut cluster).await;
        let dirs = dirs(&cluster, &[1]);
        let image = Image::open(&*dirs[0], &store_config()).expect("it opens");
        let mut inventory = image.inventory().expect("it is sound");
        drop(image);
        inventory.replicas.retain(|(it, _)| it.group != lost);
        let (plan, _) = super::plan_of(&[inventory]).expect("a region is lost");
        super::apply(&dirs, &plan).expect("it is applied");
        drop(dirs);
        restart(&mut cluster, &[1]).await;

        let access = Access::inside(cluster.nodes[&1].clone());
        assert_eq!(list_in_snapshot(&access, root).await, Err(FsError::Io));
        let expected = format!("directory {root:?} has lost entries");
        let found = damage(&access).await;
        assert!(found.contains(&expected), "{found:?}");
    });
}
