//! The installation on this host, as the `polyfs` commands and the supervisor's node see it.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_schema::host::{HostReport, Installation, Reporter};

use crate::host_dir::{self, Entry, HostDir};
use crate::settings::{NODE_PORT, Settings};
use crate::{host_disks, mount_service};

/// The host directory that this process runs from.
#[derive(Clone)]
pub struct LocalHost {
    dir: HostDir,
}

/// One of the host's nodes.
pub struct Disk {
    pub data: PathBuf,
    /// The address that it advertises.
    pub address: String,
}

impl LocalHost {
    /// `None` unless the supervisor, the agent or the host's `polyfs` script started this process. Those of every release
    /// name the secret in the host directory.
    #[must_use]
    pub fn detect() -> Option<Self> {
        Self::with_secret(Path::new(&std::env::var_os("POLYFS_SECRET_FILE")?))
    }

    fn with_secret(secret: &Path) -> Option<Self> {
        let dir = HostDir(secret.parent()?.into());
        let is_installed = dir.path(Entry::Secret) == secret
            && dir.path(Entry::Binary).exists()
            && dir.path(Entry::Settings).exists();
        is_installed.then_some(Self { dir })
    }

    /// The agent's latest report, which the cluster may not have yet.
    ///
    /// # Errors
    /// If the agent has not written one.
    pub fn report(&self) -> Result<(Reporter, HostReport)> {
        let files = self.dir.read(Entry::HostId)?;
        let files = files.zip(self.dir.read(Entry::Report)?);
        let (id, text) = files.context("this host has no report; start the PolyFS agent on it")?;
        let report = serde_json::from_str(&text).context("the agent's report is corrupt")?;
        Ok((Reporter::Agent(id), report))
    }

    /// How the agent was deployed.
    #[must_use]
    pub fn installation(&self) -> Installation {
        let unknown = |_| Installation::Docker {
            dir: self.dir.0.display().to_string(),
        };
        self.report()
            .map_or_else(unknown, |(_, report)| report.installation)
    }

    /// The subcommand of `polyfs` that maintains this host.
    #[must_use]
    pub fn tool(&self) -> &'static str {
        match self.installation() {
            Installation::Kubernetes { .. } => "kubernetes",
            _ => "docker",
        }
    }

    #[must_use]
    pub const fn dir(&self) -> &HostDir {
        &self.dir
    }

    /// The address that this host's node advertises.
    ///
    /// # Errors
    /// If the host only mounts.
    pub fn node_address(&self) -> Result<String> {
        let address = Settings::load(&self.dir)?.node_address();
        address.context(
            "this host runs no node: it only mounts, for example because of POLYFS_WAYPOINT",
        )
    }

    /// The address that this host's node listens at.
    ///
    /// # Errors
    /// If the host only mounts.
    pub fn listen_address(&self) -> Result<std::net::SocketAddr> {
        let mut address: std::net::SocketAddr = self.node_address()?.parse()?;
        address.set_ip(crate::settings::listen_ip(address.ip()));
        Ok(address)
    }

    /// All waypoints, or with `only_others` those on other hosts.
    ///
    /// # Errors
    /// If the settings are unreadable.
    pub fn waypoints(&self, only_others: bool) -> Result<Vec<String>> {
        let settings = Settings::load(&self.dir)?;
        Ok(match only_others {
            true => settings.other_waypoints(),
            false => settings.waypoints,
        })
    }

    /// The host's nodes, for commands that the operator runs.
    ///
    /// # Errors
    /// If the host only mounts, or this process cannot reach its disks.
    pub fn disks(&self) -> Result<Vec<Disk>> {
        let mut address: std::net::SocketAddr = self.node_address()?.parse()?;
        let listed = host_disks::listed(&Settings::load(&self.dir)?);
        ensure!(
            listed.is_empty() || host_disks::are_visible(),
            "the agent's container cannot reach this host's data disks; run this command on the host"
        );
        let all = host_disks::directories(&self.dir, &listed).into_iter();
        let disks = all.zip(NODE_PORT..).map(|(data, port)| {
            address.set_port(port);
            Disk {
                data: host_disks::host_path(&data).unwrap_or(data),
                address: address.to_string(),
            }
        });
        Ok(disks.collect())
    }

    /// The node's data directory, unless the host lists its disks.
    #[must_use]
    pub fn node_data(&self) -> PathBuf {
        self.dir.path(Entry::NodeData)
    }

    /// The directory for the state of an unfinished recovery.
    #[must_use]
    pub fn recovery_dir(&self) -> PathBuf {
        self.dir.path(Entry::Recovery)
    }

    /// Whether the node must not run. The node checks this itself, because a supervisor may be of an earlier release.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.dir.is_stopped()
    }

    /// Why the supervisor is not ready, if it is not.
    ///
    /// # Errors
    /// If the supervisor is not running.
    pub async fn pending(&self) -> Result<Option<String>> {
        // Docker's plugin answers this request too.
        let response = mount_service::state(&self.dir).await?;
        Ok(response.progress.pending)
    }

    /// Why the node or the waypoint keeps exiting. `None` also if the supervisor does not respond.
    pub async fn failure(&self) -> Option<String> {
        let progress = mount_service::state(&self.dir).await.ok()?.progress;
        progress.pending.filter(|_| progress.has_failed)
    }

    /// Excludes the other commands that stop or start the node.
    ///
    /// # Errors
    /// If one of them is running, or the host only mounts.
    pub fn maintain(&self) -> Result<Maintenance> {
        self.node_address()?;
        let path = self.dir.path(Entry::MaintenanceLock);
        let lock = File::create(&path);
        let lock = lock.with_context(|| format!("cannot create {}", path.display()))?;
        match lock.try_lock() {
            Ok(()) => Ok(Maintenance {
                dir: self.dir.clone(),
                _lock: lock,
            }),
            Err(TryLockError::WouldBlock) => {
                bail!(
                    "another `polyfs {}` command is running on this host; wait for it",
                    self.tool()
                )
            }
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }
}

