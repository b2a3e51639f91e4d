//! `.snapshots` below the kernel: its setting through an upgrade, and its readers through failovers and removals.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use polyfs_access::{Access, snapshot, volume};
use polyfs_client::snapshot_numbers::{DIRECTORY, era_of};
use polyfs_driver::SnapshotDir;
use polyfs_model::calls;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Levels;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::snapshot::Era;
use polyfs_schema::vfs::{Call, Handle, Outcome, Reply};
use polyfs_schema::volume::{Setting, VolumeError, VolumeOptions};

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::once;
use crate::nodes::support::time::sleep;

const VOLUME: VolumeId = VolumeId::DEFAULT;
const PAGE: u32 = 4096;

fn access(cluster: &Cluster) -> Access<SimRuntime> {
    Access::inside(cluster.nodes.values().next().expect("one runs").clone())
}

async fn turn_on(cluster: &Cluster) -> Result<(), VolumeError> {
    let (access, on) = (&access(cluster), [(Setting::SnapshotDir, true)]);
    let found = volume::find(access, "default").await?;
    volume::configure(access, &found, &on).await.map(drop)
}

/// Creates a volume unless it exists.
async fn is_on_after_create(cluster: &Cluster, name: &str) -> bool {
    let access = &access(cluster);
    let created = volume::create(access, name, &VolumeOptions::default()).await;
    let id = created.expect("the cluster is up").id;
    let all = volume::settings(access).await.expect("the cluster is up");
    all.get(&id).is_some_and(|it| it.has(Setting::SnapshotDir))
}

struct Browser(Arc<SnapshotDir>);

impl Browser {
    async fn call(&self, era: Option<Era>, call: Call) -> Outcome {
        let (done, outcome) = oneshot::channel();
        self.0
            .call(era, call, Box::new(move |it| drop(done.send(it))));
        outcome.await.expect("a call has an outcome")
    }

    async fn names(&self) -> Result<Vec<Vec<u8>>, FsError> {
        let call = calls::read_dir(DIRECTORY, Cookie::DOT_DOT, 100);
        match self.call(None, call).await? {
            Reply::Entries(all) => Ok(all.into_iter().map(|it| it.name).collect()),
            other => panic!("readdir: {other:?}"),
        }
    }

    async fn lookup(&self, era: Option<Era>, dir: Ino, name: &str) -> Ino {
        match self
            .call(
                era,
                Call::Lookup {
                    dir,
                    name: name.into(),
                },
            )
            .await
        {
            Ok(Reply::Attr(attr)) => attr.ino,
            other => panic!("lookup of {name}: {other:?}"),
        }
    }

    async fn find(&self, snapshot: &str, file: &str) -> (Era, Ino) {
        let top = self.lookup(None, DIRECTORY, snapshot).await;
        let era = era_of(top, VOLUME.root());
        (era, self.lookup(Some(era), top, file).await)
    }

    async fn first_byte(&self, (era, ino): (Era, Ino)) -> Result<u8, FsError> {
        let call = calls::read((ino, Handle(0)), 0, PAGE);
        match self.call(Some(era), call).await? {
            Reply::Data(bytes) => Ok(bytes[0]),
            other => panic!("read: {other:?}"),
        }
    }
}

#[test]
fn a_volume_shows_its_snapshots_only_after_opting_in() {
    once(async || {
        let mut cluster = Cluster::bootstrap(91).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        snapshot::create(&access(&cluster), VOLUME, "s")
            .await
            .unwrap();
        assert!(!is_on_after_create(&cluster, "new").await);

        let mount = cluster.mount(1).await;
        let browser = Browser(SnapshotDir::new(&mount.client, mount.root));
        assert_eq!(
            browser.names().await,
            Err(FsError::NotFound),
            "snapshots are exposed"
        );
        turn_on(&cluster).await.unwrap();
        snapshot::create_temporary(&access(&cluster), VOLUME)
            .await
            .unwrap();
        snapshot::create(
            &access(&cluster),
            VOLUME,
            "backup-0123abcd-0123abcd-0123abcd",
        )
        .await
        .unwrap();
        assert_eq!(browser.names().await.unwrap(), [b"s"]);
    });
}

#[test]
fn only_root_may_enter_a_restricted_directory() {
    once(async || {
        let mut cluster = Cluster::bootstrap(93).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        turn_on(&cluster).await.unwrap();
        let access = &access(&cluster);
        let found = volume::find(access, "default").await.unwrap();
        let root = [
            (Setting::SnapshotDir, false),
            (Setting::RootSnapshotDir, true),
        ];
        volume::configure(access, &found, &root).await.unwrap();
        let mount = cluster.mount(1).await;
        let browser = Browser(SnapshotDir::new(&mount.client, mount.root));
        let outcome = browser.call(None, Call::GetAttr { ino: DIRECTORY }).await;
        let Ok(Reply::Attr(attr)) = outcome else {
            panic!("getattr: {outcome:?}");
        };
        assert_eq!(attr.mode, 0o500);
    });
}

#[test]
fn a_reader_gets_its_own_snapshot_or_estale() {
    once(async || {
        let mut cluster = Cluster::bootstrap_with_levels(92, Levels::BUILD).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        turn_on(&cluster).await.unwrap();
        let mount = cluster.mount(2).await;
        let browser = Browser(SnapshotDir::new(&mount.client, mount.root));
        assert_eq!(browser.names().await, Err(FsError::NotFound));
        // More than a mount keeps readers for.
        let mut versions = Vec::new();
        for byte in 1..=20_u8 {
            let name = byte.to_string();
            mount.write(mount.root, "file", &vec![byte; 64 << 10]).await;
            let taken = snapshot::create(&access(&cluster), VOLUME, &name).await;
            versions.push((byte, taken.unwrap().id, browser.find(&name, "file").await));
        }
        mount.write(mount.root, "file", &[0; PAGE as usize]).await;
        cluster.kill(1).await;
        for &(byte, _, file) in &versions {
            assert_eq!(browser.first_byte(file).await, Ok(byte));
        }

        for &(byte, id, file) in &versions[16..] {
            let (access, name) = (&access(&cluster), byte.to_string());
            snapshot::remove(access, id).await.unwrap();
            snapshot::create(access, VOLUME, &name).await.unwrap();
            for _ in 0..30 {
                let read = browser.first_byte(file).await;
                assert!([Ok(byte), Err(FsError::Stale)].contains(&read), "{read:?}");
                sleep(Duration::from_millis(50)).await;
            }
            assert_eq!(browser.first_byte(file).await, Err(FsError::Stale));
            let successor = browser.find(&name, "file").await;
            assert_eq!(browser.first_byte(successor).await, Ok(0));
        }
        sleep(Duration::from_secs(30)).await;
        assert!(
            browser.0.close_sessions(),
            "an idle reader kept its session"
        );
    });
}
