//! Copies the engine's local volumes into the cluster, and frees their names.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_schema::ids::VolumeId;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::engine::models::{Container, Volume};
use crate::engine::{self, Docker, found};
use crate::host_dir::{Entry, HostDir};
use crate::lifecycle::Lifecycle;

/// In the name under which the files of a stray local volume are kept.
pub(crate) const STRANDED_INFIX: &str = ".stranded-";
/// The same for the original of a migrated one.
const ORIGINAL_INFIX: &str = ".before-polyfs-";
const STACK_LABELS: [&str; 2] = ["com.docker.stack.namespace", "com.docker.compose.project"];
/// Swarm stops the tasks of a stack some seconds after its removal.
const TASK_STOP_TIME: Duration = Duration::from_secs(30);

/// A local volume whose files the caller can reach.
pub struct LocalVolume {
    docker: Docker,
    dir: HostDir,
    volume: Volume,
    /// The fingerprint of the files that were imported.
    imported: Option<u64>,
}

/// The local volumes of the stack or Compose project `name`, or else the one of that name.
///
/// # Errors
/// If the engine is unreachable.
pub async fn of_stack(dir: &HostDir, socket: &str, name: &str) -> Result<Vec<LocalVolume>> {
    let docker = engine::connect(socket).await?;
    let is_member = |it: &Volume| {
        STACK_LABELS
            .iter()
            .any(|key| it.labels.get(*key).is_some_and(|it| it == name))
    };
    let mut all = list(&docker).await?;
    let is_stack = all.iter().any(is_member);
    all.retain(|it| {
        if is_stack {
            is_member(it)
        } else {
            it.name == name
        }
    });
    Ok(Vec::from_iter(
        all.into_iter().map(|it| LocalVolume::new(&docker, dir, it)),
    ))
}

impl LocalVolume {
    pub(crate) fn new(docker: &Docker, dir: &HostDir, volume: Volume) -> Self {
        Self {
            docker: docker.clone(),
            dir: dir.clone(),
            volume,
            imported: None,
        }
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.volume.name
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        is_empty(self.volume.mountpoint.as_ref())
    }

    /// Whether its files are elsewhere, as for NFS or a bind mount.
    #[must_use]
    pub fn has_driver_options(&self) -> bool {
        !self.volume.options.is_empty()
    }

    /// Removes the containers of its finished tasks. Without any reference left, the engine refuses the volume's removal if a
    /// container is created later.
    ///
    /// # Errors
    /// If another container has it, or its files are out of reach.
    pub async fn vacate(&self) -> Result<()> {
        let Volume {
            name, mountpoint, ..
        } = &self.volume;
        ensure!(
            !self.has_driver_options(),
            "the local volume {name} has driver options, so its files are elsewhere; copy them as docs/guides/docker.md describes under \"Moving an existing stack\""
        );
        ensure!(
            Path::new(mountpoint).is_dir(),
            "cannot read {mountpoint}; run this command as root on the host, not in a container"
        );
        let deadline = Instant::now() + TASK_STOP_TIME;
        let mut containers = self.docker.containers_with(name).await?;
        while Instant::now() < deadline
            && containers.iter().all(Container::is_task)
            && containers.iter().any(|it| it.state != "exited")
        {
            tokio::time::sleep(Duration::from_millis(500)).await;
            containers = self.docker.containers_with(name).await?;
        }
        for id in finished_tasks(name, containers)? {
            found(self.docker.remove_container(&id).await)?;
        }
        Ok(())
    }

    /// Runs `polyfs volume import` with these flags, which shows its progress. Returns whether it succeeded.
    ///
    /// # Errors
    /// If the files are unreadable.
    pub async fn import(&mut self, to: &str, flags: &[&str]) -> Result<bool> {
        self.imported = Some(self.version()?);
        // The script, because the binary may need the image's libraries.
        let mut import = tokio::process::Command::new(self.dir.path(Entry::Wrapper));
        import.args(["volume", "import"]).args(flags);
        import.args(["--", to, &self.volume.mountpoint]);
        Ok(import.status().await?.success())
    }