/// The exclusive right to stop and start this host's node.
pub struct Maintenance {
    dir: HostDir,
    _lock: File,
}

impl Maintenance {
    /// Makes the node shut down within a second, and stay down.
    ///
    /// # Errors
    /// If the host directory is not writable.
    pub fn stop_node(&self) -> Result<()> {
        self.dir.write(Entry::Stopped, "")
    }

    /// Lets the node run. That outdates the reports of an unfinished recovery, so they are deleted first.
    ///
    /// # Errors
    /// If the host directory is not writable.
    pub fn start_node(&self) -> Result<()> {
        let absent = |result: io::Result<()>| match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.and_then(|()| File::open(&self.dir.0)?.sync_all()),
        };
        absent(fs::remove_dir_all(self.dir.path(Entry::Recovery)))
            .and_then(|()| absent(fs::remove_file(self.dir.path(Entry::Stopped))))
            .with_context(|| format!("cannot write in {}", self.dir.0.display()))
    }

    /// Renames the stopped node's data directory to an unused name, which it returns.
    ///
    /// # Errors
    /// If the directory does not exist, or cannot be renamed.
    pub fn set_data_aside(&self) -> Result<PathBuf> {
        self.set_aside(&self.dir.path(Entry::NodeData))
    }

    /// Like [`Self::set_data_aside`], for any of the host's data directories.
    ///
    /// # Errors
    /// If the directory does not exist, or cannot be renamed.
    pub fn set_aside(&self, data: &Path) -> Result<PathBuf> {
        let mut names = (1..u32::MAX).map(|number| data.with_extension(format!("old-{number}")));
        let aside = names.find(|path| !path.exists());
        let aside = aside.context("every name for the old data is taken")?;
        fs::rename(data, &aside)
            .and_then(|()| File::open(aside.join(".."))?.sync_all())
            .with_context(|| format!("cannot rename {}", data.display()))?;
        Ok(aside)
    }

    /// As [`Self::save_for_recovery`], with the content that `fill` writes.
    ///
    /// # Errors
    /// If the host directory is not writable, or `fill` fails.
    pub fn write_for_recovery(
        &self,
        name: &str,
        fill: &dyn Fn(&mut File) -> io::Result<()>,
    ) -> Result<()> {
        host_dir::replace_with(&self.dir.path(Entry::Recovery).join(name), fill, 0o600)?;
        Ok(File::open(&self.dir.0)?.sync_all()?)
    }

    /// Durably stores a file in [`LocalHost::recovery_dir`].
    ///
    /// # Errors
    /// If the host directory is not writable.
    pub fn save_for_recovery(&self, name: &str, content: &[u8]) -> Result<()> {
        host_dir::replace(&self.dir.path(Entry::Recovery).join(name), content, 0o600)?;
        Ok(File::open(&self.dir.0)?.sync_all()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn installed(path: &Path) -> LocalHost {
        let dir = HostDir(path.into());
        assert!(LocalHost::with_secret(&dir.path(Entry::Secret)).is_none());
        let settings = Settings {
            address: Some([10, 0, 0, 1].into()),
            ..Settings::default()
        };
        settings.save(&dir).unwrap();
        dir.write(Entry::Binary, "").unwrap();
        assert!(LocalHost::with_secret(&path.join("other-secret")).is_none());
        LocalHost::with_secret(&dir.path(Entry::Secret)).unwrap()
    }

    #[test]
    fn one_command_maintains_the_node_and_a_start_abandons_a_recovery() {
        let temporary = tempfile::tempdir().unwrap();
        let host = installed(temporary.path());
        let first = host.maintain().unwrap();
        assert!(host.maintain().is_err());
        first.stop_node().unwrap();
        first.save_for_recovery("n1.report", b"").unwrap();
        assert!(host.is_stopped());
        for _ in 0..2 {
            first.start_node().unwrap();
        }
        assert!(!host.is_stopped() && !host.recovery_dir().exists());
    }

    #[test]
    fn data_that_is_set_aside_never_replaces_earlier_data() {
        let temporary = tempfile::tempdir().unwrap();
        let host = installed(temporary.path());
        let maintenance = host.maintain().unwrap();
        for name in ["node.old-1", "node.old-2"] {
            fs::create_dir(host.node_data()).unwrap();
            let aside = maintenance.set_data_aside().unwrap();
            assert_eq!(aside, temporary.path().join(name));
        }
        assert!(!host.node_data().exists());
    }
}
