//! The Node service: publishes the supervisor's mounts to workloads.
//!
//! It keeps no state. The mount table shows what is published, so the process can be replaced at any time.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::mount::MsFlags;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use polyfs_host::mount_table::{Mount, MountTable};
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::mount_service;
use polyfs_supervisor::mounts::{ActiveMount, Source};

use crate::bind::{self, Staged};
use crate::capability::{Access, Writers};
use crate::controller;
use crate::in_flight::InFlight;
use crate::messages::{
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, VolumeAtPath, VolumeUsage,
};
use crate::status::{Code, Result, Status, missing, require};
use crate::workloads::Workloads;

const BYTES: i32 = 1;
const INODES: i32 = 2;

pub(crate) struct Node {
    dir: HostDir,
    workloads: Box<dyn Workloads>,
    targets: InFlight,
    /// The paths with a statfs in progress. During an outage each blocks a thread.
    measured: InFlight,
    /// Held from the search for other users of a mount until it is bound.
    binding: Arc<Mutex<()>>,
}

impl Node {
    pub(crate) fn new(dir: HostDir, workloads: Box<dyn Workloads>) -> Self {
        Self {
            dir,
            workloads,
            targets: InFlight::default(),
            measured: InFlight::default(),
            binding: Arc::default(),
        }
    }

    pub(crate) async fn publish(&self, request: &NodePublishVolumeRequest) -> Result<()> {
        let (id, user) = (&request.volume_id, &request.target_path);
        require("volume ID", id)?;
        let capability = request.volume_capability.as_ref();
        let mut access = Access::parse(capability.ok_or_else(|| missing("volume capability"))?)?;
        // A reader gets a read-only mount of its own, which does not take an exclusive volume from its writer.
        if request.readonly || access.flags.contains(MsFlags::MS_RDONLY) {
            access.writers = Writers::None;
        }
        let source = match access.writers {
            Writers::None => Source::read_only(id),
            _ => Source::writable(id),
        };
        let target = resolve(user)?.ok_or_else(|| {
            Code::FailedPrecondition.with(format!("the driver cannot see the parent of {user}"))
        })?;
        let _guard = self.targets.enter(user)?;
        if let Some(entry) = mount_table()?.at(&target) {
            self.check_published(entry, &source, &access).await?;
            return self.confirm(&target).await;
        }
        let volume = controller::find(&self.dir, id).await?;
        controller::check_access(&volume, &access, &request.volume_context)?;
        let mount = mount_service::acquire(&self.dir, &source, user).await;
        let mount = mount.map_err(unavailable)?;
        let binding = self.binding.clone();
        let bound = async {
            if volume.exclusive && access.writers == Writers::OneNode {
                self.check_neighbours(&mount).await?;
            }
            let path = target.clone();
            blocking(move || bind_mount(&mount, &access, &path, &binding)).await?;
            let confirmed = self.confirm(&target).await;
            if confirmed.is_err() {
                blocking(move || bind::unpublish(&target).map_err(internal)).await?;
            }
            confirmed
        };
        let result = bound.await;
        if result.is_err() {
            self.release(id, user).await;
        }
        result
    }

    /// Fails if the workload would get the bare target. Only the supervisor can read the host's mount table.
    async fn confirm(&self, target: &Path) -> Result<()> {
        let confirmed = mount_service::confirm(&self.dir, target).await;
        confirmed.map_err(unavailable)
    }

    /// Fails while a workload that was abandoned has the mount. The new one may be its replacement.
    async fn check_neighbours(&self, mount: &ActiveMount) -> Result<()> {
        let others = Vec::from_iter(users(&mount_table()?, mount).map(|it| it.point.clone()));
        if others.is_empty() {
            return Ok(());
        }
        let verdict = self.workloads.check_not_abandoned(&others).await;
        verdict.map_err(|error| Code::FailedPrecondition.with(error))
    }

    /// Answers a repeated call. It needs no cluster, so that a restarted orchestrator finds its volumes during an outage.
    async fn check_published(&self, entry: &Mount, source: &Source, access: &Access) -> Result<()> {
        let target = entry.point.display();
        match self.active(entry).await? {
            Some(mount)
                if mount.source == *source && bind::flags_of(entry).contains(access.flags) =>
            {
                Ok(())
            }
            None if entry.is_polyfs() => Err(Code::FailedPrecondition.with(format!(
                "the mount at {target} has ended or was fenced; replace the workload"
            ))),
            _ => Err(Code::AlreadyExists.with(format!(
                "{target} has another volume mounted, or other options"
            ))),
        }
    }