    fn version(&self) -> Result<u64> {
        let files = &self.volume.mountpoint;
        fingerprint(files.as_ref()).with_context(|| format!("cannot read {files}"))
    }

    /// # Errors
    /// If the files differ from the imported ones. A container with `--rm` leaves no other trace.
    pub fn ensure_unchanged(&self) -> Result<()> {
        ensure!(
            Some(self.version()?) == self.imported,
            "the files of the local volume {} changed during the import",
            self.name()
        );
        Ok(())
    }

    /// Records that the cluster's volume `copy` has the imported files, so that an interrupted migration can go on.
    ///
    /// # Errors
    /// As [`Self::ensure_unchanged`], and if the host directory is not writable.
    pub fn record_copy(&self, copy: VolumeId) -> Result<()> {
        self.ensure_unchanged()?;
        let version = self.imported.unwrap_or_default();
        self.dir.write(
            Entry::Migration,
            &format!("{} {} {version}", self.name(), copy.0),
        )
    }

    /// Whether [`Self::record_copy`] was called for `copy`, and the files are still the same.
    ///
    /// # Errors
    /// If they are unreadable.
    pub fn has_copy(&self, copy: VolumeId) -> Result<bool> {
        let record = self.dir.read(Entry::Migration)?.unwrap_or_default();
        Ok(
            match record.strip_prefix(&format!("{} {} ", self.name(), copy.0)) {
                Some(version) => version == self.version()?.to_string(),
                None => false,
            },
        )
    }

    pub(crate) async fn remove(&self) -> Result<()> {
        let _turn = Lifecycle::lock(&self.docker, Some(&self.dir)).await?;
        remove(&self.docker, self.name()).await
    }

    /// Frees its name. Returns the name of the local volume that keeps its files, if it has any.
    ///
    /// # Errors
    /// If a container has it.
    pub async fn set_aside(&self) -> Result<Option<String>> {
        set_aside(
            &self.docker,
            &self.dir,
            "/".as_ref(),
            self.name(),
            ORIGINAL_INFIX,
        )
        .await
    }
}

/// The named local volumes, sorted.
pub(crate) async fn list(docker: &Docker) -> Result<Vec<Volume>> {
    let listed = docker.volumes(Some("local")).await;
    let mut volumes = listed.context("cannot list the local volumes")?;
    volumes.retain(|it| it.driver == "local" && !is_anonymous(&it.name));
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}

pub(crate) async fn find(docker: &Docker, name: &str) -> Result<Option<Volume>> {
    Ok(found(docker.volume(name).await)?.filter(|it| it.driver == "local"))
}

/// Whether a local volume has the name under which a migration keeps an original.
#[must_use]
pub fn is_kept(name: &str) -> bool {
    name.contains(ORIGINAL_INFIX)
}

pub(crate) fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|it| it.is_ascii_hexdigit())
}

/// An unreadable directory may have files.
pub(crate) fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut it| it.next().is_none())
}

/// The caller holds the plugin's lock. Once the local volume is gone, the same request would remove the cluster's.
async fn remove(docker: &Docker, name: &str) -> Result<()> {
    if find(docker, name).await?.is_some() {
        docker.remove_volume(name).await?;
    }
    Ok(())
}

