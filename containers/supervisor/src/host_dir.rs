//! The layout of the host directory, which the agent and the supervisor share.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use polyfs_schema::ids::ClusterId;

/// An entry of the host directory.
#[derive(Clone, Copy)]
pub enum Entry {
    /// A copy of the image's files, from which the supervisor runs.
    Runtime,
    /// The `polyfs` binary in that copy.
    Binary,
    /// A script that runs the binary with the cluster's waypoints and secret.
    Wrapper,
    Secret,
    Settings,
    /// The current waypoints, which each new mount worker reads.
    MountConfig,
    /// A random ID, which identifies this directory in the bootstrap claim.
    HostId,
    /// Exists once this host's node has been a member of a cluster.
    Joined,
    /// The last known list of volumes.
    Catalog,
    /// The path of the Docker engine's data directory.
    EngineRoot,
    NodeData,
    WaypointState,
    /// The mount points, unless Docker provides a directory for them.
    Mounts,
    ControlSocket,
    Log,
    /// Locked by the running agent.
    AgentLock,
    /// The agent's latest report on the host.
    Report,
    /// The ID of the cluster that the host's mounts belong to.
    Cluster,
    /// Exists while the node must not run.
    Stopped,
    /// Locked by a command that stops or starts the node.
    MaintenanceLock,
    /// The survivors and their reports, until a recovery has finished.
    Recovery,
    /// Locked while the agent or a command enables or restarts Docker's plugin.
    PluginLock,
    /// The stopped containers that Docker's agent must start, and those that it must not.
    Restarts,
    /// Since when the agent has followed edits of volume options, in milliseconds since the Unix epoch.
    OptionsSince,
    /// The socket at which the agent serves the disk key.
    DiskKey,
    /// The disk cache of the mounts.
    Cache,
    /// The last local volume that a migration has copied, and its copy.
    Migration,
    /// The role that the host has taken, unless it has always stored data.
    Role,
    /// The role label of the host's Swarm node, as a manager last reported it.
    RoleLabel,
}

/// The host directory, at the path where this process sees it.
#[derive(Clone)]
pub struct HostDir(pub PathBuf);

impl HostDir {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub fn path(&self, entry: Entry) -> PathBuf {
        self.0.join(match entry {
            Entry::Runtime => "runtime",
            Entry::Binary => "runtime/bin/polyfs",
            Entry::Wrapper => "polyfs",
            Entry::Secret => "secret",
            Entry::Settings => "settings.json",
            Entry::MountConfig => "mount.toml",
            Entry::HostId => "host-id",
            Entry::Joined => "joined",
            Entry::Catalog => "volumes.json",
            Entry::EngineRoot => "engine-root",
            Entry::NodeData => "node",
            Entry::WaypointState => "waypoint/clusters",
            Entry::Mounts => "mounts",
            Entry::ControlSocket => "control.sock",
            Entry::Log => "plugin.log",
            Entry::AgentLock => "agent.lock",
            Entry::Report => "report.json",
            Entry::Cluster => "cluster-id",
            Entry::Stopped => "stopped",
            Entry::MaintenanceLock => "maintenance.lock",
            Entry::Recovery => "recovery",
            Entry::OptionsSince => "options-since",
            Entry::DiskKey => "disk-key.sock",
            Entry::Cache => "cache",
            Entry::Migration => "migration",
            Entry::Role => "role",
            Entry::RoleLabel => "role-label",
            Entry::PluginLock => "plugin.lock",
            Entry::Restarts => "restarts.json",
        })
    }

    /// Returns `None` if the file does not exist.
    pub fn read(&self, entry: Entry) -> Result<Option<String>> {
        let path = self.path(entry);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Replaces a file that only root may read.
    pub fn write(&self, entry: Entry, text: &str) -> Result<()> {
        replace(&self.path(entry), text.as_bytes(), 0o600)
    }

    /// Durably deletes a file, if it exists.
    pub fn remove(&self, entry: Entry) -> Result<()> {
        let path = self.path(entry);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result
                .and_then(|()| File::open(&self.0)?.sync_all())
                .with_context(|| format!("cannot delete {}", path.display())),
        }
    }

    /// Reads the directory's ID, and creates it first if necessary.
    pub fn host_id(&self) -> Result<String> {
        let id = self
            .read(Entry::HostId)?
            .map_or_else(crate::unique_id, Ok)?;
        self.write(Entry::HostId, &id)?;
        Ok(id)
    }

    /// Admits one agent at a time, until the file is closed.
    pub fn lock_for_agent(&self) -> Result<File> {
        let lock = File::create(self.path(Entry::AgentLock))?;
        lock.try_lock()
            .context("another PolyFS agent is running on this host")?;
        Ok(lock)
    }

    /// An I/O error counts as joined, because that forbids bootstrapping.
    pub fn has_joined(&self) -> bool {
        self.path(Entry::Joined).try_exists().unwrap_or(true)
    }

    pub fn is_stopped(&self) -> bool {
        self.path(Entry::Stopped).exists()
    }

    pub fn is_recovering(&self) -> bool {
        self.path(Entry::Recovery).exists()
    }

    /// Unlike [`Self::is_recovering`], false after the command was interrupted.
    pub fn is_recovery_running(&self) -> bool {
        self.is_recovering()
            && File::open(self.path(Entry::MaintenanceLock))
                .is_ok_and(|it| it.try_lock_shared().is_err())
    }

    pub fn cluster(&self) -> Result<Option<ClusterId>> {
        let text = self.read(Entry::Cluster)?;
        Ok(text.as_deref().and_then(crate::parse_cluster_id))
    }

    pub fn set_cluster(&self, cluster: ClusterId) -> Result<()> {
        self.write(Entry::Cluster, &format!("{cluster}\n"))
    }
}

/// Replaces a file atomically and durably, unless it already has this content. Each file has one writer.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }
    replace_with(path, &|file| file.write_all(content), mode)
}

/// As [`replace`], with the content that `fill` writes.
pub(crate) fn replace_with(
    path: &Path,
    fill: &dyn Fn(&mut File) -> io::Result<()>,
    mode: u32,
) -> Result<()> {
    let write = || {
        let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        fs::create_dir_all(parent)?;
        let temporary = path.with_added_extension("new");
        let mut file = File::create(&temporary)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        fill(&mut file)?;
        file.sync_all()?;
        // A binary that is open for writing cannot be executed.
        drop(file);
        fs::rename(temporary, path)?;
        File::open(parent)?.sync_all()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
