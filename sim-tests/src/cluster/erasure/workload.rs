//! Random changes, snapshots and clones of volumes that are being sealed.

use std::time::Duration;

use futures::future::join;
use polyfs_access::volume::erasure::{self, ErasureError};
use polyfs_model::snapshots::{Cluster as _, Command};
use polyfs_net::Runtime as _;
use polyfs_schema::volume::VolumeError;

use super::volume::{Client, Edit, Files, Volume};
use crate::cluster::snapshots::driver::Driver;
use crate::cluster::{Cluster, POLL_INTERVAL};

const ORIGIN: &str = "cold";
const CLONE: &str = "clone";
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const CHUNK: usize = 1 << 20;
/// A chunk of this size is sealed.
pub(super) const SEALABLE: usize = 270_000;

pub(super) struct Workload<'a> {
    cluster: &'a Cluster,
    driver: &'a Driver<'a>,
    /// The origin, and later its clone.
    volumes: Vec<Volume<'a>>,
    /// The origin's snapshots, oldest first.
    snapshots: Vec<(String, Files)>,
}

impl<'a> Workload<'a> {
    /// Creates a volume with a few files, one of which has two chunks.
    pub(super) async fn start(cluster: &'a Cluster, driver: &'a Driver<'a>) -> Self {
        let mut workload = Self {
            cluster,
            driver,
            volumes: Vec::new(),
            snapshots: Vec::new(),
        };
        driver.administer(ORIGIN, Command::Create).await;
        workload.add_volume(ORIGIN, Files::new()).await;
        let origin = workload.origin();
        origin.edit(NAMES[0], Edit::Write(0..CHUNK)).await;
        for (name, start) in NAMES.into_iter().zip([CHUNK, 0, 0, 0]) {
            origin
                .edit(
                    name,
                    Edit::Write(start..start + SEALABLE + cluster.below(100_000)),
                )
                .await;
        }
        workload
    }

    async fn add_volume(&mut self, name: &'static str, files: Files) {
        let enabled = self.driver.console().run(move |access| async move {
            while let Err(error) = erasure::set(&access, name, Some(Duration::from_secs(1))).await {
                // Faults can leave too few nodes for a while.
                assert!(
                    matches!(
                        error,
                        ErasureError::TooFewNodes(_)
                            | ErasureError::Volume(VolumeError::Unavailable)
                    ),
                    "{error}"
                );
                access.runtime().sleep(POLL_INTERVAL).await;
            }
        });
        enabled.await;
        self.volumes
            .push(Volume::mount(self.cluster, self.driver, name, files).await);
    }

    pub(super) fn origin(&mut self) -> &mut Volume<'a> {
        &mut self.volumes[0]
    }

    /// Changes a random file. Sometimes a snapshot, which may share its blocks, is read meanwhile.
    pub(super) async fn edit(&mut self) {
        let (cluster, driver) = (self.cluster, self.driver);
        let (index, name) = (
            cluster.below(self.volumes.len()),
            NAMES[cluster.below(NAMES.len())],
        );
        let volume = &mut self.volumes[index];
        let edit = draw_edit(cluster, volume.files.get(name).map_or(0, Vec::len));
        let reader = async {
            if let Some((snapshot, files)) = self.snapshots.get(cluster.below(6)) {
                cluster.note(format!("reading snapshot {snapshot}"));
                Client::mount(cluster, driver, ORIGIN, Some(snapshot))
                    .await
                    .verify_and_unmount(files)
                    .await;
            }
        };
        volume.verify(name).await;
        join(volume.edit(name, edit), reader).await;
        volume.verify(name).await;
    }

    pub(super) async fn take_snapshot(&mut self) {
        let name = format!("s{}", self.cluster.world.now().as_millis());
        self.driver
            .administer(ORIGIN, Command::Snapshot(name.clone()))
            .await;
        self.snapshots.push((name, self.volumes[0].files.clone()));
    }

    /// Verifies and removes a random snapshot. Returns whether any are left.
    pub(super) async fn remove_snapshot(&mut self) -> bool {
        let index = self.cluster.below(self.snapshots.len());
        let (name, files) = self.snapshots.remove(index);
        self.verify_fresh(ORIGIN, Some(&name), &files).await;
        self.driver.administer(ORIGIN, Command::Remove(name)).await;
        !self.snapshots.is_empty()
    }

    pub(super) async fn clone_oldest_snapshot(&mut self) {
        let (snapshot, files) = self.snapshots[0].clone();
        self.driver
            .administer(
                ORIGIN,
                Command::Clone {
                    snapshot,
                    new: CLONE.into(),
                },
            )
            .await;
        self.add_volume(CLONE, files).await;
    }

    /// Reads all volumes and snapshots through new mounts.
    pub(super) async fn verify(&self) {
        for volume in &self.volumes {
            self.verify_fresh(volume.name, None, &volume.files).await;
        }
        for (name, files) in &self.snapshots {
            self.verify_fresh(ORIGIN, Some(name), files).await;
        }
    }

    async fn verify_fresh(&self, volume: &str, snapshot: Option<&str>, files: &Files) {
        self.cluster
            .note(format!("reading {volume} at {snapshot:?}"));
        Client::mount(self.cluster, self.driver, volume, snapshot)
            .await
            .verify_and_unmount(files)
            .await;
    }

    /// Verifies and purges the volumes from this index on. The origin has index 0.
    pub(super) async fn purge_from(&mut self, first: usize) {
        for volume in self.volumes.drain(first..) {
            let name = volume.name;
            volume.unmount().await;
            self.driver.administer(name, Command::Purge).await;
        }
    }
}

fn draw_edit(cluster: &Cluster, size: usize) -> Edit {
    if size < SEALABLE {
        return Edit::Write(size..SEALABLE + cluster.below(100_000));
    }
    let (start, length) = (
        cluster.below(size),
        1 + cluster.below([100, 9_000, 150_000][cluster.below(3)]),
    );
    match cluster.below(10) {
        0 => Edit::Delete,
        1 => Edit::Truncate(size - length),
        2 => Edit::Truncate([0, start, size + length][cluster.below(3)]),
        3 => Edit::Punch(start..start + length),
        4 => Edit::Write(size..size + length),
        5 => Edit::Write(0..size.next_multiple_of(4096).min(CHUNK)),
        _ => Edit::Write(start..start + length),
    }
}