    pub(crate) async fn unpublish(&self, request: &VolumeAtPath) -> Result<()> {
        require("volume ID", &request.volume_id)?;
        let target = resolve(&request.path)?;
        let _guard = self.targets.enter(&request.path)?;
        if let Some(target) = target {
            blocking(move || bind::unpublish(&target).map_err(internal)).await?;
        }
        self.release(&request.volume_id, &request.path).await;
        Ok(())
    }

    /// A failure only delays the end of the mount, because the supervisor also reads the mount table.
    async fn release(&self, volume: &str, user: &str) {
        if let Err(error) = mount_service::release(&self.dir, volume, user).await {
            tracing::info!(volume, "cannot release the mount: {error:#}");
        }
    }

    pub(crate) async fn stats(&self, request: &VolumeAtPath) -> Result<NodeGetVolumeStatsResponse> {
        let (id, path) = (&request.volume_id, &request.path);
        require("volume ID", id)?;
        require("volume path", path)?;
        let not_found = || Code::NotFound.with(format!("volume {id} is not mounted at {path}"));
        let target = resolve(path).ok().flatten().ok_or_else(not_found)?;
        let table = mount_table()?;
        let mount = self
            .active(table.at(&target).ok_or_else(not_found)?)
            .await?;
        if mount.is_none_or(|mount| mount.source.volume != *id) {
            return Err(not_found());
        }
        let _guard = self.measured.enter(path)?;
        let stats = blocking(move || statvfs(&target).map_err(unavailable)).await?;
        let usage = |unit, scale: u64, [total, free, available]: [u64; 3]| {
            let scaled =
                |count: u64| i64::try_from(count.saturating_mul(scale)).unwrap_or(i64::MAX);
            VolumeUsage {
                available: scaled(available),
                total: scaled(total),
                used: scaled(total.saturating_sub(free)),
                unit,
            }
        };
        let blocks = [
            stats.blocks(),
            stats.blocks_free(),
            stats.blocks_available(),
        ];
        let files = [stats.files(), stats.files_free(), stats.files_free()];
        Ok(NodeGetVolumeStatsResponse {
            usage: vec![
                usage(BYTES, stats.fragment_size(), blocks),
                usage(INODES, 1, files),
            ],
        })
    }

    /// The working mount that `entry` binds, if any.
    async fn active(&self, entry: &Mount) -> Result<Option<ActiveMount>> {
        let state = mount_service::state(&self.dir).await.map_err(unavailable)?;
        let mut mounts = state.mounts.into_iter();
        Ok(mounts.find(|mount| mount.device == entry.device))
    }
}

/// The workloads' bind mounts of `mount`.
fn users<'a>(table: &'a MountTable, mount: &'a ActiveMount) -> impl Iterator<Item = &'a Mount> {
    table.entries().iter().filter(|entry| {
        entry.device == mount.device
            && entry.point != mount.path
            && !Staged::is_staging(&entry.point)
    })
}

fn bind_mount(
    mount: &ActiveMount,
    access: &Access,
    target: &Path,
    binding: &Mutex<()>,
) -> Result<()> {
    let check_users = |table: &MountTable| {
        let other = users(table, mount).next();
        match other.filter(|_| access.writers == Writers::OneWorkload) {
            None => Ok(()),
            Some(other) => Err(Code::FailedPrecondition.with(format!(
                "volume {} admits one writer, and is published at {}",
                mount.source.volume,
                other.point.display()
            ))),
        }
    };
    // A workload that is refused must not change the root's group.
    check_users(&mount_table()?)?;
    let staged = Staged::new(&mount.path, &mount.device, access.flags).map_err(internal)?;
    if let Some(group) = access.group.filter(|_| access.writers != Writers::None) {
        staged.grant(group).map_err(unavailable)?;
    }
    let _binding = binding.lock();
    let table = mount_table()?;
    check_users(&table)?;
    staged.publish(&table, target).map_err(internal)
}

/// A path as the mount table spells it, or `None` if its parent does not exist. The path itself may be a dead mount.
fn resolve(path: &str) -> Result<Option<PathBuf>> {
    require("target path", path)?;
    let path = Path::new(path);
    let (true, Some(parent), Some(name)) = (path.is_absolute(), path.parent(), path.file_name())
    else {
        let message = format!("{} is not the absolute path of a directory", path.display());
        return Err(Code::InvalidArgument.with(message));
    };
    match parent.canonicalize() {
        Ok(parent) => Ok(Some(parent.join(name))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(internal(format!(
            "cannot resolve {}: {error}",
            parent.display()
        ))),
    }
}

fn mount_table() -> Result<MountTable> {
    MountTable::read().map_err(internal)
}

async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    polyfs_threads::unblock(call).await.map_err(internal)?
}

fn internal(error: impl std::fmt::Display) -> Status {
    Code::Internal.with(error)
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Code::Unavailable.with(error)
}
