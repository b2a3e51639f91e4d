//! The attribution of used space and the limit on snapshots, through upgrades, splits and failovers.

use std::sync::Arc;
use std::time::Duration;

use polyfs_access::volume::{self, clones, space};
use polyfs_access::{Access, snapshot};
use polyfs_master::entry::Entry;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::{GroupId, VolumeId};
use polyfs_schema::schedule::{Interval, Schedule};
use polyfs_schema::snapshot::SnapshotInfo;
use polyfs_schema::volume::VolumeError;
use polyfs_schema::volume::space::SpaceStatus;

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::mount::Mount;
use crate::nodes::support::once;
use crate::nodes::support::time::sleep;

const VOLUME: VolumeId = VolumeId::DEFAULT;
/// The size of each file, which is far more than all metadata.
const FILE: u64 = 64 << 10;
/// Covers a measurement, its report, and a removal with its sweep.
const SETTLE: Duration = Duration::from_secs(15);

fn access(cluster: &Cluster) -> Access<SimRuntime> {
    Access::inside(cluster.nodes.values().next().expect("one runs").clone())
}

async fn fill(cluster: &mut Cluster, files: usize) -> Mount {
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    let mount = cluster.mount(1).await;
    let content = vec![7; FILE.try_into().expect("small")];
    for file in 0..files {
        mount.write(mount.root, &file.to_string(), &content).await;
    }
    mount
}

async fn status(cluster: &Cluster) -> SpaceStatus {
    let status = space::status(&access(cluster)).await;
    let status = status.expect("the cluster is up");
    assert_eq!(status.unmeasured_regions, 0);
    status
}

async fn set_limit(cluster: &Cluster, bytes: u64) -> Result<(), VolumeError> {
    let access = &access(cluster);
    let found = volume::find(access, "default").await?;
    space::set_snapshot_limit(access, &found, Some(bytes))
        .await
        .map(drop)
}

async fn snapshots(cluster: &Cluster) -> Vec<SnapshotInfo> {
    snapshot::list(&access(cluster), VOLUME)
        .await
        .expect("the cluster is up")
}

#[test]
fn data_is_attributed_without_waking_or_rescanning_regions() {
    once(async || {
        let mut cluster = Cluster::bootstrap(90).await;
        let mount = fill(&mut cluster, 20).await;
        snapshot::create(&access(&cluster), VOLUME, "s")
            .await
            .expect("the cluster is up");
        for file in ["0", "1", "2"] {
            mount.punch(mount.root, file, FILE).await;
        }
        let (name, value) = ("region_size".into(), "128KiB".into());
        cluster.propose(Entry::Set { name, value }).await;
        sleep(4 * SETTLE).await;

        let sleepers = || {
            let groups = cluster.nodes.values().flat_map(|it| it.groups());
            Vec::from_iter(
                groups
                    .filter(|it| it.replica().is_shelved())
                    .filter_map(|it| it.replica().state().space()),
            )
        };
        let before = sleepers();
        assert!(before.len() > 8, "only {} hibernate", before.len());
        for _ in 0..10 {
            let status = status(&cluster).await;
            assert_eq!(
                (status.file_bytes, status.snapshot_bytes / FILE),
                (17 * FILE, 3)
            );
            sleep(Duration::from_secs(1)).await;
            let after = sleepers();
            assert!(
                before
                    .iter()
                    .all(|old| after.iter().any(|new| Arc::ptr_eq(old, new)))
            );
        }
    });
}

#[test]
fn a_limit_removes_only_the_necessary_scheduled_snapshots() {
    once(async || {
        let mut cluster = Cluster::bootstrap(91).await;
        let mount = fill(&mut cluster, 0).await;
        let (admin, content) = (access(&cluster), vec![7; FILE.try_into().expect("small")]);
        // Each snapshot has a file of its own. The first is manual, and each new rule takes another at once.
        let mut schedule = Schedule::default();
        for number in 0..6 {
            let name = number.to_string();
            mount.write(mount.root, &name, &content).await;
            if number == 0 {
                snapshot::create(&admin, VOLUME, "manual")
                    .await
                    .expect("the cluster is up");
            } else {
                schedule.0.insert(Interval(30_000_000 + number), 9);
                let found = volume::find(&admin, "default").await.expect("it exists");
                volume::schedule::set(&admin, &found, &schedule)
                    .await
                    .expect("it is valid");
                sleep(Duration::from_secs(3)).await;
            }
            mount.punch(mount.root, &name, FILE).await;
        }
        let taken = snapshots(&cluster).await;
        assert_eq!(taken.len(), 6);
        clones::create(&admin, "default", Some(&taken[1].name), "copy", &|_| ())
            .await
            .expect("the snapshot exists");
        let expect_kept = async |cluster: &Cluster, kept: &[usize]| {
            sleep(SETTLE).await;
            let names = Vec::from_iter(snapshots(cluster).await.into_iter().map(|it| it.name));
            assert_eq!(
                names,
                Vec::from_iter(kept.iter().map(|at| &taken[*at].name[..]))
            );
            let space = status(cluster).await.volumes[&VOLUME];
            assert_eq!(space.snapshot_bytes / FILE, kept.len() as u64);
            assert!(space.has_trimmed);
        };

        set_limit(&cluster, 11 * FILE / 2)
            .await
            .expect("the cluster is up");
        expect_kept(&cluster, &[0, 1, 3, 4, 5]).await;
        let master = cluster.leader(GroupId::MASTER).expect("it is led");
        cluster.kill(master).await;
        expect_kept(&cluster, &[0, 1, 3, 4, 5]).await;
        set_limit(&cluster, FILE).await.expect("a quorum is left");
        expect_kept(&cluster, &[0, 1, 5]).await;
    });
}