/// Moves the files of a local volume into a new one, whose name it returns, and removes the old. `root` is the host's root.
///
/// Docker cannot rename a volume, so the two exchange their directories. That is atomic, and takes no space.
pub(crate) async fn set_aside(
    docker: &Docker,
    dir: &HostDir,
    root: &Path,
    name: &str,
    infix: &str,
) -> Result<Option<String>> {
    let _turn = Lifecycle::lock(docker, Some(dir)).await?;
    let Some(volume) = find(docker, name).await? else {
        return Ok(None);
    };
    let files = |it: &Volume| root.join(it.mountpoint.trim_start_matches('/'));
    let (old, mut kept) = (files(&volume), None);
    if !is_empty(&old) && old.try_exists()? {
        ensure!(
            docker.containers_with(name).await?.is_empty(),
            "a container has been created with the local volume {name}"
        );
        let volumes = old
            .ancestors()
            .nth(2)
            .context("the volume has no directory")?;
        let mut names = (1..u32::MAX).map(|number| format!("{name:.200}{infix}{number}"));
        let new_name = names.find(|it| !volumes.join(it).exists());
        let new_name = kept.insert(new_name.context("every name is taken")?);
        docker.create_local_volume(new_name).await?;
        let new = files(&docker.volume(new_name).await?);
        // In this order, no power failure leaves the files without a directory that Docker knows.
        let exchange = || -> io::Result<()> {
            fs::File::open(volumes)?.sync_all()?;
            renameat_with(CWD, &old, CWD, &new, RenameFlags::EXCHANGE)?;
            [&old, &new]
                .into_iter()
                .try_for_each(|it| fs::File::open(it.with_file_name(""))?.sync_all())
        };
        exchange()
            .with_context(|| format!("cannot move {} to {}", old.display(), new.display()))?;
    }
    remove(docker, name).await?;
    Ok(kept)
}

/// A number that changes with any file or directory below `root`.
fn fingerprint(root: &Path) -> io::Result<u64> {
    let (mut pending, mut sum) = (vec![root.to_owned()], 0_u64);
    while let Some(path) = pending.pop() {
        let (inode, mut hasher) = (fs::symlink_metadata(&path)?, DefaultHasher::new());
        (&path, inode.len(), inode.ctime(), inode.ctime_nsec()).hash(&mut hasher);
        sum = sum.wrapping_add(hasher.finish());
        if inode.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        }
    }
    Ok(sum)
}

/// The IDs of the containers, if all are tasks that Swarm keeps only as history.
fn finished_tasks(volume: &str, containers: Vec<Container>) -> Result<Vec<String>> {
    let (mut finished, mut users) = (Vec::new(), Vec::new());
    for container in containers {
        if container.is_task() && container.state == "exited" {
            finished.push(container.id);
        } else {
            users.push(container.name().to_owned());
        }
    }
    if !users.is_empty() {
        bail!(
            "the local volume {volume} is in use by {}; scale the service to 0, or remove the container, first",
            users.join(", ")
        );
    }
    Ok(finished)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::engine::TASK_LABEL;

    #[test]
    fn only_the_containers_of_finished_tasks_are_removed() {
        let check = |state: &str, label: &str| {
            let container =
                json!({"Id": "1", "Names": ["/db"], "State": state, "Labels": {label: "x"}});
            finished_tasks("data", vec![from_value(container).unwrap()])
        };
        assert_eq!(check("exited", TASK_LABEL).unwrap(), ["1"]);
        for (state, label) in [
            ("running", TASK_LABEL),
            ("created", TASK_LABEL),
            ("exited", "other"),
        ] {
            let error = check(state, label).unwrap_err().to_string();
            assert!(error.contains("in use by db;"), "{error}");
        }
    }

    #[test]
    fn the_fingerprint_follows_writes_but_not_reads() {
        let root = tempfile::tempdir().unwrap();
        let (file, version) = (root.path().join("a/b"), || {
            fingerprint(root.path()).unwrap()
        });
        fs::create_dir(root.path().join("a")).unwrap();
        std::os::unix::fs::symlink("..", root.path().join("a/loop")).unwrap();
        fs::write(&file, "old").unwrap();
        let first = version();
        fs::read(&file).unwrap();
        assert_eq!(version(), first);
        fs::write(&file, "newer").unwrap();
        assert_ne!(version(), first);
    }
}
