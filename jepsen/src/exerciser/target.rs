//! The directories under test, and how they are made to refuse writes.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::fcntl::{FallocateFlags, fallocate};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::statvfs;
use polyfs_processes::cluster::{Cluster, HEAL_LIMIT, Options};
use polyfs_processes::mount::Mount;

use super::mix::{Kind, MOUNTS_MAX, PAGE, REFUSALS};

/// Leaves more than 1 GiB free, below which close waits for write-back.
const DISK_BYTES: u64 = 4 << 30;
const HEADROOM_BYTES: u64 = 512 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The node's tmpfs, which is filled at once by shrinking it.
struct Disk(PathBuf);

impl Disk {
    fn mount(&self, flags: MsFlags, bytes: u64) -> Result<()> {
        let options = format!("size={bytes}");
        mount(
            Some("none"),
            &self.0,
            Some("tmpfs"),
            flags,
            Some(options.as_str()),
        )
        .with_context(|| format!("cannot mount a tmpfs at {}", self.0.display()))
    }

    fn fill(&self) -> Result<()> {
        let space = statvfs(&self.0)?;
        let used_bytes = (space.blocks() - space.blocks_free()) * space.fragment_size();
        self.mount(MsFlags::MS_REMOUNT, used_bytes + HEADROOM_BYTES / 4)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _retried_by_the_next_run = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

enum Backend {
    /// The fields drop in this order.
    Cluster {
        _mounts: Vec<Mount>,
        cluster: Cluster,
        disk: Disk,
    },
    /// The shell commands that limit and restore the space, if there are any.
    Existing(Option<(String, String)>),
}

pub(super) struct Target {
    /// The same directory through each mount.
    pub(super) directories: Vec<PathBuf>,
    backend: Backend,
}

impl Target {
    pub(super) fn existing(directories: Vec<PathBuf>, commands: Option<(String, String)>) -> Self {
        Self {
            directories,
            backend: Backend::Existing(commands),
        }
    }

    /// Starts a node and its mounts on loopback.
    pub(super) fn start(binary: &Path, home: &Path) -> Result<Self> {
        let disk = Disk(home.join("n1"));
        std::fs::create_dir(&disk.0)?;
        disk.mount(MsFlags::empty(), DISK_BYTES)?;
        let mut cluster = Cluster::new(
            binary,
            home,
            Options {
                capacity: None,
                ..Options::default()
            },
        )?;
        cluster.add_with(1, |_| Ok(vec![format!("--headroom={HEADROOM_BYTES}")]))?;
        cluster.await_level_above(0)?;
        let mounts = (0..MOUNTS_MAX)
            .map(|index| cluster.mount_with(&format!("m{index}"), &[]))
            .collect::<Result<Vec<_>>>()?;
        Ok(Self {
            directories: mounts.iter().map(|mount| mount.point.clone()).collect(),
            backend: Backend::Cluster {
                _mounts: mounts,
                cluster,
                disk,
            },
        })
    }

    pub(super) fn unsupported(&self) -> &'static [Kind] {
        if matches!(self.backend, Backend::Existing(None)) {
            REFUSALS
        } else {
            &[]
        }
    }

    pub(super) fn limit_space(&self, kind: Kind) -> Result<()> {
        match &self.backend {
            Backend::Cluster { disk, .. } if kind == Kind::FullDisk => disk.fill(),
            Backend::Cluster { cluster, .. } => set_quota(cluster, "8KiB"),
            Backend::Existing(commands) => commands.iter().try_for_each(|(limit, _)| shell(limit)),
        }
    }

    /// Returns once every mount accepts writes again.
    pub(super) fn restore_space(&self, kind: Kind) -> Result<()> {
        match &self.backend {
            Backend::Cluster { disk, .. } if kind == Kind::FullDisk => {
                disk.mount(MsFlags::MS_REMOUNT, DISK_BYTES)
            }
            Backend::Cluster { cluster, .. } => set_quota(cluster, "none"),
            Backend::Existing(commands) => {
                commands.iter().try_for_each(|(_, restore)| shell(restore))
            }
        }?;
        let started = Instant::now();
        for directory in &self.directories {
            while let Err(error) = probe(directory) {
                if started.elapsed() > HEAL_LIMIT {
                    return Err(error)
                        .with_context(|| format!("{} still refuses writes", directory.display()));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            allocate(directory).context("fallocate is refused although writes succeed")?;
        }
        Ok(())
    }
}

fn set_quota(cluster: &Cluster, size: &str) -> Result<()> {
    cluster
        .ask(&["volume", "set", "default", "--size", size], HEAL_LIMIT)
        .map(drop)
}

fn shell(script: &str) -> Result<()> {
    polyfs_processes::check(
        script,
        &mut polyfs_processes::bash::<&str>(script, &[]),
        HEAL_LIMIT,
    )
    .map(drop)
}

fn allocate(directory: &Path) -> Result<()> {
    let path = directory.join(format!("exercise-{}-probe", std::process::id()));
    fallocate(File::create(&path)?, FallocateFlags::empty(), 0, 1 << 18)?;
    Ok(std::fs::remove_file(path)?)
}

fn probe(directory: &Path) -> std::io::Result<()> {
    let path = directory.join(format!("exercise-{}-probe", std::process::id()));
    let mut file = File::create(&path)?;
    file.write_all(&vec![1; 64 * PAGE])?;
    file.sync_all()?;
    std::fs::remove_file(path)
}
